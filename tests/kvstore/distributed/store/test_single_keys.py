"""Calls with one small key: the same results as with lists, whichever thread sends them."""

from __future__ import annotations

import threading
from collections import Counter

import numpy as np
import pytest

from kvstore.distributed import direct
from kvstore.distributed.direct import DirectLine, Done
from kvstore.distributed.exchange import Rounds
from kvstore.errors import ArrayError, KeyNotInitializedError, NonFiniteError, OperationTimeoutError
from kvstore.network.zmq import ZmqTransport
from kvstore.runtime import thread
from kvstore.server.shard import push_pull
from kvstore.server.shard.waiting import Outbox

pytestmark = pytest.mark.slow

KEYS, SIZE = list(range(6)), 300
ONES = np.ones(SIZE, np.float32)
COUNTS = ("pushes", "pulls", "raw_bytes", "sent_bytes", "pulled_bytes")


@pytest.fixture
def outcomes(monkeypatch):
    """Which direct exchanges completed. Calls linger and wait so long that a busy machine changes nothing."""
    monkeypatch.setattr(thread, "LINGER", 0.1)
    monkeypatch.setattr(direct, "PATIENCE", 10.0)
    monkeypatch.setattr(direct, "LONGEST_WAIT", 10.0)
    found, exchange = [], DirectLine.exchange

    def recorded(self, *arguments):
        found.append((done := exchange(self, *arguments)) is Done.BOTH)
        return done

    monkeypatch.setattr(DirectLine, "exchange", recorded)
    return found


def with_lists(store, gradients, outs):
    store.push(KEYS, gradients)
    store.pull(KEYS, out=outs)


def pushes_first(store, gradients, outs):
    for key in KEYS:
        store.push(key, gradients[key], priority=-key)
    for key in KEYS:
        assert store.pull(key, out=outs[key], priority=-key) is outs[key]


def alternating(store, gradients, outs):
    for key in KEYS:
        store.push(key, gradients[key])
        gradients[key][:] = np.nan  # the array is the caller's again
        store.pull(key, out=outs[key])


def in_place(store, gradients, outs):
    for key in KEYS:
        outs[key][:] = store.pushpull(key, gradients[key], out=gradients[key])


def asynchronous(store, gradients, outs):
    for handle in [store.pushpull_async(key, gradients[key], out=outs[key]) for key in KEYS]:
        handle.wait()


def train(job, exchange, compression):
    def work(store):
        if compression:
            store.set_gradient_compression(compression)
        store.set_optimizer("sgd", learning_rate=0.1, momentum=0.9)
        outs, rng, seen = [np.zeros((3, SIZE // 3), np.float32) for _ in KEYS], np.random.default_rng(store.rank), []
        store.init(KEYS, outs)
        for _ in range(9):
            exchange(store, [rng.standard_normal(out.shape, np.float32) for out in outs], outs)
            seen.append(np.stack(outs).tobytes())
        total = store.stats()["total"]
        return seen, [total[name] for name in COUNTS]

    return job.parallel(work)


@pytest.mark.parametrize(
    "compression", [None, {"type": "2bit", "threshold": 0.5}, {"type": "qsgd", "bits": 4, "pull": "int8"}]
)
def test_every_form_gives_the_values_and_counts_of_lists(make_job, outcomes, compression):
    expected = train(make_job(2, 2), with_lists, compression)
    assert not outcomes
    for exchange in pushes_first, alternating, in_place, asynchronous:
        outcomes.clear()
        assert train(make_job(2, 2), exchange, compression) == expected, exchange.__name__
        assert any(outcomes) == (exchange is alternating), exchange.__name__


def connect_directly(job, outcomes):
    """Make rounds of key 'w' until both workers have exchanged one directly."""

    def one_round(store):
        for _ in range(3):
            store.push("w", ONES)
            store.pull("w", out=ONES.copy())

    job.parallel(lambda store: store.init("w", np.zeros(SIZE, np.float32)))
    for _ in range(200):
        job.parallel(one_round)
        if outcomes[-2:] == [True, True]:
            return outcomes.clear()
    pytest.fail("no exchange was direct")


def until_direct_attempt(store, value, out):
    """Push and pull while the worker's thread is attentive, as it is in a loop."""
    store._thread._is_attentive = True
    store.push("w", value)
    return store.pull("w", out=out)


def count_chunks(monkeypatch):
    """Count the chunks that servers receive and send from now on."""
    counts = Counter()

    def count(owner, name):
        method = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *arguments: counts.update([name]) or method(*arguments))

    count(push_pull.PushPull, "push")
    count(Outbox, "value")
    return counts


def attempt_directly(store, outcomes, attempts):
    """Make rounds until so many have tried the direct exchange, and return the number of rounds."""
    for number in range(1, 1000):
        assert (until_direct_attempt(store, ONES * number, ONES.copy()) == number).all()
        if len(outcomes) == attempts:
            return number
    pytest.fail("too few exchanges were direct")


def test_nothing_is_sent_twice_if_answers_are_slow(make_job, outcomes, monkeypatch):
    job = make_job(1, 1)
    connect_directly(job, outcomes)
    counts, receive = count_chunks(monkeypatch), ZmqTransport.receive_from
    monkeypatch.setattr(direct, "PATIENCE", 0.001)
    monkeypatch.setattr(ZmqTransport, "receive_from", lambda *call: receive(*call) if call[-1] > 0.01 else [])
    rounds = attempt_directly(job.stores[0], outcomes, 5)
    assert counts == {"push": rounds, "value": rounds} and all(outcomes)


def test_after_an_unanswered_exchange_the_next_ones_go_the_usual_way(make_job, outcomes, monkeypatch):
    job = make_job(1, 1)
    connect_directly(job, outcomes)
    with monkeypatch.context() as patch:
        for name, value in {"PATIENCE": 0, "LONGEST_WAIT": 0, "SKIPPED": 3}.items():
            patch.setattr(direct, name, value)
        attempt_directly(job.stores[0], outcomes, 1)
    attempt_directly(job.stores[0], outcomes, 6)
    assert outcomes == [False] * 4 + [True] * 2


def test_a_late_worker_is_awaited_as_usual_and_nothing_is_sent_twice(make_job, outcomes, monkeypatch):
    job = make_job(2, 1)
    connect_directly(job, outcomes)
    counts = count_chunks(monkeypatch)
    monkeypatch.setattr(direct, "PATIENCE", 0.001)
    handed_back, submit = threading.Event(), job.stores[0]._calls.wait

    def noted(*arguments):
        handed_back.set()
        return submit(*arguments)

    monkeypatch.setattr(job.stores[0]._calls, "wait", noted)

    def work(store):
        values = []
        for number in range(1, 6):
            if store.rank:
                assert handed_back.wait(30)
                handed_back.clear()
            values.append(until_direct_attempt(store, ONES * number * (1 + store.rank), ONES.copy())[0])
        return values

    assert job.parallel(work) == [[3, 6, 9, 12, 15]] * 2
    assert False in outcomes
    assert counts == {"push": 10, "value": 10}


@pytest.mark.real_clock
def test_a_missing_worker_is_named(make_job, outcomes, monkeypatch):
    job = make_job(2, 1, timeout=2.0)
    connect_directly(job, outcomes)
    monkeypatch.setattr(direct, "PATIENCE", 0.001)
    with pytest.raises(OperationTimeoutError, match="missing the push of worker 1"):
        until_direct_attempt(job.stores[0], ONES, ONES.copy())


def test_nan_aborts_the_round_on_all_ranks(make_job, outcomes, monkeypatch):
    job = make_job(2, 1)
    job.parallel(lambda store: store.set_gradient_compression({"type": "2bit", "threshold": 1}))
    connect_directly(job, outcomes)
    monkeypatch.setattr(direct, "PATIENCE", 0.05)

    def work(store):
        with pytest.raises(NonFiniteError, match="rank 1"):
            until_direct_attempt(store, ONES * (np.nan if store.rank else 1), ONES.copy())
        return until_direct_attempt(store, ONES, ONES.copy())[0]

    assert job.parallel(work) == [2, 2]


@pytest.mark.parametrize("settings", [{"min_workers": 1}, {"rate_limit": 1000}, {"snapshot_dir": ""}])
def test_jobs_that_need_one_connection_have_no_other(make_job, settings, tmp_path):
    settings = {"snapshot_dir": str(tmp_path)} if "snapshot_dir" in settings else settings
    assert make_job(1, 1, **settings).stores[0]._thread._direct is None


def test_a_push_is_sent_although_no_call_follows(make_job):
    job = make_job(2, 1)
    job.parallel(lambda store: store.init(KEYS, [ONES] * len(KEYS)))
    first, second = job.stores
    for key in KEYS:
        first.push(key, ONES)
    assert all((value == 2).all() for value in second.pushpull(KEYS, [ONES] * len(KEYS)))


def test_mistakes_get_the_usual_errors(make_job):
    (store,) = make_job(1, 1).stores
    store.init(1, ONES)
    read_only = ONES.copy()
    read_only.flags.writeable = False
    with pytest.raises(KeyNotInitializedError, match="int and str keys are distinct"):
        store.push("1", ONES)
    with pytest.raises(ArrayError, match="float64"):
        store.push(1, np.ones(SIZE))
    with pytest.raises(ArrayError, match="read-only"):
        store.pushpull(1, ONES, out=read_only)
    assert store.round == 0


def test_tensors_and_mxnet_arrays_go_the_short_way(make_job, monkeypatch):
    import torch

    from kvstore.bindings import mxnet_like as mx

    (store,) = make_job(1, 1).stores
    store.init("w", ONES)
    monkeypatch.delattr(Rounds, "push")
    monkeypatch.delattr(Rounds, "pull")
    tensor, array = torch.zeros(SIZE, requires_grad=True), mx.nd.zeros((SIZE,))
    store.pushpull("w", torch.full((SIZE,), 2.0), out=tensor)
    like = mx.KVStore(store)
    like.push("w", mx.nd.ones((SIZE,)) * 3)
    like.pull("w", out=array)
    assert (tensor == 2).all() and (array == 3).all()
