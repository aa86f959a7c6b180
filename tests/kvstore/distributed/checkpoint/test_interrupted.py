"""A save that fails or is killed leaves a whole checkpoint, and `--resume` takes a saved file."""

from __future__ import annotations

import errno
import shutil
import threading
from pathlib import Path

import numpy as np
import pytest

from kvstore.checkpoint import format as file_format
from kvstore.checkpoint.layouts import SavedFile
from kvstore.errors import CheckpointError, ConfigError
from kvstore.launchers.resume import find_starting_point
from tests.kvstore.conftest import wait_for_snapshot

pytestmark = pytest.mark.slow


def begin(kv, optimizer=True):
    if optimizer:
        kv.set_optimizer("sgd", learning_rate=1.0)
    kv.set_gradient_compression({"type": "2bit", "threshold": 100})  # everything stays in the residual
    kv.init("w", np.zeros(10_000, np.float32))


def step_and_save(kv, path):
    kv.pushpull("w", np.ones(10_000, np.float32))
    kv.save(path)


def rounds_of(path):
    """Return the round of the shared file, and the round that each rank's residual belongs to."""
    saved = SavedFile(path)
    return [saved.round, *(saved.read_worker(rank).arrays["w"]["residual"][0] for rank in (0, 1))]


@pytest.mark.parametrize("files_that_fit", [0, 1, 2])
def test_a_full_disk_leaves_the_previous_checkpoint(make_job, tmp_path, monkeypatch, files_that_fit):
    job, path = make_job(2), tmp_path / "saved"
    job.parallel(begin)
    job.parallel(lambda kv: step_and_save(kv, path))
    write, room = file_format._write, iter(range(files_that_fit))

    def write_until_full(*arguments):
        if next(room, None) is None:
            raise OSError(errno.ENOSPC, "No space left on device")
        write(*arguments)

    def fail(kv):
        with pytest.raises(CheckpointError, match="No space left"):
            step_and_save(kv, path)

    monkeypatch.setattr(file_format, "_write", write_until_full)
    job.parallel(fail)
    assert rounds_of(path) == [1, 1, 1]
    assert sorted(file.name for file in tmp_path.iterdir()) == ["saved", "saved.rank0", "saved.rank1"]


def test_a_kill_at_any_moment_leaves_a_whole_checkpoint(make_job, tmp_path, monkeypatch):
    """Only renaming changes what a reader finds, so the directory is copied before each."""
    job, path, copies = make_job(2), tmp_path / "live/saved", []
    path.parent.mkdir()
    job.parallel(begin)
    job.parallel(lambda kv: step_and_save(kv, path))
    replace, lock = Path.replace, threading.Lock()

    def copy_and_replace(file, target):
        with lock:
            copies.append(tmp_path / str(len(copies)))
            shutil.copytree(path.parent, copies[-1])
            return replace(file, target)

    monkeypatch.setattr(Path, "replace", copy_and_replace)
    job.parallel(lambda kv: step_and_save(kv, path))
    assert [rounds_of(copy / "saved") for copy in copies] == [[1, 1, 1]] * 4 + [[2, 2, 2]] * 2


def test_a_job_that_resumed_from_a_file_restarts_from_its_own_checkpoints(make_job, tmp_path):
    file, directory = tmp_path / "saved", tmp_path / "periodic"
    job = make_job(2)
    job.parallel(begin)
    job.parallel(lambda kv: step_and_save(kv, file))

    def train(kv):
        begin(kv)
        while kv.round < 5:
            kv.pushpull("w", np.ones(10_000, np.float32))
            wait_for_snapshot(kv)
        return kv.joined_at

    start = find_starting_point(str(directory), str(file))
    assert make_job(resume=start.resume, checkpoint_dir=start.directory, checkpoint_every=4).parallel(train) == [1]
    assert "round 4" in find_starting_point(str(directory), str(file)).description
    job.parallel(lambda kv: step_and_save(kv, file))
    with pytest.raises(ConfigError, match="does not continue"):
        find_starting_point(str(directory), str(file))
    for part in (f"{file}.rank0", *directory.iterdir()):
        with pytest.raises(CheckpointError, match="only a part of a checkpoint"):
            find_starting_point("", str(part))


def test_sums_of_gradients_are_not_resumed_as_weights(make_job, tmp_path):
    (kv,) = make_job().stores
    begin(kv, optimizer=False)
    step_and_save(kv, tmp_path / "saved")
    with pytest.raises(CheckpointError, match="no optimizer and no model"):
        find_starting_point("", str(tmp_path / "saved"))
