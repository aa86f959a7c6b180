"""Which checkpoint a job resumes from, and which directories are refused before anything starts."""

from __future__ import annotations

import pytest

from kvstore.checkpoint.periodic import PeriodicCheckpoint, is_named, jobs_resumed, resumed, write_part
from kvstore.errors import CheckpointError, ConfigError
from kvstore.launchers.resume import StartingPoint, find_starting_point


def write(directory, number=100, job="00000000", earlier=(), parts=1):
    directory.mkdir(exist_ok=True)
    snapshot = PeriodicCheckpoint(directory, number, job, parts)
    write_part(snapshot, 0, [], {"name": "sgd", "params": {}}, {}, earlier)
    return snapshot


def test_a_new_run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert find_starting_point("", "") == StartingPoint()
    assert find_starting_point("a/b", "") == StartingPoint(str(tmp_path / "a/b"))
    write(tmp_path / "a/b", parts=2)
    assert not find_starting_point("a/b", "").resume, "half a checkpoint is none"


def test_either_option_resumes(tmp_path):
    snapshot = write(tmp_path)
    (tmp_path / ".gradkv-of-a-killed-server.tmp").touch()
    for options in ((str(tmp_path), ""), ("", str(tmp_path)), (str(tmp_path), str(tmp_path))):
        start = find_starting_point(*options)
        assert (start.directory, resumed(start.resume)[0]) == (str(tmp_path), snapshot)
        assert is_named(start.resume) == bool(options[1])
    assert sorted(tmp_path.iterdir()) == [tmp_path / "round-100.00000000.keep", snapshot.part(0)]


@pytest.mark.parametrize("repeats_directory", [False, True])
def test_the_named_checkpoint_outlives_restarts_and_later_launches(tmp_path, repeats_directory):
    kept = write(tmp_path)
    kept.worker_file(0).write_bytes(b"")
    options = str(tmp_path) * repeats_directory, str(tmp_path)
    for job, arguments in enumerate([options, (*options, True), (str(tmp_path), "")], start=1):
        earlier = jobs_resumed(find_starting_point(*arguments).resume)
        for number in range(3):
            write(tmp_path, 100 * job + number + 1, str(job) * 8, earlier)
    assert sorted(path.name for path in tmp_path.glob("round-*")) == [
        "round-100.00000000.keep",
        "round-100.00000000.server-0-of-1",
        "round-100.00000000.worker-0",
        "round-302.33333333.server-0-of-1",
        "round-303.33333333.server-0-of-1",
    ]


def test_a_restart_with_the_same_options_continues_in_the_new_directory(tmp_path):
    old, options = write(tmp_path / "old"), (str(tmp_path / "new"), str(tmp_path / "old"))
    start = find_starting_point(*options)
    assert resumed(start.resume)[0] == old and is_named(start.resume)
    assert list(old.folder.iterdir()) == [old.part(0)]
    new = write(tmp_path / "new", 200, "11111111", jobs_resumed(start.resume))
    restart = find_starting_point(*options)
    assert resumed(restart.resume)[0] == new and not is_named(restart.resume)


def test_what_is_refused(tmp_path):
    with pytest.raises(CheckpointError, match="contains no"):
        find_starting_point("", str(tmp_path))
    part = write(tmp_path).part(0)
    write(tmp_path / "other", 200, "11111111")
    with pytest.raises(ConfigError, match="holds round 200 of a run that does not continue"):
        find_starting_point(str(tmp_path / "other"), str(tmp_path))
    with pytest.raises(CheckpointError, match="cannot be used"):
        find_starting_point(str(part), "")
    whole = part.read_bytes()
    part.write_bytes(whole[:-1] + bytes([whole[-1] ^ 1]))
    with pytest.raises(CheckpointError, match="contains no"):  # instead of starting from scratch
        find_starting_point(str(tmp_path), "")
