"""Messages that no worker sends: they raise nothing but our own errors and change nothing that is not theirs."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from kvstore.errors import KVStoreError
from kvstore.network.messages import (
    Ack,
    Assign,
    AssignEntry,
    ChunkEntry,
    Declare,
    KeyEntry,
    Message,
    Pull,
    Push,
    PushEntry,
    ReadState,
    SetLearningRate,
    SetOptimizer,
    Values,
    WriteState,
)
from kvstore.network.messages.broadcast import Supply
from kvstore.shared_types import Failure, Frame, OnStale
from tests.server.shard.conftest import f

BIG = 2**62


def assign(chunk: int = 0, shape: tuple[int, ...] = (2,), dtype: str = "float32", rank: int = 0) -> Assign:
    entry = AssignEntry("x", shape, dtype, 1, True, chunk=chunk)
    return Assign(sequence=1, rank=rank, entries=[entry], timeout=1.0)


def write(*names: str, key: str = "w", dtype: str = "float32") -> WriteState:
    dtypes = [dtype] * len(names)
    return WriteState(sequence=1, rank=0, key=key, chunk=0, step=9, names=list(names), dtypes=dtypes)


@pytest.mark.parametrize(
    ("message", "frames"),
    [
        (Push(sequence=1, rank=0, entries=[PushEntry("w", 0, 1, "none")]), []),
        (assign(rank=1), [bytes(8)]),
        (assign(), []),
        (assign(), [bytes(7)]),
        (assign(chunk=1), [bytes(8)]),
        (assign(chunk=BIG), [b""]),
        (assign(shape=(BIG,) * 32), [bytes(256)]),
        (assign(dtype="object"), [bytes(8)]),
        (assign(dtype=""), [bytes(8)]),
        (ReadState(sequence=1, rank=0, key="w", chunk=7), []),
        (write(key="x"), []),
        (write("value"), []),
        (write("value"), [bytes(12)]),
        (write("value"), [bytes(7)]),
        (write("value", dtype="float64"), [bytes(16)]),
        (write("master"), [bytes(8)]),
        (write("value", "master"), [bytes(8), bytes(12)]),
        (write("state:momentum"), [bytes(8)]),
        (write("value", "__class__"), [bytes(8), bytes(8)]),
        (SetOptimizer(sequence=1, rank=0, turn=7, spec="{}", timeout=1.0), []),
        (SetLearningRate(sequence=1, rank=0, learning_rate=0.1), []),
        (Supply(sequence=1, rank=0, entries=[]), [bytes(8)]),
        (Ack(sequences=[1]), []),
        (Values(entries=[]), []),
    ],
)
def test_what_is_wrong_raises_and_changes_nothing(w: Any, message: Message, frames: list[Frame]) -> None:
    expected = {SetOptimizer: "failed 1: ProtocolError", ReadState: "failed 1: KeyNotInitializedError"}.get(
        type(message)
    )
    if expected is None:
        with pytest.raises(KVStoreError):
            w.send(0, message, *frames)
    else:
        (line,) = w.send(0, message, *frames)
        assert expected in line
    assert w.pull(0, "w", 0) == ["w0 w@0 [0.0, 0.0]"]
    assert w.stored_keys() == ["w"]
    assert w.shard.optimizer is None
    assert w.tick(1000.0) == []


@pytest.mark.parametrize("rank", [2, 2**20])
def test_ranks_outside_the_job_are_refused(w: Any, rank: int) -> None:
    failed, _ = w.push(rank, "w", 1, f(9, 9))
    assert f"ProtocolError push from rank {rank}, but the job has ranks 0 to 1" in failed
    assert w.refuse(rank, "w", 1) == [f"w{rank} ack 3"]
    w.push(0, "w", 1, f(1, 1))
    w.push(1, "w", 1, f(1, 1))
    assert w.pull(0, "w", 1) == ["w0 w@1 [2.0, 2.0]"]


def hostile(chance: random.Random) -> tuple[Message, list[Frame]]:
    """A well-formed message of any content."""
    pick = chance.choice
    numbers = [0, 1, 2, 3, 255, 256, 257, 2**31, BIG]
    dtypes = ["float32", "float16", "bfloat16", "int8", "bool", "object", "complex64", "", "V8"]
    specs = ["", "{}", "null", "[" * 999, '{"name":"os:system","params":{}}', '{"name":"sgd","params":{"xy":1}}']
    key: Any = pick(["w", "v", "", "x" * 100, 0, -1, 2**63 - 1])
    rank, chunk, dtype = pick([0, 1, 2, 2**20]), pick([0, 0, 1, BIG]), pick(dtypes)
    flags = [pick([True, False]) for _ in range(3)]
    staleness, on_stale = pick([-1, -1, 0, 5]), pick(list(OnStale))
    shape = tuple(pick([0, 1, 2, 100, BIG]) for _ in range(chance.randrange(4)))
    frames: list[Frame] = [bytes(pick([0, 1, 4, 8, 16, 256])) for _ in range(pick([0, 1, 1, 1, 2]))]
    names = [
        pick(["value", "master", "state:", "state:momentum", "kept:-1", "kept:0", "kept:", "__init__", ""])
        for _ in frames
    ]
    pushed = PushEntry(
        key,
        chunk,
        pick(numbers),
        pick(["none", "2bit", "ef21", "powersgd", ""]),
        pick([{}, {"threshold": 0.5}, {"threshold": "x"}]),
        pick([False, False, True]),
    )
    assigned = AssignEntry(
        "v", shape, dtype, pick(numbers), flags[0], flags[1], pick(numbers), staleness, on_stale, flags[2], chunk=chunk
    )
    declared = KeyEntry(key, shape, dtype, pick(numbers), flags[0], flags[1], pick(numbers), staleness, on_stale)
    rate = pick([0.1, -1.0, float("nan"), float("inf")])
    about: dict[str, Any] = {"sequence": pick(numbers), "rank": rank}
    timed = {**about, "timeout": pick([-1.0, 0.0, 1.0, float("inf")])}
    messages: list[Message] = [
        Push(entries=[pushed], **about),
        Pull(entries=[ChunkEntry(key, chunk, pick(numbers), pick(numbers))], **timed),
        Assign(entries=[assigned], **timed),
        Declare(entries=[declared], defines=flags[2], **timed),
        Push(entries=[msgspec.structs.replace(pushed, failure=Failure("X", "y", {"args": 1}))], **about),
        WriteState(
            key=key, chunk=chunk, step=pick(numbers), names=names, dtypes=[pick(dtypes) for _ in frames], **about
        ),
        ReadState(key=key, chunk=chunk, **about),
        SetLearningRate(learning_rate=rate, multipliers=pick([None, {"w": rate}]), **about),
        SetOptimizer(turn=pick(numbers), spec=pick(specs), **timed),
    ]
    return pick(messages), frames


@pytest.mark.parametrize("seed", range(30))
def test_hostile_messages_raise_nothing_but_our_errors(make_shard: Callable[[], Any], seed: int) -> None:
    harness = make_shard()
    harness.assign("safe", f(1, 2))
    harness.assign("w", f(0, 0))
    chance = random.Random(seed)
    for _ in range(300):
        message, frames = hostile(chance)
        with contextlib.suppress(KVStoreError):
            harness.send(0, message, *frames)
        harness.tick(harness.now + 0.5)
    assert harness.pull(0, "safe", 0) == ["w0 safe@0 [1.0, 2.0]"], f"seed {seed}"
    harness.push(0, "safe", 1, f(1, 1))
    harness.push(1, "safe", 1, f(1, 1))
    assert harness.pull(0, "safe", 1) == ["w0 safe@1 [2.0, 2.0]"], f"seed {seed}"
