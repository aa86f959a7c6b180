"""`save` never writes an incomplete checkpoint silently."""

from __future__ import annotations

from unittest.mock import Mock

import numpy as np
import pytest

import kvstore
from kvstore.checkpoint.format import read_checkpoint
from kvstore.checkpoint.registry import Entry
from kvstore.distributed.calls import OperationRunner
from kvstore.distributed.checkpoint.save import Saver
from kvstore.errors import CheckpointError, NonFiniteError, OperationTimeoutError, PeerLeftError, PeerLostError
from kvstore.values.machine_sum import MachineSum

pytestmark = pytest.mark.slow


def train(kv, codec="2bit"):
    kv.set_optimizer("sgd", learning_rate=0.1)
    kv.init("w", np.zeros(100, np.float32))
    kv.set_gradient_compression(codec)
    return kv.pushpull("w", np.linspace(0, 1 + kv.rank, 100, dtype=np.float32))


def files_in(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir()}


@pytest.mark.parametrize(("workers", "failing", "replicated"), [(0, 0, False), (2, 0, True), (2, 1, False)])
def test_state_that_cannot_be_serialized_fails_the_save_on_all_ranks(make_job, tmp_path, workers, failing, replicated):
    def work(kv):
        def serialize():
            if kv.round == 2 and kv.rank == failing:
                raise CheckpointError("it contains a socket")
            return np.arange(3, dtype=np.uint8)

        entry = Entry("the loader", replicated, serialize)
        kv.checkpoints.register("kept state 0", entry)
        train(kv)
        kv.save(tmp_path / "saved")
        before = files_in(tmp_path)
        kv.pushpull("w", np.ones(100, np.float32))
        with pytest.raises(CheckpointError, match="the state of the loader cannot be saved: it contains a socket"):
            kv.save(tmp_path / "saved")
        kv.barrier()
        assert files_in(tmp_path) == before

    make_job(workers).parallel(work) if workers else work(kvstore.create("device"))


@pytest.mark.parametrize("codec", ["2bit", "ef21"])
@pytest.mark.parametrize("barriers", [0, 1])
def test_a_save_on_rank_0_alone_warns_and_can_be_loaded(make_job, tmp_path, caplog, codec, barriers):
    """With a barrier, rank 1 leaves only after the save has begun."""

    def work(kv):
        weights = train(kv, codec)
        if kv.rank == 0:
            kv.save(tmp_path / "saved")
        else:
            for _ in range(barriers):
                kv.barrier()
            kv.close()
        return weights

    def load(kv):
        train(kv, codec)
        kv.load(tmp_path / "saved")
        return kv.pull("w")

    saved, _ = make_job(2).parallel(work)
    assert "saved is incomplete" in caplog.text and "ranks [1]" in caplog.text
    for loaded in make_job(2).parallel(load):
        np.testing.assert_array_equal(loaded, saved)


@pytest.mark.real_clock
@pytest.mark.parametrize("call", ["save", "save_optimizer_states", "load"])
def test_a_call_that_the_other_ranks_do_not_make_says_so(make_job, tmp_path, call):
    job = make_job(2, timeout=0.5)
    job.parallel(train)
    with pytest.raises(OperationTimeoutError, match="Every rank must call save and load"):
        getattr(job.stores[0], call)(tmp_path / "saved")
    assert not files_in(tmp_path)


@pytest.mark.parametrize(("lost", "kind"), [(True, PeerLostError), (False, PeerLeftError)])
@pytest.mark.parametrize("slow_push", [np.ones(100, np.float32), MachineSum(np.ones(100, np.float32), 0)])
def test_a_round_that_only_a_save_completes_still_fails_on_a_slower_worker(make_job, tmp_path, lost, kind, slow_push):
    job = make_job(3, 1, chunk_elements=64)
    first, slow, gone = job.stores
    ones = np.ones(100, np.float32)

    def begin(kv):
        kv.init(["w", "complete"], [np.zeros_like(ones), np.zeros_like(ones)])
        kv.pushpull(["w", "complete"], [ones, ones])

    job.parallel(begin)
    slow.push_async("w", slow_push).wait()
    gone._leave(failed=lost)
    with pytest.raises(kind, match=r"worker 2 .* round 2 cannot complete") as early:
        first.pushpull("w", ones)
    job.stores.remove(gone)
    job.parallel(lambda kv: kv.save(tmp_path / "saved"))
    saved = read_checkpoint(tmp_path / "saved").arrays["w"]["value"]
    assert set(saved) == ({1} if isinstance(slow_push, MachineSum) else {2})
    with pytest.raises(kind, match=r"worker 2 .* round 2 cannot complete") as late:
        slow.pull("w")
    assert late.value.rank == early.value.rank == 2
    assert set(slow.pull("complete")) == {3}


@pytest.mark.parametrize("kind", [OperationTimeoutError, PeerLostError])
def test_a_save_fails_if_the_servers_stop_answering(make_job, tmp_path, monkeypatch, kind):
    (kv,) = make_job().stores
    train(kv)
    monkeypatch.setattr(OperationRunner, "in_waves", Mock(side_effect=kind("server 0 is silent")))
    with pytest.raises(kind, match="server 0 is silent"):
        kv.save(tmp_path / "saved")
    assert not files_in(tmp_path)


@pytest.mark.parametrize("call", ["save", "save_optimizer_states"])
@pytest.mark.parametrize(("store", "lost"), [("dist_sync", True), ("dist_async", False)])
@pytest.mark.parametrize("gone", [0, 2])
def test_the_remaining_ranks_succeed_and_fail_alike(make_job, tmp_path, call, store, lost, gone):
    def save(kv):
        getattr(kv, call)(tmp_path / "saved")
        return read_checkpoint(tmp_path / "saved").steps

    job = make_job(3, 1, store)
    job.parallel(train)
    job.stores.pop(gone)._leave(failed=lost)
    assert job.parallel(save) == [{"w": 1 if store == "dist_sync" else 3}] * 2
    errors = job.errors(lambda kv: getattr(kv, call)(tmp_path / "missing" / "saved"))
    assert [(type(error), "cannot be written" in str(error)) for error in errors] == [(CheckpointError, True)] * 2


@pytest.mark.parametrize("step", ["_stage_shared", "_stage_own"])
@pytest.mark.parametrize("lost", [0, 2])
@pytest.mark.parametrize("codec", ["2bit", "ef21"])
def test_a_save_completes_without_a_rank_that_is_lost_meanwhile(make_job, tmp_path, monkeypatch, step, lost, codec):
    def work(kv):
        try:
            kv.save(tmp_path / "saved")
        except SystemExit:
            kv._leave(failed=True)

    def die_or_run(saver, *arguments):
        if saver._worker.rank == lost:
            raise SystemExit
        run(saver, *arguments)

    job, run = make_job(3), getattr(Saver, step)
    weights, *_ = job.parallel(lambda kv: train(kv, codec))
    monkeypatch.setattr(Saver, step, die_or_run)
    job.parallel(work)
    assert files_in(tmp_path).keys() - {"saved"} == {f"saved.rank{n}" for n in {0, 1, 2} - {lost} if codec == "2bit"}

    job = make_job(3)
    job.parallel(lambda kv: (train(kv, codec), train_again(kv), kv.load(tmp_path / "saved")))
    np.testing.assert_array_equal(job.stores[0].pull("w"), weights)


def train_again(kv):
    kv.pushpull("w", np.ones(100, np.float32))


def test_a_failed_push_of_one_rank_fails_the_save_on_all(make_job, tmp_path, monkeypatch):
    job = make_job(2)
    job.parallel(train)
    monkeypatch.setattr(job.stores[1]._calls, "flush", Mock(side_effect=[NonFiniteError("a NaN"), None, None]))
    assert ["a NaN" in str(error) for error in job.errors(lambda kv: kv.save(tmp_path / "saved"))] == [True, True]
    assert not files_in(tmp_path)
    monkeypatch.undo()


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_load_refuses_a_save_that_has_lost_a_ranks_file(make_job, tmp_path, is_replaced):
    job = make_job(2)
    job.parallel(lambda kv: (train(kv), kv.save(tmp_path / "other"), kv.save(tmp_path / "saved")))
    (tmp_path / "saved.rank1").unlink()
    if is_replaced:
        (tmp_path / "other.rank1").rename(tmp_path / "saved.rank1")
    errors = job.errors(lambda kv: kv.load(tmp_path / "saved"))
    assert ["keep the PATH.rankN files together" in str(error) for error in errors] == [True, True]

    local = kvstore.create("local")
    local.load(tmp_path / "saved")
    np.testing.assert_array_equal(local.pull("w"), job.stores[0].pull("w"))
