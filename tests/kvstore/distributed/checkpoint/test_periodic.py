"""Periodic checkpoints when a round, a copy or a write goes wrong."""

import contextlib
import errno
import threading
from unittest.mock import Mock

import numpy as np
import pytest

import kvstore
from kvstore.checkpoint.drafts import TEMPORARY_PREFIX
from kvstore.checkpoint.format import in_a_hurry, write_checkpoint
from kvstore.checkpoint.periodic import latest_whole, resume_text, worker_files_in
from kvstore.checkpoint.registry import Entry
from kvstore.config import read_config
from kvstore.distributed.checkpoint.taken import CheckpointWriteTask
from kvstore.distributed.store import DistStore
from kvstore.errors import CheckpointError, ConfigError, NonFiniteError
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


def push(kv, key, rounds):
    for _ in range(rounds):
        kv.pushpull(key, ONES)
        wait_for_snapshot(kv)


@pytest.mark.parametrize("replicated", [False, True])
@pytest.mark.parametrize("has_local_steps", [False, True])
def test_state_that_cannot_be_serialized_fails_the_job_at_once(start, replicated, has_local_steps):
    (kv,) = start(every=1000).stores
    register(kv, Mock(side_effect=CheckpointError("it contains a socket")), replicated)
    kv.init("w", ONES)
    with pytest.raises(CheckpointError, match=r"cannot write checkpoints: .* it contains a socket"):
        train(local_steps(kv), 4) if has_local_steps else push(kv, "w", 2)


def test_state_that_cannot_be_serialized_for_a_while_costs_only_those_checkpoints(start, tmp_path, caplog):
    (kv,) = start().stores
    register(kv, serialize := Mock(return_value=STATE), replicated=True)
    local = train(local_steps(kv), 5)
    serialize.side_effect = CheckpointError("it contains a socket")
    train(local, 15)
    assert latest_whole(tmp_path).round == 2 and caplog.text.count("it contains a socket") == 5
    serialize.side_effect = None
    train(local, 17)
    assert latest_whole(tmp_path).round == 8


def fill_disk(monkeypatch):
    monkeypatch.setattr("kvstore.checkpoint.format._write", Mock(side_effect=OSError(errno.ENOSPC, "No space left")))


@pytest.mark.parametrize(("optimizer", "text"), [(True, "No space left"), (False, "no optimizer is set")])
def test_a_job_fails_after_three_attempts_without_any_checkpoint(start, monkeypatch, optimizer, text):
    (kv,) = start().stores
    if optimizer:
        kv.set_optimizer("sgd")
        fill_disk(monkeypatch)
    kv.init("w", ONES)
    push(kv, "w", 4)
    with pytest.raises(CheckpointError, match=f"cannot write checkpoints: .*{text}"):
        push(kv, "w", 1)


@pytest.mark.parametrize("then", ["continues", "resumes", "loses its leader"])
def test_a_job_with_checkpoints_outlasts_a_full_disk(make_job, tmp_path, monkeypatch, then):
    def begin(**settings):
        job = make_job(2, checkpoint_dir=str(tmp_path), checkpoint_every=1, min_workers=1, **settings)
        job.parallel(lambda kv: (kv.set_optimizer("sgd"), kv.set_gradient_compression("2bit"), kv.init("w", ONES)))
        return job

    job = begin()
    job.parallel(lambda kv: push(kv, "w", 3))
    if then == "resumes":
        job = begin(resume=resume_text(latest_whole(tmp_path)))
    elif then == "loses its leader":
        job.stores.pop(0).close()
        while job.stores[0].workers != (1,):
            job.stores[0].barrier()

    with monkeypatch.context() as patch:
        fill_disk(patch)
        job.parallel(lambda kv: push(kv, "w", 8))
    job.parallel(lambda kv: push(kv, "w", 2))
    assert latest_whole(tmp_path).round == job.stores[0].round - 1


def test_sums_before_the_optimizer_is_set_cost_no_later_checkpoint(start, tmp_path):
    (kv,) = start().stores
    kv.init("w", ONES)
    push(kv, "w", 2)
    kv.set_optimizer("sgd")
    push(kv, "w", 4)
    assert latest_whole(tmp_path).round == 5


def test_the_launchers_temporary_directory_need_not_get_checkpoints(make_job, tmp_path, caplog):
    (folder := tmp_path / f"{TEMPORARY_PREFIX}1").mkdir()
    (kv,) = make_job(checkpoint_dir=str(folder), checkpoint_every=1).stores
    kv.init("w", ONES)
    push(kv, "w", 8)
    assert "checkpoint" not in caplog.text and not list(folder.iterdir())


@pytest.mark.parametrize("name", ["dist_async", "dist_device_async", "dist_gossip"])
def test_a_store_that_writes_no_checkpoints_refuses_a_directory(name, monkeypatch):
    monkeypatch.setenv("KVSTORE_CHECKPOINT_DIR", "saved")
    with pytest.raises(ConfigError, match="writes no checkpoints to saved: omit --checkpoint-dir"):
        kvstore.create(name)


def test_an_asynchronous_store_accepts_the_launchers_temporary_directory(tmp_path):
    with contextlib.closing(Job()) as job:
        settings = job.serve(1, 1, {"checkpoint_dir": str(tmp_path / f"{TEMPORARY_PREFIX}1")})
        job.stores.append(kvstore.create("dist_async", **settings))
        assert job.stores[0].rank == 0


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


@pytest.mark.parametrize("has_local_steps", [False, True])
@pytest.mark.parametrize(
    ("earlier_rounds", "optimizer", "outcome"), [(40, False, "fails"), (40, True, "warns"), (8, False, "trains")]
)
def test_a_round_that_stands_still(
    make_job, tmp_path, monkeypatch, caplog, has_local_steps, earlier_rounds, optimizer, outcome
):
    """Only with the optimizer is a checkpoint written before the training begins."""
    module = "kvstore.distributed.checkpoint.periodic"
    monkeypatch.setattr(f"{module}.MIN_STALL_SECONDS", 0.0)
    monkeypatch.setattr(f"{module}.interval_for", lambda size: 0.0)
    (kv,) = make_job(checkpoint_dir=str(tmp_path), checkpoint_every=25).stores
    if optimizer:
        kv.set_optimizer("sgd")
    kv.init(["earlier", "w"], [ONES, ONES])
    push(kv, "earlier", earlier_rounds)
    caplog.clear()

    failure = pytest.raises(CheckpointError, match=r"cannot write checkpoints: kv\.round does not advance")
    with failure if outcome == "fails" else contextlib.nullcontext():
        train(local_steps(kv), 10) if has_local_steps else push(kv, "w", 5)
    assert caplog.text.count("kv.round does not advance") == (outcome != "trains")


def test_a_long_evaluation_is_no_stall(start, monkeypatch, caplog):
    monkeypatch.setattr("kvstore.distributed.checkpoint.periodic.MIN_STALL_SECONDS", 0.0)
    monkeypatch.setattr("kvstore.distributed.checkpoint.periodic.interval_for", lambda size: 0.0)
    (kv,) = start(every=20).stores
    kv.set_optimizer("sgd")
    kv.init("w", ONES)
    kv.init("accuracy", ONES, trainable=False)
    push(kv, "w", 30)
    push(kv, "accuracy", 5)
    assert "checkpoint" not in caplog.text


def test_servers_without_a_directory_fail_the_job(tmp_path, monkeypatch):
    monkeypatch.setattr("kvstore.distributed.checkpoint.interface.AtExit", lambda close: None)  # It would fail pytest.
    with contextlib.closing(Job()) as job:
        config = read_config({}, checkpoint_dir=str(tmp_path), checkpoint_every=1, **job.serve(1, 1, {}))
        job.stores.append(kv := DistStore("dist_sync", config))
        with pytest.raises(CheckpointError, match="cannot write checkpoints: server 0 has no checkpoint directory"):
            train(local_steps(kv), 12)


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
    fill_disk(monkeypatch)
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
