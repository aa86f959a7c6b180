"""Checkpoints on a stand-in for a mounted bucket."""

from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner

import kvstore
from kvstore.checkpoint.drafts import PLACEHOLDER, new_draft, try_folder
from kvstore.checkpoint.finished import has_finished, mark_finished
from kvstore.checkpoint.format import Checkpoint, atomic_write, read_checkpoint, write_checkpoint
from kvstore.checkpoint.periodic import PeriodicCheckpoint, latest_whole, write_part
from kvstore.checkpoint.registry import Entry
from kvstore.checkpoint.versions import supersede, versions
from kvstore.errors import CheckpointError
from kvstore.launchers.resume import find_starting_point
from kvstore.server.cli import cli
from tests.kvstore.conftest import make_job, wait_for_snapshot
from tests.saves.bucket import mount

__all__ = ["make_job"]


@pytest.fixture(params=["mountpoint", "goofys"])
def bucket(request, tmp_path, monkeypatch):
    return mount(monkeypatch, tmp_path / "bucket", request.param)


def files_in(folder):
    return [file for file in folder.iterdir() if file.name != PLACEHOLDER]


def test_a_new_directory_outlasts_the_probes(bucket):
    (folder := bucket / "run").mkdir()
    try_folder(folder)
    write_checkpoint(folder / "file", Checkpoint())
    assert files_in(folder) == [folder / "file"]


@pytest.mark.slow
def test_a_job_saves_and_resumes(make_job, bucket, caplog):
    def train(store, until):
        weights = {"w": np.zeros(4, np.float32)}
        local = kvstore.LocalSteps(store, weights, 2, compression_params=None, outer_merge="mean")
        entry = Entry("steps", False, lambda: None, serialize_periodic=lambda: np.uint8([local.steps]))
        loaded = store.checkpoints.register("kept state 0", entry)
        start = local.steps, weights["w"][0], loaded
        while local.steps < until:
            weights["w"] += 1
            local.step(weights)
            wait_for_snapshot(store)
        return start

    make_job(2, 2, checkpoint_dir=str(bucket), checkpoint_every=1).parallel(lambda store: train(store, 9))
    assert not caplog.records
    assert sorted(file.name.partition(".")[0] for file in files_in(bucket)) == 4 * ["round-3"] + 4 * ["round-4"]
    resume = find_starting_point(str(bucket), "").resume
    assert make_job(2, 1, resume=resume).parallel(lambda store: train(store, 0)) == [(8, 8, [8])] * 2


def test_another_writer_may_remove_the_probe(tmp_path, monkeypatch):
    rename = Path.rename

    def after_another_writer(old, new):
        with new_draft(tmp_path):
            return rename(old, new)

    monkeypatch.setattr(Path, "rename", after_another_writer)
    write_checkpoint(tmp_path / "file", Checkpoint())
    assert list(tmp_path.iterdir()) == [tmp_path / "file"]


def test_a_truncated_file_is_never_taken_for_a_whole_one(tmp_path, caplog):
    for number in (1, 2):
        write_part(checkpoint := PeriodicCheckpoint(tmp_path, number, "0123abcd", 1), 0, [], {}, {})
    whole = checkpoint.part(0).read_bytes()
    for size in range(len(whole)):
        checkpoint.part(0).write_bytes(whole[:size])
        assert latest_whole(tmp_path).round == 1


def test_a_write_that_fails_leaves_no_file(bucket):
    with pytest.raises(CheckpointError, match="No space"), atomic_write(bucket / "file") as file:
        file.write(b"half")
        raise OSError("No space left on device")
    assert not files_in(bucket)


def test_files_that_are_staged_or_rewritten(bucket):
    for number in (1, 2):
        write_checkpoint(bucket / "file.new", Checkpoint(extra={"number": number}))
        supersede(bucket / "file.new", bucket / "file.bin")
        mark_finished(bucket, [str(number)])
    assert [read_checkpoint(file).extra["number"] for file in versions(bucket / "file.bin")] == [2, 1]
    assert has_finished(PeriodicCheckpoint(bucket, 1, "2", 1))


def test_without_renaming_a_file_is_not_replaced(tmp_path, monkeypatch):
    path = mount(monkeypatch, tmp_path / "bucket", "mountpoint") / "file"
    write_checkpoint(path, Checkpoint(extra={"number": 1}))
    with pytest.raises(CheckpointError, match="cannot replace a file safely"):
        write_checkpoint(path, Checkpoint())
    assert read_checkpoint(path).extra == {"number": 1}


def test_launch_tries_the_directory(tmp_path, monkeypatch):
    bucket = mount(monkeypatch, tmp_path / "bucket", "mountpoint", allows_delete=False)
    result = CliRunner().invoke(cli, ["launch", "-n", "1", "--checkpoint-dir", str(bucket / "run"), "true"])
    assert result.exit_code == 1 and "--allow-delete" in result.stderr and "starting" not in result.stderr


@pytest.mark.parametrize("option", ["--checkpoint-dir", "--resume"])
@pytest.mark.parametrize("url", ["s3://bucket/run", "gs://bucket"])
def test_a_url_is_refused(tmp_path, monkeypatch, option, url):
    monkeypatch.chdir(tmp_path)
    result = CliRunner().invoke(cli, ["launch", "-n", "1", option, url, "true"])
    assert result.exit_code == 2 and url in result.stderr and "Mount the bucket" in result.stderr
    assert not list(tmp_path.iterdir())
