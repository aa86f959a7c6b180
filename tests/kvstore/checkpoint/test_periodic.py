"""Files of snapshots: parts of several servers make whole keys; what is damaged, cut off or missing is not used."""

from __future__ import annotations

import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest

import kvstore
from kvstore.checkpoint.format import Checkpoint, SavedTable, write_checkpoint
from kvstore.checkpoint.periodic import (
    CapturedChunk,
    PeriodicCheckpoint,
    jobs_resumed,
    latest_whole,
    read_parts,
    resume_text,
    resumed,
    write_part,
)
from kvstore.errors import CheckpointError, ConfigError, ParameterError
from kvstore.values.progress import check_user_state
from kvstore.values.state import Arrays

OPTIMIZER = {"name": "sgd", "params": {"learning_rate": 0.5, "momentum": 0.9}}


def write(folder: Path, number: int, job: str = "00000000", servers: int = 2) -> PeriodicCheckpoint:
    """Key 'w' of shape (3, 2) in two chunks on two servers; its value is the round."""
    snapshot = PeriodicCheckpoint(folder, number, job, servers)
    for server in range(servers):
        arrays = {"value": np.full(3, number, np.float32), "state/momentum": np.full(3, server, np.float32)}
        chunks = [CapturedChunk("w", (3, 2), 3 * server, number, arrays)] if server < 2 else []
        write_part(snapshot, server, chunks, OPTIMIZER, {"step": number})
    return snapshot


def rounds(folder: Path) -> set[int]:
    return {int(path.name.split(".")[0].removeprefix("round-")) for path in folder.iterdir()}


def test_parts_make_whole_keys(tmp_path: Path) -> None:
    write(tmp_path, 7, servers=3)
    found = latest_whole(tmp_path)
    assert found.round == 7
    assert resumed(resume_text(found)) == (found, {"step": 7})
    restored = read_parts(found)
    np.testing.assert_array_equal(restored.arrays["w"]["value"], np.full((3, 2), 7, np.float32))
    np.testing.assert_array_equal(restored.arrays["w"]["state/momentum"], np.array([0, 0, 0, 1, 1, 1], np.float32))
    assert (restored.steps, restored.optimizer) == ({"w": 7}, OPTIMIZER)


def test_a_master_and_a_state_that_one_chunk_lacks_are_what_they_stand_for(tmp_path: Path) -> None:
    snapshot = PeriodicCheckpoint(tmp_path, 1, "00000000", 1)
    first: Arrays = {
        "value": np.array([1, 2], np.float16),
        "master": np.array([1.0001, 2], np.float32),
        "state/momentum": np.array([3, 4], np.float32),
    }
    chunks = [
        CapturedChunk(3, (4,), 0, 1, first),
        CapturedChunk(3, (4,), 2, 0, {"value": np.array([5, 6], np.float16)}),
    ]
    write_part(snapshot, 0, chunks, OPTIMIZER, {})
    arrays = read_parts(snapshot).arrays[3]
    np.testing.assert_array_equal(arrays["master"], np.array([1.0001, 2, 5, 6], np.float32))
    np.testing.assert_array_equal(arrays["state/momentum"], np.array([3, 4, 0, 0], np.float32))


def test_the_last_two_stay(tmp_path: Path) -> None:
    for number in (100, 200, 300):
        write(tmp_path, number)
    assert rounds(tmp_path) == {200, 300}


def test_nothing_older_is_removed_before_two_newer_ones_are_complete(tmp_path: Path) -> None:
    write(tmp_path, 100, "aaaaaaaa")
    write(tmp_path, 200, "aaaaaaaa")
    earlier = jobs_resumed(resume_text(latest_whole(tmp_path)))
    for number, part in ((300, 0), (300, 1), (400, 0)):
        write_part(PeriodicCheckpoint(tmp_path, number, "bbbbbbbb", 2), part, [], OPTIMIZER, {}, earlier)
    assert rounds(tmp_path) == {100, 200, 300, 400}
    write_part(PeriodicCheckpoint(tmp_path, 400, "bbbbbbbb", 2), 1, [], OPTIMIZER, {}, earlier)
    assert rounds(tmp_path) == {300, 400}


def test_a_job_removes_the_files_of_its_whole_run_and_of_no_other(tmp_path: Path) -> None:
    write(tmp_path, 1, "ffffffff")
    write(tmp_path, 100, "aaaaaaaa")
    for job, numbers in (("bbbbbbbb", [200]), ("cccccccc", [300, 400, 500])):
        earlier = jobs_resumed(resume_text(latest_whole(tmp_path)))
        for number in numbers:
            write_part(PeriodicCheckpoint(tmp_path, number, job, 1), 0, [], OPTIMIZER, {}, earlier)
    assert rounds(tmp_path) == {1, 400, 500}
    for number in (5, 10, 15):  # a job that did not resume
        write(tmp_path, number, "dddddddd")
    assert rounds(tmp_path) == {1, 10, 15, 400, 500}


def test_a_directory_needs_a_launcher() -> None:
    with pytest.raises(ConfigError, match="KVSTORE_RESUME=/saved requires a launcher"):
        resumed("/saved")


def _flip(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[-3] ^= 1
    path.write_bytes(data)


@pytest.mark.parametrize(
    ("harm", "text"),
    [
        (_flip, "corrupt"),
        (lambda path: path.write_bytes(path.read_bytes()[:-1]), "corrupt"),
        (lambda path: path.write_bytes(b""), "not a gradkv checkpoint"),
        (Path.unlink, "only 1 of its 2 parts exist"),
    ],
)
@pytest.mark.parametrize("server", [0, 1])
def test_the_one_before_is_used_and_the_reason_told(
    harm: Callable[[Path], Any], text: str, server: int, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    write(tmp_path, 100)
    latest = write(tmp_path, 200)
    harm(latest.part(server))
    assert latest_whole(tmp_path).round == 100
    (told,) = caplog.messages
    assert "skipping the checkpoint of round 200" in told and text in told
    assert str(latest.part(server)) in told or not latest.part(server).exists()


def test_parts_of_two_jobs_are_no_snapshot(tmp_path: Path) -> None:
    write_part(PeriodicCheckpoint(tmp_path, 5, "aaaaaaaa", 2), 0, [], OPTIMIZER, {})
    write_part(PeriodicCheckpoint(tmp_path, 5, "bbbbbbbb", 2), 1, [], OPTIMIZER, {})
    with pytest.raises(CheckpointError, match="contains no complete checkpoint"):
        latest_whole(tmp_path)


@pytest.mark.parametrize("folder", ["", "missing"])
def test_nothing_to_go_on_from(folder: str, tmp_path: Path) -> None:
    with pytest.raises(CheckpointError, match=r"no checkpoint: pass the|cannot be read"):
        latest_whole(tmp_path / folder)


@pytest.mark.parametrize(
    "state", [[1], {"a": [1]}, {1: 2}, {"a": None}, {"a": "x" * 5000}, {"a": b"1"}, {"a": 2**70}, {"a": math.nan}]
)
def test_a_user_state_that_cannot_be_kept_is_refused(state: Any) -> None:
    with pytest.raises(ParameterError, match="at most 4096 bytes"):
        check_user_state(state)


def test_a_file_of_save_under_the_name_of_a_part_is_refused(tmp_path):
    checkpoint = write(tmp_path, 7)
    write_checkpoint(checkpoint.part(1), Checkpoint())
    with pytest.raises(CheckpointError, match="is not a part of a periodic checkpoint"):
        read_parts(checkpoint)


@pytest.mark.parametrize(
    ("chunk", "text"),
    [
        (
            CapturedChunk("t", (3, 2), 0, 1, {"value": np.ones(4, "f4")}, SavedTable(parts=2)),
            "do not add up to its shape",
        ),
        (CapturedChunk("sum", (3,), 0, 1, {}), "key 'sum' is not in this store: call init"),
    ],
)
def test_a_key_that_cannot_be_rebuilt_from_its_parts_is_refused(tmp_path, chunk, text):
    write_part(PeriodicCheckpoint(tmp_path, 1, "00000000", 1), 0, [chunk], {}, {})
    with pytest.raises(CheckpointError, match=text):
        kvstore.create("local").load(tmp_path)


@pytest.mark.parametrize(
    ("num_workers", "kept", "chosen"), [(2, {2, 5, 6}, 2), (0, {5, 6}, 6)], ids=["all", "replaced"]
)
def test_the_last_checkpoint_with_every_worker_is_kept(tmp_path, num_workers, kept, chosen):
    def save(number, ranks):
        checkpoint = PeriodicCheckpoint(tmp_path, number, "00000000", 1)
        for rank in ranks:
            write_checkpoint(checkpoint.worker_file(rank), Checkpoint())
        write_part(checkpoint, 0, [], OPTIMIZER, {}, num_workers=num_workers)

    for number in range(1, 7):
        save(number, [0, 1] if number <= 2 else [0])
    assert (rounds(tmp_path), latest_whole(tmp_path).round) == (kept, chosen)
    save(7, [0, 1])
    assert (rounds(tmp_path), latest_whole(tmp_path).round) == ({6, 7}, 7)


def test_a_damaged_header_is_skipped_whatever_msgspec_raises(tmp_path, monkeypatch):
    """Before msgspec 0.21, its errors are no ValueErrors."""

    def decode(text, **options):
        if b"damaged" in (text.encode() if isinstance(text, str) else text):
            raise msgspec.MsgspecError("JSON is malformed")
        return real_decode(text, **options)

    real_decode = msgspec.json.decode
    write(tmp_path, 1)
    part = write(tmp_path, 2).part(0)
    part.write_bytes(part.read_bytes().replace(b"version", b"damaged", 1))
    monkeypatch.setattr(msgspec.json, "decode", decode)
    assert latest_whole(tmp_path).round == 1
