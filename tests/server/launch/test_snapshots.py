"""The options of `launch` for snapshots: what processes are told, and what is refused before any of them starts."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeAlias

import pytest

from kvstore.checkpoint.periodic import Snapshot, resumed, write_part
from kvstore.errors import CheckpointError, ConfigError
from kvstore.server.launch.plan import Plan
from kvstore.server.launch.snapshots import from_last_snapshot, run_with_snapshots, snapshot_settings

Planner: TypeAlias = Callable[..., Plan]


def settings(folder: Any = None, every: int | None = None, resume: Any = None, gossip: bool = False) -> dict[str, str]:
    texts = (None if path is None else str(path) for path in (folder, resume))
    return snapshot_settings(next(texts), every, next(texts), gossip)


def write(folder: Path) -> Path:
    """The only part of a snapshot of round 100."""
    snapshot = Snapshot(folder, 100, "00000000", 1)
    write_part(snapshot, 0, [], {"name": "sgd", "params": {}}, {})
    return snapshot.part(0)


def test_a_new_training(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert settings() == {}
    folder = tmp_path / "a" / "b"
    assert settings("a/b", 20) == {"KVSTORE_SNAPSHOT_DIR": str(folder), "KVSTORE_SNAPSHOT_EVERY": "20"}
    assert folder.is_dir()


def test_a_training_that_goes_on(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    part = write(tmp_path)
    (tmp_path / ".gradkv-of-a-killed-server.tmp").touch()
    found = settings(tmp_path, resume=tmp_path)
    assert found == {"KVSTORE_SNAPSHOT_DIR": str(tmp_path), "KVSTORE_RESUME": found["KVSTORE_RESUME"]}
    assert resumed(found["KVSTORE_RESUME"])[0].part(0) == part
    assert list(tmp_path.iterdir()) == [part]
    assert f"going on from the snapshot of round 100 in {tmp_path}" in capsys.readouterr().err


def test_a_job_that_starts_again(tmp_path: Path, make_plan: Planner, capsys: pytest.CaptureFixture[str]) -> None:
    began = make_plan("pass", env={**settings(tmp_path, 20), "KVSTORE_RESUME": "an earlier training"})
    half = Snapshot(tmp_path, 200, "00000000", 2)
    write_part(half, 1, [], {"name": "sgd", "params": {}}, {})
    again = from_last_snapshot(began)
    assert again.env == began.env and again.job != began.job, "parts of two jobs are no snapshot"
    assert "there is no snapshot yet" in capsys.readouterr().err

    part = write(tmp_path)
    again = from_last_snapshot(began)
    assert again.env == {**began.env, "KVSTORE_RESUME": again.env["KVSTORE_RESUME"]}
    assert resumed(again.env["KVSTORE_RESUME"])[0].part(0) == part

    part.write_bytes(part.read_bytes()[:-1] + b"?")
    with pytest.raises(CheckpointError, match="no whole snapshot"):  # rather than lose it all by beginning anew
        from_last_snapshot(began)


def test_the_folder_of_a_job_that_was_given_none(make_plan: Planner, capsys: pytest.CaptureFixture[str]) -> None:
    def run(code: int, writes: bool = True) -> Path:
        folders: list[Path] = []

        def job(plan: Plan) -> int:
            folders.append(Path(plan.snapshots))
            if writes:
                write(folders[0])
            return code

        assert run_with_snapshots(job, make_plan("pass", restarts=1), None, None, None) == code
        return folders[0]

    assert not run(130).exists() and not run(0).exists() and not run(1, writes=False).exists()
    assert capsys.readouterr().err == ""
    failed = run(1)
    assert capsys.readouterr().err == f"kvstore-server: --resume {failed} goes on from the last snapshot of this job\n"
    shutil.rmtree(failed)


def test_a_stopped_job_says_what_it_can_go_on_from(
    make_plan: Planner, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def stopped(plan: Plan) -> int:
        return 130

    def stopped_later(plan: Plan) -> int:
        write(Path(plan.snapshots))
        return 130

    for job, text in ((stopped, "has no snapshot yet"), (stopped_later, "goes on from round ")):
        folder = str(tmp_path / job.__name__)
        assert run_with_snapshots(job, make_plan("pass"), folder, None, None) == 130
        assert f"{folder} {text}" in capsys.readouterr().err


def test_what_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="--resume is for jobs with servers"):
        settings(resume=tmp_path, gossip=True)
    with pytest.raises(ConfigError, match="give --snapshot-dir too"):
        settings(every=5)
    with pytest.raises(CheckpointError, match="holds no snapshot"):
        settings(resume=tmp_path)
    part = write(tmp_path)
    for other in (None, tmp_path / "other"):
        if other:
            other.mkdir()
            write(other)
        with pytest.raises(ConfigError, match=f"up to round 100: go on with that by --resume {tmp_path}, or"):
            settings(tmp_path, resume=other)
    with pytest.raises(CheckpointError, match="cannot be used"):
        settings(part)
