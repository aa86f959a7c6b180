"""A worker whose machine does not share the checkpoint directory keeps its own state on its local disk."""

import os
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
from msgspec import structs

import kvstore
from kvstore.checkpoint.format import Checkpoint, write_checkpoint
from kvstore.checkpoint.local_disk import LocalDisk, match_files, state_directory
from kvstore.checkpoint.periodic import PeriodicCheckpoint, job_hash, latest_whole, resume_text, worker_files_in
from kvstore.checkpoint.registry import Entry
from kvstore.config import Config, read_config
from kvstore.distributed.checkpoint.own_files import OwnFiles
from kvstore.distributed.store import DistStore
from kvstore.errors import CheckpointError, PeerLostError
from tests.kvstore.conftest import Job, wait_for_snapshot
from tests.launched import Commands

NAME = "kept state 0"


@pytest.fixture(autouse=True)
def state(tmp_path, monkeypatch):
    monkeypatch.setenv("KVSTORE_STATE_DIR", str(tmp_path / "state"))
    return tmp_path / "state"


@pytest.fixture
def start(tmp_path):
    """Start a job that resumes if it can. The `remote` ranks are on one other machine, without the directory."""
    saved, jobs = tmp_path / "saved", []
    saved.mkdir()

    def start(workers, remote, **settings):
        resume = resume_text(latest_whole(saved)) if any(saved.iterdir()) else ""
        jobs.append(job := Job())
        settings |= {"timeout": 30.0, "transport": "tcp", "checkpoint_every": 1}
        found = job.serve(workers, 1, settings | {"checkpoint_dir": str(saved), "resume": resume})
        job.config = read_config({}, **found)
        absent = str(tmp_path / "absent")
        job.remote = structs.replace(job.config, checkpoint_dir=absent, resume=resume.replace(str(saved), absent))
        ranks = range(job.config.initial_workers or workers)
        configs = [structs.replace(job.remote if rank in remote else job.config, worker_id=rank) for rank in ranks]
        with ThreadPoolExecutor(workers) as pool:
            job.stores = list(pool.map(lambda config: DistStore("dist_sync", config), configs))
        return job

    yield start
    for job in jobs:
        job.close()


def train(store, until):
    """Its own state is its rank and its step. Return the step that it began at, and the state that it got."""
    weights = {"w": np.zeros(4, np.float32)}
    local = kvstore.LocalSteps(store, weights, 2, compression_params=None)
    entry = Entry(NAME, False, lambda: None, serialize_periodic=lambda: np.uint8([store.rank, local.steps]))
    loaded = store.checkpoints.register(NAME, entry)
    began = local.steps
    while local.steps < until:
        local.step(weights)
        wait_for_snapshot(store)
    return began, None if loaded is None else loaded.tolist()


def kept(state):
    return sorted((file.round, file.rank) for folder in state.iterdir() for file in worker_files_in(folder))


@pytest.mark.slow
def test_two_workers_of_a_machine_resume_from_their_own_files(start, state, caplog):
    start(3, {1, 2}).parallel(lambda store: train(store, 13))
    assert kept(state) == [(4, 1), (4, 2), (5, 1), (5, 2), (6, 1), (6, 2)]
    (folder,) = state.iterdir()
    assert [caplog.text.count(f"worker {rank} keeps its own state in {folder}") for rank in range(3)] == [0, 1, 1]

    assert start(3, {1, 2}).parallel(lambda store: train(store, 19)) == [(12, [rank, 12]) for rank in range(3)]
    assert list(state.iterdir()) == [folder] and kept(state) == [(7, 1), (7, 2), (8, 1), (8, 2), (9, 1), (9, 2)]


@pytest.mark.slow
def test_the_job_chooses_the_round(start, tmp_path):
    start(2, {1}).parallel(lambda store: train(store, 13))
    latest_whole(tmp_path / "saved").part(0).unlink()
    assert start(2, {1}).parallel(lambda store: train(store, 0))[1] == (10, [1, 10])


@pytest.mark.slow
def test_a_worker_finds_its_state_under_another_rank(start, caplog):
    start(4, {2, 3}).parallel(lambda store: train(store, 5))
    assert start(3, {1, 2}).parallel(lambda store: train(store, 0)) == [(4, [0, 4]), (4, [3, 4]), (4, [2, 4])]
    assert caplog.text.count(", and continues as worker") == 1


@pytest.mark.slow
def test_a_new_training_in_the_emptied_directory_gets_no_old_state(start, tmp_path):
    start(2, {1}).parallel(lambda store: train(store, 5))
    for file in (tmp_path / "saved").iterdir():
        file.unlink()
    assert start(1, ()).parallel(lambda store: train(store, 5)) == [(0, None)]
    assert start(2, {1}).parallel(lambda store: train(store, 0)) == [(4, [0, 4]), (4, None)]


def own_state(store):
    found = store.checkpoints.latest_worker_state([store.rank])
    return found and found[1].registered[NAME].tolist()


def join(job, rank):
    job.stores.append(DistStore("dist_sync", structs.replace(job.remote, worker_id=rank)))
    return job.stores[-1]


@pytest.mark.slow
def test_a_joiner_inherits_from_a_worker_of_its_machine_that_has_gone(start):
    job = start(4, {1}, max_workers=4, initial_workers=2, min_workers=1)
    job.parallel(lambda store: train(store, 5))
    assert own_state(join(job, 2)) is None  # rank 1 is still there
    job.stores[1]._leave(failed=True)
    assert own_state(join(job, 1)) == [1, 4]
    assert own_state(join(job, 3)) == [1, 4]


@pytest.mark.slow
def test_a_worker_that_returns_after_the_job_has_resumed_finds_its_state(start):
    start(3, {1}, max_workers=3, initial_workers=2, min_workers=1).parallel(lambda store: train(store, 5))
    job = start(3, (), max_workers=3, initial_workers=1, min_workers=1)
    job.parallel(lambda store: train(store, 11))
    assert own_state(join(job, 2)) == [1, 4]


@pytest.mark.slow
def test_a_worker_that_can_never_keep_its_state_fails_the_job(start, state):
    def work(store):
        with store:
            train(store, 15)

    state.touch()
    other, error = start(2, {1}).errors(work)
    assert isinstance(other, PeerLostError) and isinstance(error, CheckpointError)
    assert "cannot write checkpoints: worker 1 cannot keep its own state" in str(error)


def test_a_copy_that_does_not_fit_does_not_cost_the_workers_own_file(tmp_path, state, monkeypatch, caplog):
    def write(path, *arguments):
        if "server" in path.name:
            raise CheckpointError("No space left")
        write_checkpoint(path, *arguments)

    monkeypatch.setattr("kvstore.checkpoint.local_disk.write_checkpoint", write)
    files = OwnFiles(Config(checkpoint_dir=str(tmp_path / "absent")), SimpleNamespace(rank=1, job="a", incarnation=0))
    for number in (1, 2):
        files.write(PeriodicCheckpoint(tmp_path / "absent", number, job_hash("a"), 1), Checkpoint(), Checkpoint())
    assert kept(state) == [(1, 1), (2, 1)]
    assert caplog.text.count("could not take over: No space left") == 1


@pytest.mark.parametrize("is_shared", [False, True])
def test_a_directory_of_the_same_name_is_shared_only_if_the_servers_write_there(tmp_path, state, is_shared):
    (saved := tmp_path / "saved").mkdir()
    files = OwnFiles(Config(checkpoint_dir=str(saved), gateway=True), SimpleNamespace(rank=1, job="a", incarnation=0))
    for number in (1, 2, 3):
        checkpoint = PeriodicCheckpoint(saved, number, job_hash("a"), 1)
        files.write(checkpoint, Checkpoint())
        if is_shared and number == 2:  # slow servers
            checkpoint.part(0).touch()
    assert len(worker_files_in(saved)) == 3 * is_shared
    assert not state.exists() if is_shared else kept(state) == [(1, 1), (2, 1), (3, 1)]


@pytest.mark.parametrize(
    ("hours", "left"), [([0, 0, 0, 0, 2, 3, 4, 5], [0, 1, 2, 3, 4, 5, 6]), ([13 * 24, 15 * 24], [0])]
)
def test_the_files_of_abandoned_trainings_are_removed(state, hours, left):
    folders = []
    for job in range(len(hours)):
        LocalDisk("saved", f"{job:08x}", [], None).write(1, 0, Checkpoint())
        folders += set(state.iterdir()) - set(folders)
    for folder, age in zip(folders, hours, strict=True):
        os.utime(folder, (time.time() - 3600 * age,) * 2)
    LocalDisk("saved", "ffffffff", [], None).write(1, 0, Checkpoint())
    assert [index for index, folder in enumerate(folders) if folder.exists()] == left


def test_no_file_is_loaded_twice():
    assert match_files({0: [], 1: [2, 3], 2: [2, 3], 3: [1], 4: [2, 3]}) == {1: 3, 2: 2, 3: 1}


def test_a_worker_leaves_its_ranks_file_to_one_that_has_no_other():
    assert match_files({0: [1], 1: [1, 2]}) == {0: 1, 1: 2}


def test_the_default_directory_follows_xdg():
    assert state_directory({}) == state_directory({"XDG_STATE_HOME": "relative"}) == Path.home() / ".local/state/gradkv"
    assert state_directory({"XDG_STATE_HOME": "/state"}) == Path("/state/gradkv")


# The remote worker pretends that it lacks the directory. It has its process id and its step as its state.
PROGRAM = """
import os, sys
if os.environ.get("KVSTORE_GATEWAY"):
    os.environ["KVSTORE_CHECKPOINT_DIR"] += "-absent"
import numpy as np
import kvstore
from tests.kvstore.conftest import wait_for_snapshot

from kvstore.checkpoint.registry import Entry
kv = kvstore.create("dist_sync")
weights = {"w": np.zeros(4, np.float32)}
local = kvstore.LocalSteps(kv, weights, 2, compression_params=None)
entry = Entry("steps", False, lambda: None, serialize_periodic=lambda: np.uint8([local.steps]))
loaded = kv.checkpoints.register("kept state 0", entry)
print(f"rank {kv.rank} begins at {local.steps} with {loaded}\\n", end="")
end = local.steps + 5
while local.steps < end:
    local.step(weights)
    wait_for_snapshot(kv)
local.finish(weights)
kv.barrier()
if end == 5:
    raise RuntimeError("the final export fails")
"""


@pytest.mark.slow
def test_join_keeps_the_state_until_the_training_has_finished(tmp_path, state):
    def run(code):
        with Commands() as commands:
            options = f"--host 127.0.0.1 --checkpoint-dir {tmp_path / 'saved'} --checkpoint-every 1"
            launcher, token = commands.launch(options, PROGRAM)
            printed = commands.join("", token, PROGRAM).finish(code)
            launcher.finish(code)
            return printed

    assert "keeps its own state in" in run(1)
    assert kept(state) == [(1, 1), (2, 1)]
    assert "rank 1 begins at 4 with [4]" in run(0)
    assert not list(state.iterdir())


def test_a_user_without_a_home_directory_is_told_to_choose_one(monkeypatch):
    monkeypatch.delenv("KVSTORE_STATE_DIR")
    monkeypatch.delenv("XDG_STATE_HOME", raising=False)
    monkeypatch.setattr(Path, "home", Mock(side_effect=RuntimeError))
    disk = LocalDisk("saved", "00000000", [], None)
    with pytest.raises(CheckpointError, match=r"no home directory\. KVSTORE_STATE_DIR chooses another"):
        disk.write(1, 0, Checkpoint())
    assert disk.files() == []
    disk.remove()


def test_a_training_that_vanishes_during_the_cleanup_is_ignored(state):
    state.mkdir()
    (state / "training-00000000").symlink_to("removed")
    disk = LocalDisk("saved", "00000000", [], None)
    disk.write(1, 0, Checkpoint())
    assert [file.round for file in disk.files()] == [1]


@pytest.mark.slow
def test_a_worker_that_began_the_job_does_not_take_its_neighbors_file(start, state):
    job = start(3, remote=[1, 2])
    job.parallel(lambda store: train(store, 3))
    (folder,) = state.iterdir()
    (file,) = [file for file in worker_files_in(folder) if file.rank == 1]
    file.path.unlink()
    assert job.parallel(own_state) == [[0, 2], None, [2, 2]]
