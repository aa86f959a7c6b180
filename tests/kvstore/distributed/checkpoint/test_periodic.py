"""Periodic checkpoints when a round, a copy or a write goes wrong."""

import contextlib
import errno
import threading
from unittest.mock import Mock

import numpy as np
import pytest

import kvstore
from kvstore.checkpoint.format import in_a_hurry, write_checkpoint
from kvstore.checkpoint.periodic import latest_whole, worker_files_in
from kvstore.checkpoint.registry import Entry
from kvstore.config import read_config
from kvstore.distributed.checkpoint.taken import CheckpointWriteTask
from kvstore.distributed.store import DistStore
from kvstore.errors import CheckpointError, NonFiniteError
from kvstore.local_steps.rounds.fragment import Fragment
from kvstore.runtime.termination import SigtermState
from tests.kvstore.conftest import Job, wait_for_snapshot

pytestmark = pytest.mark.slow
ONES = np.ones(100, np.float32)
NAME, STATE = "kept state 0", np.ones(1, np.uint8)


@pytest.fixture
def start(make_job, tmp_path):
    return lambda workers=1, every=1: make_job(workers, checkpoint_dir=str(tmp_path), checkpoint_every=every)


def local_steps(kv, sync_every=2, **settings):
    return kvstore.LocalSteps(kv, {"a": ONES.copy(), "b": ONES.copy()}, sync_every, compression_params=None, **settings)


def register(kv, serialize, replicated):
    kv.checkpoints.register(NAME, Entry(NAME, replicated, serialize, serialize_periodic=serialize))


def train(local, until):
    while local.steps < until:
        local.step(local.start)
        wait_for_snapshot(local.kvstore)
    return local


def test_a_binding_can_tell_that_a_checkpoint_follows_the_step(start):
    (kv,) = start(every=2).stores
    kv.set_optimizer("sgd")
    kv.init("w", ONES)
    for step in range(1, 5):
        kv.pushpull("w", ONES)
        wait_for_snapshot(kv)
        assert kv.checkpoints.periodic_due == (step % 2 == 0)


def test_a_model_that_cannot_be_serialized_skips_the_checkpoint(start, tmp_path, caplog):
    (kv,) = start(every=2).stores
    register(kv, Mock(side_effect=CheckpointError("it contains a socket")), replicated=True)
    train(local_steps(kv), 5)
    assert caplog.text.count("it contains a socket") == 1 and "checkpoint of round 2 is incomplete" in caplog.text
    assert not list(tmp_path.iterdir())


def test_a_model_is_not_serialized_again_while_it_is_being_written(start, monkeypatch):
    (kv,) = start(every=2).stores
    local, serialize, may_write = local_steps(kv), Mock(return_value=STATE), threading.Event()
    monkeypatch.setattr("kvstore.distributed.checkpoint.periodic.write_part", lambda **_: may_write.wait(30))
    register(kv, serialize, replicated=True)
    for _ in range(6):
        local.step(local.start)
    may_write.set()
    assert (kv.round, serialize.call_count) == (3, 2)


@pytest.mark.parametrize("is_late", [False, True])
def test_a_slow_writer_is_reported_only_beyond_its_pauses(make_job, tmp_path, monkeypatch, caplog, is_late):
    module, may_write = "kvstore.distributed.checkpoint.periodic", threading.Event()
    for bound in ("MIN", "USUAL", "MAX"):
        monkeypatch.setattr(f"{module}.{bound}_INTERVAL_SECONDS", 0.0)
    monkeypatch.setattr(f"{module}.PAUSE_BUDGET", 0.0 if is_late else 600.0)
    monkeypatch.setattr(f"{module}.write_part", lambda **_: may_write.wait(30))
    (kv,) = make_job(1, checkpoint_dir=str(tmp_path)).stores
    local = local_steps(kv)
    register(kv, lambda: STATE, replicated=True)
    for _ in range(8):
        local.step(local.start)
    may_write.set()
    assert ("still being written" in caplog.text) == is_late


def test_the_residual_of_an_aborted_round_is_not_saved(start, tmp_path):
    def work(kv):
        kv.set_optimizer("sgd")
        kv.set_gradient_compression({"type": "2bit", "threshold": 100})
        register(kv, lambda: STATE, replicated=False)
        kv.init("w", ONES)
        with pytest.raises(NonFiniteError):
            kv.pushpull("w", ONES * (np.nan if kv.rank else 1))
        kv.pushpull("w", ONES)
        wait_for_snapshot(kv)

    start(2).parallel(work)
    (file,) = [file for file in worker_files_in(tmp_path) if file.rank == 0]
    assert not np.any(file.read().arrays.get("w", {}).get("residual", 0))


def test_local_steps_warn_once_if_an_earlier_key_keeps_the_round_constant(start, caplog):
    (kv,) = start(every=100).stores
    kv.init("earlier", ONES)
    for _ in range(5):
        kv.pushpull("earlier", ONES)
    train(local_steps(kv), 6)
    assert caplog.text.count("no checkpoints are written while kv.round does not advance") == 1


def test_servers_without_a_directory_are_asked_only_once(tmp_path, caplog):
    with contextlib.closing(Job()) as job:
        config = read_config({}, checkpoint_dir=str(tmp_path), checkpoint_every=1, **job.serve(1, 1, {}))
        job.stores.append(kv := DistStore("dist_sync", config))
        register(kv, lambda: STATE, replicated=False)
        train(local_steps(kv), 7)
    assert caplog.text.count("skipping the checkpoint") == 1


@pytest.mark.parametrize(("workers", "saved"), [(2, set()), (3, {0, 1})], ids=["aborted", "left out"])
def test_a_worker_with_nan_in_a_delayed_round_saves_nothing_of_it(start, tmp_path, workers, saved):
    def work(kv):
        local = train(local_steps(kv, 4, delay=3, fragments=2), 11)
        if kv.rank == workers - 1:
            local.start["a"][0] = np.nan
        train(local, 14).state_dict()  # waits for the rounds in flight

    start(workers).parallel(work)
    assert latest_whole(tmp_path).round == 2
    assert {file.rank for file in worker_files_in(tmp_path) if file.round == 3} == saved


def test_ctrl_c_in_the_wait_for_a_delayed_round_skips_its_checkpoint(start, tmp_path, monkeypatch):
    local = train(local_steps(start().stores[0], 4, delay=3, fragments=2), 13)
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(Fragment, "read_tables_early", Mock(side_effect=KeyboardInterrupt))
        train(local, 14)
    train(local, 16).state_dict()  # waits for the rounds in flight
    assert latest_whole(tmp_path).round == 2


@pytest.mark.parametrize(("has_state", "text"), [(False, "No space left"), (True, "own file was not written in time")])
def test_a_full_disk_at_sigterm_is_reported(start, monkeypatch, caplog, has_state, text):
    (kv,) = start(every=100).stores
    if has_state:
        register(kv, lambda: STATE, replicated=False)
    train(local_steps(kv), 3)
    monkeypatch.setattr("kvstore.checkpoint.format._write", Mock(side_effect=OSError(errno.ENOSPC, "No space left")))
    kv.checkpoints.on_stop.save(SigtermState())
    (warning,) = [message for message in caplog.messages if "got SIGTERM" in message]
    assert "the checkpoint of round 1 is incomplete" in warning and text in warning


def test_files_are_written_while_the_interpreter_shuts_down(monkeypatch):
    monkeypatch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError("can't create new thread")))
    taken = CheckpointWriteTask(1, write := Mock())
    taken.start()
    assert taken.join(0) and write.call_count == 1


def test_close_waits_for_the_workers_files_and_ends_their_pauses(start, tmp_path, monkeypatch):
    def write_after_a_pause(*arguments):
        assert in_a_hurry.wait(30)
        write_checkpoint(*arguments)

    monkeypatch.setattr("kvstore.distributed.checkpoint.own_files.write_checkpoint", write_after_a_pause)
    in_a_hurry.clear()
    (kv,) = start(every=2).stores
    kv.set_optimizer("sgd")
    register(kv, lambda: STATE, replicated=False)
    kv.init("w", ONES)
    for _ in range(3):
        kv.pushpull("w", ONES)
    assert not worker_files_in(tmp_path)
    kv.close()
    assert [file.round for file in worker_files_in(tmp_path)] == [2]
