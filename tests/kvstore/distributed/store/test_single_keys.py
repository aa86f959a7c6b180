"""Calls with one small key give the same results as calls with lists."""

from __future__ import annotations

from collections import Counter

import numpy as np
import pytest

from kvstore.distributed.pushes import DensePush
from kvstore.errors import ArrayError, KeyNotInitializedError, NonFiniteError, OperationTimeoutError
from kvstore.server.shard import push_pull

pytestmark = pytest.mark.slow

KEYS, SIZE = list(range(6)), 300
ONES = np.ones(SIZE, np.float32)
COUNTS = ("pushes", "pulls", "raw_bytes", "sent_bytes", "pulled_bytes")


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
def test_every_form_gives_the_values_and_counts_of_lists(make_job, compression):
    expected = train(make_job(2, 2), with_lists, compression)
    for exchange in pushes_first, alternating, in_place, asynchronous:
        assert train(make_job(2, 2), exchange, compression) == expected, exchange.__name__


def push_and_pull(store, value):
    store.push("w", value)
    return store.pull("w", out=ONES.copy())


def warm_up(job):
    """Make a few rounds of the key 'w', so that its plan is cached and the server expects its next round."""
    job.parallel(lambda store: store.init("w", np.zeros(SIZE, np.float32)))
    job.parallel(lambda store: [push_and_pull(store, ONES) for _ in range(3)])


def test_a_late_worker_is_awaited_and_nothing_is_sent_twice(make_job, monkeypatch):
    job = make_job(2, 1)
    warm_up(job)
    received, push = Counter(), push_pull.PushPullHandler.push
    monkeypatch.setattr(push_pull.PushPullHandler, "push", lambda *call: received.update(["push"]) or push(*call))
    early, late = job.stores

    for number in range(1, 6):
        early.push("w", ONES * number)
        waiting = early.pull_async("w")
        assert push_and_pull(late, ONES * number * 2)[0] == waiting.wait()[0] == 3 * number
    assert received == {"push": 10}


@pytest.mark.real_clock
def test_a_missing_worker_is_named(make_job):
    job = make_job(2, 1, timeout=2.0)
    warm_up(job)
    with pytest.raises(OperationTimeoutError, match="missing the push of worker 1"):
        push_and_pull(job.stores[0], ONES)


def test_nan_aborts_the_round_on_all_ranks(make_job):
    job = make_job(2, 1)
    job.parallel(lambda store: store.set_gradient_compression({"type": "2bit", "threshold": 1}))
    warm_up(job)

    def work(store):
        with pytest.raises(NonFiniteError, match="rank 1"):
            push_and_pull(store, ONES * (np.nan if store.rank else 1))
        return push_and_pull(store, ONES)[0]

    assert job.parallel(work) == [2, 2]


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


def test_tensors_and_mxnet_arrays_go_in_buckets(make_job, monkeypatch):
    import torch

    from kvstore.bindings import mxnet_like as mx

    (store,) = make_job(1, 1).stores
    store.init("w", ONES)
    monkeypatch.delattr(DensePush, "produce")
    tensor, array = torch.zeros(SIZE, requires_grad=True), mx.nd.zeros((SIZE,))
    store.pushpull("w", torch.full((SIZE,), 2.0), out=tensor)
    like = mx.KVStore(store)
    like.push("w", mx.nd.ones((SIZE,)) * 3)
    like.pull("w", out=array)
    assert (tensor == 2).all() and (array == 3).all()
