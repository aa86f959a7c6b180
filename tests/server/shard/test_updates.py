"""What pushes do to values: optimizers by chunk and whole, their failures, masters, averages, asynchronous order."""

from __future__ import annotations

from typing import Any

import ml_dtypes
import numpy as np
import pytest

from kvstore.compression.codec import Context
from kvstore.compression.codecs.sparse import Ef21, Ef21Params
from kvstore.errors import ArrayError, PayloadError, ProtocolError, ServerError
from kvstore.network.messages import Gone, PushEntry
from kvstore.optimizer.spec import Optimizer, OptimizerParams, create_optimizer, make_spec
from kvstore.runtime.roster import RosterCopy
from kvstore.server.shard.dense import DenseChunk
from kvstore.server.shard.installed_optimizer import ActiveOptimizers
from kvstore.server.shard.keys import ServerKeys
from kvstore.server.shard.quorum import Quorum
from kvstore.server.shard.stored import StoredKey
from kvstore.server.shard.updates import KEPT_FAILURES, MAX_ROUNDS_AHEAD
from kvstore.shared_types import Failure, Role
from kvstore.values.magnitude import Magnitude
from tests.simulator.invariants import check_key

Array = np.ndarray[Any, Any]
CONTEXT = Context("w", 2)
LOST = Gone(Role.WORKER, 1, True)
WIDE: dict[str, Any] = {"float16": np.float32, "bfloat16": np.float32}


class Recording(Optimizer[OptimizerParams]):
    """value + gradient, and what it was given; raises for a gradient of 13."""

    whole = True

    def create_state(self, n: int, dtype: Any) -> dict[str, Array]:
        return {"total": np.zeros(n, dtype)}

    def update(
        self, key: Any, shape: tuple[int, ...], offset: int, value: Array, grad: Array, state: Any, step: int
    ) -> Array:
        if (grad == 13).any():
            raise ZeroDivisionError("unlucky")
        if (grad == 14).any():
            return value[:1]
        if (grad == 15).any():
            return value
        state["total"] += grad
        return value + grad


class Harness:
    """A key of some chunks and the updates of its workers."""

    def __init__(
        self,
        *chunks: int,
        sync: bool = True,
        dtype: Any = np.float32,
        workers: int = 2,
        new_array: Any = np.empty,
        **facts: Any,
    ) -> None:
        self.roster = RosterCopy()
        self.optimizers = ActiveOptimizers()
        self.dtype = np.dtype(dtype)
        fields = {"average": False, "on_one_server": False, **facts}
        self.stored = StoredKey("w", (sum(chunks),), self.dtype, sum(chunks), sync, **fields)
        self.stored.latest_epoch = 1
        start = 0
        for index, size in enumerate(chunks):
            value = np.zeros(size, self.dtype)
            master = value.astype(WIDE.get(self.dtype.name, self.dtype), copy=False)
            self.stored.chunks[index] = DenseChunk("w", index, start, master, value, 1)
            start += size
        self.updates = ServerKeys(Quorum(workers, self.roster), self.optimizers, new_array).add(self.stored)

    def install(self, name: str, **params: Any) -> None:
        self.optimizers.install(create_optimizer(make_spec(name, **params)), [self.stored])

    def record(self) -> None:
        self.optimizers.install(Recording(OptimizerParams(), make_spec("test")), [self.stored])

    def push(self, rank: int, number: int, value: float, chunk: int = 0) -> None:
        stored_chunk = self.stored.chunks[chunk]
        data = np.full(stored_chunk.value.size, value, self.dtype).tobytes()
        self.updates.push(stored_chunk, rank, PushEntry("w", chunk, number, "none"), data)
        check_key(self.updates)

    def refuse(self, rank: int, number: int, chunk: int = 0) -> None:
        entry = PushEntry("w", chunk, number, "none", failure=Failure.of(ServerError("no")))
        self.updates.push(self.stored.chunks[chunk], rank, entry, b"")

    def both(self, number: int, value: float, chunk: int = 0) -> None:
        self.push(0, number, value, chunk)
        self.push(1, number, value, chunk)

    def values(self) -> list[list[float]]:
        return [chunk.value.tolist() for chunk in self.stored.chunks.values()]


def test_without_optimizer_the_sum_is_the_value() -> None:
    harness = Harness(2)
    harness.both(1, 1.5)
    assert harness.values() == [[3.0, 3.0]]
    harness.both(2, 2.0)
    assert harness.values() == [[4.0, 4.0]]


@pytest.mark.parametrize(("codec", "data"), [("none", np.ones(20_000, np.float32).tobytes()), ("2bit", b"\xff" * 5000)])
def test_a_sum_stays_where_it_was_made(codec: str, data: bytes) -> None:
    """In memory that workers read, on a server: a copy would have to be copied there again for each of them."""
    made: list[Array] = []

    def empty(size: int, dtype: np.dtype[Any]) -> Array:
        made.append(np.empty(size, dtype))
        return made[-1]

    harness = Harness(20_000, new_array=empty)
    meta: dict[str, Any] = {"threshold": 1.0} if codec == "2bit" else {}
    chunk = harness.stored.chunks[0]
    for rank in range(2):
        harness.updates.push(chunk, rank, PushEntry("w", 0, 1, codec, meta), data)
    assert len(made) == 1 and chunk.value is made[0]
    assert harness.values() == [[2.0] * 20_000]


@pytest.mark.parametrize(
    ("dtype", "pushed", "expected"),
    [
        ("float32", 1.0, 1.0),
        ("int32", -3, -3),
        ("uint8", 100, 100),
        ("int64", 7, 7),
        ("bool", 1, 1),
        ("float16", 3.0, 3.0),
    ],
)
def test_average(dtype: str, pushed: float, expected: float) -> None:
    harness = Harness(2, dtype=dtype, average=True)
    harness.both(1, pushed)
    assert harness.values() == [[expected] * 2]


@pytest.mark.parametrize(
    ("dtype", "pushed", "expected"),
    [
        ("int8", (100, 120), 110),
        ("uint8", (255, 255), 255),
        ("int32", (-(2**31), -(2**31)), -(2**31)),
        ("bool", (1, 1), True),
        ("int64", (1, 2), 1),
        ("int16", (-1, -2), -2),
        ("bool", (0, 1), True),
    ],
)
def test_a_mean_of_integers_is_rounded_down(dtype: str, pushed: tuple[int, int], expected: int) -> None:
    harness = Harness(2, dtype=dtype, average=True)
    for number in (1, 2):
        for rank, value in enumerate(pushed):
            harness.push(rank, number, value)
        assert harness.values() == [[expected] * 2]
        assert harness.stored.chunks[0].master.dtype == dtype


def test_average_over_more_workers_than_the_type_can_count() -> None:
    harness = Harness(1, dtype="int8", average=True, workers=300)
    for rank in range(300):
        harness.push(rank, 1, 1 if rank < 50 else 0)
    assert harness.values() == [[0]]


@pytest.mark.parametrize("dtype", [np.float16, ml_dtypes.bfloat16])
def test_half_precision_keeps_a_float32_master(dtype: Any) -> None:
    """Steps too small for half precision add up."""
    harness = Harness(1, dtype=dtype)
    harness.stored.chunks[0].set_value(np.full(1, 256, np.float32))
    harness.install("sgd", learning_rate=2.0**-10)
    for number in range(1, 513):
        harness.both(number, 1.0)
    assert harness.stored.chunks[0].master.tolist() == [255.0]
    assert harness.stored.chunks[0].value.dtype == dtype
    assert harness.values() == [[255.0]]


def test_overflow_of_half_precision_is_infinite_and_silent() -> None:
    harness = Harness(1, dtype=np.float16)
    harness.both(1, 60000.0)
    assert harness.values() == [[np.inf]]


@pytest.mark.parametrize("dtype", ["int32", "uint8", "bool"])
def test_integers_hold_sums_beside_an_optimizer_but_not_asynchronously(dtype: str) -> None:
    for sync, failures, value in ((True, 0, 1 if dtype == "bool" else 2), (False, 4, 0)):
        harness = Harness(2, dtype=dtype, sync=sync)
        harness.install("sgd")
        harness.both(1, 1)
        harness.both(2, 1)
        chunk = harness.stored.chunks[0]
        assert [chunk.done[-1 if sync else rank] for rank in (0, 1)] == [2, 2]
        assert all(isinstance(error, ArrayError) for error in chunk.failures.values())
        assert (len(chunk.failures), harness.values()) == (failures, [[value, value]])


@pytest.mark.parametrize(
    ("pushed", "text"),
    [(6.5, "ZeroDivisionError: unlucky"), (7.0, "must return a new array of shape"), (7.5, "readers may still hold")],
)
@pytest.mark.parametrize("on_one_server", [True, False])
def test_failing_optimizer_leaves_the_value_and_is_reported(pushed: float, text: str, on_one_server: bool) -> None:
    harness = Harness(2, 1, on_one_server=on_one_server)
    harness.record()
    for chunk in (0, 1):
        harness.both(1, 1.0, chunk)
        harness.both(2, pushed, chunk)
        harness.both(3, 1.0, chunk)
    assert harness.values() == [[4.0, 4.0], [4.0]]
    error = harness.stored.chunks[0].failures[-1, 2]
    assert isinstance(error, ServerError)
    assert text in error.text
    assert error.key == "w"
    assert harness.stored.chunks[0].step == 2, "a failed update is none"


def test_new_optimizer_starts_from_scratch() -> None:
    harness = Harness(2)
    harness.record()
    harness.both(1, 1.0)
    harness.record()
    assert (harness.stored.chunks[0].state, harness.stored.chunks[0].step) == (None, 0)


# --- whole keys -------------------------------------------------------------------------------------------------------


def test_whole_key_is_updated_when_all_its_chunks_are_there() -> None:
    harness = Harness(2, 1, on_one_server=True)
    harness.record()
    harness.both(1, 1.0)
    assert harness.values() == [[0.0, 0.0], [0.0]]
    harness.both(1, 2.0, chunk=1)
    assert harness.values() == [[2.0, 2.0], [4.0]]
    assert harness.stored.state is not None
    assert harness.stored.state["total"].tolist() == [2.0, 2.0, 4.0]


def test_rounds_that_one_chunk_has_ready_follow_at_once() -> None:
    """They waited for a push that had already come."""
    harness = Harness(2, 1, on_one_server=True)
    harness.record()
    for number in (1, 2, 3):
        harness.both(number, 1.0)
    harness.both(2, 1.0, chunk=1)
    harness.both(1, 1.0, chunk=1)
    assert harness.values() == [[4.0, 4.0], [4.0]]
    harness.both(3, 1.0, chunk=1)
    assert harness.values() == [[6.0, 6.0], [6.0]]


def test_repeats_of_a_summed_chunk_do_not_open_its_round_again() -> None:
    harness = Harness(2, 1, on_one_server=True)
    harness.record()
    harness.both(1, 1.0)
    harness.both(1, 9.0)
    assert list(harness.stored.chunks[0].open) == [(-1, 1)]
    harness.both(1, 1.0, chunk=1)
    assert harness.values() == [[2.0, 2.0], [2.0]]


def test_whole_key_names_who_is_missing_in_another_chunk() -> None:
    harness = Harness(2, 1, on_one_server=True)
    harness.record()
    harness.both(1, 1.0)
    harness.push(0, 1, 1.0, chunk=1)
    assert harness.updates.missing(harness.stored.chunks[0]) == [1]


# --- asynchronous -----------------------------------------------------------------------------------------------------


def test_asynchronous_pushes_apply_at_once_each_worker_in_its_order() -> None:
    harness = Harness(1, sync=False)
    harness.install("test")
    harness.push(0, 2, 10.0)
    harness.push(0, 3, 100.0)
    assert harness.values() == [[0.0]], "the first is still to come"
    harness.push(1, 1, 1000.0)
    assert harness.values() == [[1000.0]]
    harness.push(0, 3, 999.0)
    harness.push(0, 1, 1.0)
    assert harness.values() == [[1111.0]]
    harness.push(0, 1, 1.0)
    harness.push(0, 3, 1.0)
    assert harness.values() == [[1111.0]], "repeats"


def test_asynchronous_whole_key() -> None:
    harness = Harness(1, 1, sync=False, on_one_server=True)
    harness.record()
    harness.push(0, 1, 1.0)
    harness.push(0, 2, 1.0)
    harness.push(1, 1, 1.0, chunk=1)
    harness.push(0, 1, 1.0, chunk=1)
    assert harness.values() == [[1.0], [1.0]]
    harness.push(0, 2, 1.0, chunk=1)
    harness.push(1, 1, 1.0)
    assert harness.values() == [[3.0], [3.0]]


def test_assignment_stands_for_the_pushes_before_it() -> None:
    harness = Harness(1, sync=False)
    harness.install("test")
    harness.push(0, 2, 1.0)
    harness.push(0, 4, 10.0)
    harness.updates.restart_at(harness.stored.chunks[0], 3)
    assert harness.values() == [[10.0]]
    harness.push(0, 3, 5.0)
    harness.push(0, 5, 100.0)
    assert harness.values() == [[110.0]]


# --- refusals ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("sync", [True, False])
def test_refusals_far_ahead_or_behind_are_ignored(sync: bool) -> None:
    harness = Harness(1, sync=sync)
    harness.install("test")
    harness.both(1, 1.0)
    chunk = harness.stored.chunks[0]
    for rank, number in ((0, 0), (0, 1), (0, 2 + MAX_ROUNDS_AHEAD), (7, 2), (-1, 2)):
        harness.refuse(rank, number)
    assert (chunk.open, chunk.failures) == ({}, {})
    assert harness.updates.why_aborted(chunk, 0, 0, 9) is None
    harness.refuse(0, 2)
    harness.both(2, 1.0)
    error = harness.updates.why_aborted(chunk, 0, 1, 2)
    assert error is not None and (error.text, error.round) == ("no", 2)
    assert harness.updates.why_aborted(chunk, 0, 2, 2) is None
    assert harness.values() == [[2.0 if sync else 3.0]], "of an asynchronous key the other rank's push counts"


def test_refused_chunk_aborts_the_round_of_a_key_that_is_updated_whole() -> None:
    harness = Harness(2, 1, on_one_server=True)
    harness.record()
    harness.both(1, 1.0)
    harness.refuse(1, 1, chunk=1)
    harness.push(0, 1, 1.0, chunk=1)
    assert harness.values() == [[0.0, 0.0], [0.0]]
    for chunk in (0, 1):
        assert harness.updates.why_aborted(harness.stored.chunks[chunk], 0, 0, 1) is not None
        harness.both(2, 1.0, chunk)
    assert harness.values() == [[2.0, 2.0], [2.0]]


def test_increments_of_an_aborted_round_stay_in_the_sum() -> None:
    """Workers count on it: else every later sum would lack them."""
    harness = Harness(2)

    def push(rank: int, number: int, value: float) -> None:
        payload, _ = Ef21(Ef21Params(ratio=1.0)).encode(np.full(2, value, np.float32), None, CONTEXT)
        entry = PushEntry("w", 0, number, "ef21", dict(payload.meta))
        harness.updates.push(harness.stored.chunks[0], rank, entry, payload.data)

    push(0, 1, 1.0)
    push(1, 1, 10.0)
    push(0, 2, 2.0)
    harness.refuse(1, 2)
    assert harness.values() == [[11.0, 11.0]]
    for rank in (0, 1):
        harness.refuse(rank, 3)
    push(0, 4, 4.0)
    push(1, 4, 0.0)
    assert harness.values() == [[17.0, 17.0]]


def test_refused_push_is_not_counted() -> None:
    harness = Harness(2)
    with pytest.raises(PayloadError):
        harness.updates.push(harness.stored.chunks[0], 0, PushEntry("w", 0, 1, "none"), b"123")
    assert (harness.stored.raw_bytes, harness.stored.received_bytes) == (0, 0)
    harness.push(0, 2, 1.0)
    assert (harness.stored.raw_bytes, harness.stored.received_bytes) == (8, 8)


# --- workers that are out ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("on_one_server", [True, False])
@pytest.mark.parametrize("average", [True, False])
def test_rounds_are_completed_without_a_lost_worker(on_one_server: bool, average: bool) -> None:
    """What it pushed before it died was applied in some chunks, and the round of the others never ended."""
    harness = Harness(2, 1, on_one_server=on_one_server, average=average)
    if on_one_server:
        harness.record()
    harness.push(0, 1, 4.0)
    harness.push(1, 1, 2.0)
    harness.push(0, 1, 4.0, chunk=1)
    harness.push(0, 3, 1.0)
    harness.roster.note_gone(LOST)
    harness.updates.apply_complete_rounds(excuse_absent=True)
    check_key(harness.updates)
    assert harness.values() == [[3.0, 3.0] if average else [6.0, 6.0], [4.0]]
    assert [chunk.round for chunk in harness.stored.chunks.values()] == [1, 1], "not round 3: round 2 is missing"
    harness.push(1, 1, 9.0, chunk=1)
    assert harness.values()[1] == [4.0], "too late"


def test_a_rule_for_means_gets_that_of_the_workers_that_contributed() -> None:
    for average in (True, False):
        harness = Harness(1, 1, average=average)
        harness.install("diloco", learning_rate=1, momentum=0)
        harness.push(0, 1, 4.0)
        harness.push(1, 1, 2.0)
        harness.push(0, 1, 4.0, chunk=1)
        harness.roster.note_gone(LOST)
        harness.updates.apply_complete_rounds(excuse_absent=True)
        assert harness.values() == [[-3.0], [-4.0]]


def test_rounds_that_lack_a_living_worker_stay_open() -> None:
    harness = Harness(2, workers=3)
    harness.roster.note_gone(Gone(Role.WORKER, 2, True))
    harness.push(0, 1, 1.0)
    harness.updates.apply_complete_rounds(excuse_absent=True)
    assert harness.updates.missing(harness.stored.chunks[0]) == [1, 2]


def test_an_asynchronous_key_refuses_the_sum_of_a_machine():
    harness = Harness(2, sync=False)
    harness.install("test")
    with pytest.raises(ProtocolError, match="pushed a machine's sum"):
        harness.updates.push(harness.stored.chunks[0], 0, PushEntry("w", 0, 1, "none", workers=2), bytes(8))


def test_only_the_latest_aborted_rounds_are_remembered():
    harness = Harness(2, workers=1)
    for number in range(1, KEPT_FAILURES + 3):
        harness.refuse(0, number)
    assert harness.updates.why_aborted(harness.stored.chunks[0], 0, 0, 100).round == 3


def test_only_the_latest_rounds_that_left_a_worker_out_are_remembered():
    harness = Harness(2, workers=3)
    chunk, rounds = harness.stored.chunks[0], range(1, KEPT_FAILURES + 3)
    for number in rounds:
        for rank, norm in enumerate([1.0, 1.0, 1e6]):
            entry = PushEntry("w", 0, number, "none", magnitude=Magnitude(norm, 1, 10.0))
            harness.updates.push(chunk, rank, entry, bytes(8))
    assert list(chunk.left_out) == list(rounds[2:])
