"""A counted round is pushed or aborted on all ranks: after NaN, Ctrl-C or a codec's failure, with any codec."""

from __future__ import annotations

import signal
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import pytest

from kvstore.compression.encoder import KeyEncoder
from kvstore.distributed import pushes
from kvstore.distributed.calls import PushQueueLimit
from kvstore.distributed.pushes import abort_parts
from kvstore.distributed.store import DistStore
from kvstore.errors import KVStoreError, NonFiniteError
from kvstore.shared_types import Failure

pytestmark = pytest.mark.slow

MakeJob = Callable[..., Any]
TWO_BIT = {"type": "2bit", "threshold": "1"}
EF21 = {"type": "ef21", "ratio": 0.9}


def train(store: DistStore, steps: Sequence[int], bad: dict[int, int]) -> list[Any]:
    """Push the step's number in each step; `bad`: which rank has NaN when. Returns what each step gave."""
    found: list[Any] = []
    for step in steps:
        gradient = np.full(100, step, np.float32)
        if bad.get(step) == store.rank:
            gradient[99] = np.nan
        try:
            first, second = store.pushpull(["w", "v"], [np.full(100, step, np.float32), gradient])
            assert (first == second).all()
            found.append(set(first.tolist()))
        except NonFiniteError as error:
            found.append((error.key, error.rank, error.count, error.round))
    return found


def begin(store: DistStore) -> None:
    store.init(["w", "v"], [np.zeros(100, np.float32)] * 2)


def test_a_step_with_nan_is_left_out_on_all_ranks(make_job: MakeJob) -> None:
    """The refusing rank stayed one round behind the others: later sums mixed steps (54 for 44)."""
    job = make_job(2, 2, chunk_elements=64)
    job.parallel(begin)
    job.parallel(lambda store: store.set_gradient_compression({"type": "fp16"}))
    for found in job.parallel(lambda store: train(store, [1, 2, 3, 4, 5], {2: 1, 4: 0})):
        assert found == [{2.0}, ("v", 1, 1, 2), {6.0}, ("v", 0, 1, 4), {10.0}]


def test_a_gradient_far_too_large_leaves_no_trace_in_an_aborted_round(make_job: MakeJob) -> None:
    """What 2bit had kept unsent of it went with the next steps: -32768, -16384, ..."""
    job = make_job(2, 1)
    job.parallel(begin)
    job.parallel(lambda store: store.set_gradient_compression({"type": "2bit"}))

    def steps(store: DistStore) -> list[Any]:
        found: list[Any] = []
        for number in (np.nan if store.rank else 1e6, 0, 0, 0.5):
            try:
                found.append(set(store.pushpull("w", np.full(100, number, np.float32)).tolist()))
            except NonFiniteError:
                found.append("aborted")
        return found

    assert job.parallel(steps) == [["aborted", {0.0}, {0.0}, {1.0}]] * 2


def test_an_aborted_round_is_reported_once_and_leaves_the_value(make_job: MakeJob) -> None:
    job = make_job(2, 2, chunk_elements=64)
    job.parallel(begin)
    job.parallel(lambda store: store.set_gradient_compression({"type": "fp16"}))
    job.parallel(lambda store: train(store, [7], {}))
    for found in job.parallel(lambda store: train(store, [8], {8: 0})):
        assert found == [("v", 0, 1, 2)]
    for values in job.parallel(lambda store: store.pull(["w", "v"])):
        assert (values[0] == 14).all() and (values[1] == 14).all()


def test_a_worker_that_only_pushes_learns_of_an_aborted_round_at_the_next_pull(make_job: MakeJob) -> None:
    job = make_job(2)
    job.parallel(begin)
    job.parallel(lambda store: store.set_gradient_compression({"type": "fp16"}))
    bad, good = np.full(100, np.nan, np.float32), np.ones(100, np.float32)
    with pytest.raises(NonFiniteError, match=r"Round 1 of key 'w' is aborted on all ranks"):
        job.stores[1].push("w", bad)
    job.stores[0].push("w", good)
    for store in job.stores:
        store.push("w", good)
    with pytest.raises(NonFiniteError) as caught:
        job.stores[0].pull("w")
    assert (caught.value.rank, caught.value.round) == (1, 1)
    for store in job.stores:
        np.testing.assert_array_equal(store.pull("w"), np.full(100, 2.0))


def test_refusal_of_an_asynchronous_push_concerns_that_push_alone(make_job: MakeJob) -> None:
    job = make_job(2, store="dist_async")
    job.parallel(begin)
    job.parallel(lambda store: store.set_optimizer("test"))
    job.parallel(lambda store: store.set_gradient_compression({"type": "fp16"}))
    with pytest.raises(NonFiniteError):
        job.stores[0].push("w", np.full(100, np.nan, np.float32))
    assert (job.stores[1].pushpull("w", np.ones(100, np.float32)) == 1).all()
    assert (job.stores[0].pushpull("w", np.ones(100, np.float32)) == 2).all()


# --- ended midway -----------------------------------------------------------------------------------------------------


class Ending:
    """Does something before the chunk `at` of what is encoded next, once."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, do: Callable[[], object]) -> None:
        self.at = -1
        encode = KeyEncoder._encode_chunk
        monkeypatch.setattr(pushes, "BATCH_BYTES", 1)

        def encode_chunk(encoder: KeyEncoder, *args: Any) -> Any:
            self.at -= 1
            if self.at == -1:
                do()
            return encode(encoder, *args)

        monkeypatch.setattr(KeyEncoder, "_encode_chunk", encode_chunk)


def fail() -> None:
    raise MemoryError


def ctrl_c() -> None:
    signal.raise_signal(signal.SIGINT)


@pytest.mark.parametrize("at", [0, 1, 3])
@pytest.mark.parametrize("codec", [None, TWO_BIT, EF21])
def test_an_interrupted_push_is_completed(
    make_job: MakeJob, monkeypatch: pytest.MonkeyPatch, at: int, codec: Any
) -> None:
    """What had left was in the values of all ranks, the rest was not."""
    job = make_job(2, 2, chunk_elements=64)
    job.parallel(begin)
    if codec is not None:
        job.parallel(lambda store: store.set_gradient_compression(codec))
    ones = np.ones(100, np.float32)
    ending = Ending(monkeypatch, ctrl_c)
    ending.at = at
    out = np.zeros(100, np.float32)
    with pytest.raises(KeyboardInterrupt):
        job.stores[0].pushpull(["w", "v"], [ones, ones], out=[out, out.copy()])
    for value in job.stores[1].pushpull(["w", "v"], [ones, ones]):
        assert (value == 2).all()
    assert not out.any(), "it is the caller's again"
    for values in job.parallel(lambda store: store.pushpull(["w", "v"], [ones, ones])):
        assert (values[0] == 2).all() and (values[1] == 2).all()


def test_ctrl_c_ends_a_wait_for_room_and_the_rest_is_pushed_nevertheless(
    make_job: MakeJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = make_job(2, 2, chunk_elements=64)
    job.parallel(begin)
    wait, waits = PushQueueLimit.wait_for_room, []

    def wait_for_room(budget: PushQueueLimit, *args: Any) -> None:
        waits.append(args)
        if len(waits) == 2:  # the first is before anything is encoded
            ctrl_c()
        wait(budget, *args)

    monkeypatch.setattr(PushQueueLimit, "wait_for_room", wait_for_room)
    monkeypatch.setattr(PushQueueLimit, "try_take", lambda *_: False)
    ones = np.ones(100, np.float32)
    with pytest.raises(KeyboardInterrupt):
        job.stores[0].push(["w", "v"], [ones, ones])
    assert len(waits) == 2
    for value in job.stores[1].pushpull(["w", "v"], [ones, ones]):
        assert (value == 2).all()


def test_a_thread_that_python_takes_for_ended_goes_on_working(
    make_job: MakeJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As it does after Ctrl-C within `Thread.is_alive`: 'the store was closed before this was done'."""
    store = make_job().stores[0]
    with monkeypatch.context() as patch:
        patch.setattr(store._thread._thread, "is_alive", lambda: False)
        begin(store)
        assert (store.pushpull("w", np.ones(100, np.float32)) == 1).all()


@pytest.mark.parametrize("at", [0, 1, 3])
@pytest.mark.parametrize("codec", [None, TWO_BIT])
def test_a_push_that_fails_leaves_its_keys_usable(
    make_job: MakeJob, monkeypatch: pytest.MonkeyPatch, at: int, codec: Any
) -> None:
    """The round was counted and never pushed: 'round 2 lacks the push of rank 0'."""
    job = make_job(2, 2, chunk_elements=64)
    job.parallel(begin)
    if codec is not None:
        job.parallel(lambda store: store.set_gradient_compression(codec))
    ones = np.ones(100, np.float32)
    ending = Ending(monkeypatch, fail)
    ending.at = at
    with pytest.raises(MemoryError):
        job.stores[0].pushpull(["w", "v"], [ones, ones])
    with pytest.raises(KVStoreError, match="rank 0 failed while pushing 2 keys") as caught:
        job.stores[1].pushpull(["w", "v"], [ones, ones])
    assert (caught.value.rank, caught.value.round) == (0, 1)
    for values in job.parallel(lambda store: store.pushpull(["w", "v"], [ones, ones])):
        assert (values[0] == 2).all() and (values[1] == 2).all()


@pytest.mark.parametrize("at", [0, 2])
def test_a_failure_leaves_increments_and_their_sum_together(
    make_job: MakeJob, monkeypatch: pytest.MonkeyPatch, at: int
) -> None:
    """What a codec takes for sent has to be sent."""
    job = make_job(2, 2, chunk_elements=64)
    job.parallel(begin)
    job.parallel(lambda store: store.set_gradient_compression({"type": "ef21", "ratio": 0.25}))

    def step(store: DistStore) -> Any:
        gradient = np.random.default_rng(store.rank).standard_normal(100).astype(np.float32)
        return store.pushpull(["w", "v"], [gradient, gradient])[0]

    job.parallel(step)
    ending = Ending(monkeypatch, fail)
    monkeypatch.setattr(pushes, "BATCH_BYTES", 1 << 20)
    ending.at = at
    with pytest.raises(MemoryError):
        step(job.stores[0])
    with pytest.raises(KVStoreError, match="rank 0 failed"):
        step(job.stores[1])
    for _ in range(5):  # then all of the gradient has been sent
        values = job.parallel(step)
    expected = sum(np.random.default_rng(rank).standard_normal(100).astype(np.float32) for rank in (0, 1))
    np.testing.assert_allclose(values[0], expected, atol=1e-6)


def test_a_failure_while_a_bucket_is_encoded_aborts_all_its_keys(make_job, monkeypatch):
    job = make_job(2)
    job.parallel(begin)
    ones = np.ones(100, np.float32)
    with monkeypatch.context() as patch, pytest.raises(MemoryError):
        patch.setattr("kvstore.compression.concatenated.BucketEncoder.encode", lambda *_: fail())
        job.stores[0].push(["w", "v"], [ones, ones])

    job.stores[1].push(["w", "v"], [ones, ones])
    for key in "w", "v":
        with pytest.raises(KVStoreError, match="rank 0 failed"):
            job.stores[1].pull(key)
    for values in job.parallel(lambda store: store.pushpull(["w", "v"], [ones, ones])):
        assert (np.array(values) == 2).all()


def test_an_interrupt_after_a_failure_does_no_harm(make_job: MakeJob, monkeypatch: pytest.MonkeyPatch) -> None:
    """It comes while the others are being notified of the failure."""
    job = make_job(2, chunk_elements=64)
    job.parallel(begin)
    ones = np.ones(100, np.float32)
    ending = Ending(monkeypatch, fail)
    ending.at = 2  # the first chunk of 'v'

    def again(*args: object) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr("kvstore.distributed.exchange.abort_parts", again)
        job.stores[0].push(["w", "v"], [ones, ones])
    job.stores[0].push("v", ones)
    with pytest.raises(KVStoreError, match="rank 0 failed"):
        job.stores[1].pushpull("v", ones)
    job.stores[1].push("v", ones)
    for values in job.parallel(lambda store: store.pull("v")):
        assert (values == 2).all()


def test_a_call_without_keys(make_job: MakeJob) -> None:
    store = make_job().stores[0]
    store.push([], [])
    assert store.pushpull([], []) == []


def test_refusals_say_why_for_each_chunk(make_job: MakeJob) -> None:
    store = make_job(1, 2, chunk_elements=64).stores[0]
    begin(store)
    found = abort_parts(store._keys.values(), 3, NonFiniteError("x" * 9000, key="v", rank=0, count=3))
    assert [(part.entry.key, part.entry.chunk, part.priority) for part in found] == [
        ("w", 0, 3), ("w", 1, 3), ("v", 0, 3), ("v", 1, 3),
    ]  # fmt: skip
    assert found[0].entry.failure == Failure("NonFiniteError", "x" * 500, {"key": "v", "rank": 0, "count": 3})
