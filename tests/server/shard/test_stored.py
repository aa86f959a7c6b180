"""What a server keeps: values that are replaced, never written; complete keys, and which assignments are refused."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from kvstore.compression.codec import Context, Payload
from kvstore.compression.registry import codec_named
from kvstore.errors import ArrayError, ConfigError, KeyExistsError, MismatchError, ProtocolError
from kvstore.network.messages import AssignEntry, ChunkEntry, DeclareEntry
from kvstore.server.shard.stored import StoredChunk, StoredKey, check_assignment, new_key
from kvstore.terms import OnStale


def make_chunk(index: int = 0, size: int = 2, epoch: int = 1) -> StoredChunk:
    value = np.zeros(size, np.float32)
    return StoredChunk("w", index, index * size, value, value, epoch)


def key(expected: int = 2) -> StoredKey:
    return StoredKey("w", (4,), np.dtype(np.float32), 4, True, False, False, expected)


def test_publishing_replaces_the_value() -> None:
    chunk = make_chunk()
    asked = ChunkEntry("w", 0, 1, 1)
    before, (entry, frame) = chunk.value, chunk.answer(asked)
    chunk.set_value(np.array([1, 2], np.float32))
    assert (before.tolist(), bytes(frame)) == ([0.0, 0.0], bytes(8))
    assert chunk.value is chunk.master
    later, frame = chunk.answer(asked)
    assert bytes(frame) == np.array([1, 2], "<f4").tobytes()
    assert (entry.codec, later.codec, later.asked) == ("none", "none", asked)
    assert later.version != entry.version


def test_half_precision_has_a_master_of_its_own() -> None:
    chunk = StoredChunk("w", 0, 0, np.zeros(1, np.float32), np.zeros(1, np.float16))
    chunk.set_value(np.array([1 + 2.0**-20], np.float32))
    assert chunk.value.dtype == np.float16
    assert chunk.value.tolist() == [1.0]
    assert chunk.master.tolist() == [1 + 2.0**-20]


def test_key_is_complete_with_all_its_chunks_and_as_old_as_the_oldest() -> None:
    stored = key()
    assert (stored.has_seen(1), stored.epoch) == (False, 0)
    stored.chunks[0] = make_chunk(0, epoch=2)
    assert (stored.has_seen(1), stored.epoch) == (False, 2)
    stored.chunks[1] = make_chunk(1)
    assert (stored.has_seen(1), stored.has_seen(2), stored.epoch) == (True, False, 1)
    assert stored.spread


def test_key_in_one_chunk_is_not_spread() -> None:
    stored = key(expected=1)
    stored.chunks[0] = make_chunk(size=4)
    assert not stored.spread


def test_difference_between_ranks() -> None:
    stored = key()
    assert stored.difference(DeclareEntry("w", (4,), "float32", 1, True), 1) is None
    error = stored.difference(DeclareEntry("w", (2, 2), "float32", 1, True), 1)
    assert isinstance(error, ArrayError)
    assert (error.key, error.rank) == ("w", 1)
    error = stored.difference(DeclareEntry("w", (4,), "float32", 1, False), 1)
    assert isinstance(error, MismatchError)


def test_bytes_are_counted() -> None:
    stored = key()
    two_bit, raw = Payload(bytes([0b11_00_00_00, 0, 0, 0]), {"threshold": 1.0}), Payload(bytes(16))
    stored.count_push(codec_named("2bit"), two_bit, Context("w", 4))
    stored.count_push(codec_named("none"), raw, Context("w", 4))
    assert (stored.raw_bytes, stored.received_bytes) == (32, 20)
    assert stored.status().sent_share == (1 + 4) / 8


def test_creating_a_key_does_not_look_at_all_its_chunks_for_each(
    make_shard: Callable[[], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """With another rank waiting for the key all the while."""
    asked = 0

    class Counting(StoredChunk):
        def __getattribute__(self, name: str) -> Any:
            nonlocal asked
            asked += name == "epoch"
            return super().__getattribute__(name)

    monkeypatch.setattr("kvstore.server.shard.shard.StoredChunk", Counting)
    shard, value = make_shard(), np.zeros(64 * 500, np.float32)
    shard.checked = False
    assert shard.declare(1, "w", value.shape) == []
    for index in range(500):
        answers = shard.assign("w", value, chunk=index)
    assert len(answers) == 2, "rank 0 and rank 1 have their answers"
    assert asked < 500 * 10


def entry(chunk: int = 0, shape: tuple[int, ...] = (100,), dtype: str = "float32", **facts: Any) -> AssignEntry:
    return AssignEntry("w", chunk, shape, dtype, facts.pop("epoch", 1), 0, sync=True, **facts)


def test_the_bytes_of_each_chunk() -> None:
    check_assignment(entry(), bytes(256), None, 64, False)
    check_assignment(entry(chunk=1), bytes(36 * 4), None, 64, False)
    check_assignment(entry(shape=()), bytes(4), None, 64, False)
    check_assignment(entry(shape=(0, 3)), b"", None, 64, False)
    check_assignment(entry(on_one_server=True), bytes(256), None, 64, True)


@pytest.mark.parametrize(
    ("wrong", "size", "error"),
    [
        (entry(), 255, ProtocolError),
        (entry(chunk=1), 256, ProtocolError),
        (entry(chunk=2), 0, ProtocolError),
        (entry(shape=(2**40, 2**40)), 256, ProtocolError),
        (entry(dtype="complex64"), 256, ArrayError),
    ],
)
def test_what_does_not_fit_is_refused(wrong: AssignEntry, size: int, error: type[Exception]) -> None:
    with pytest.raises(error, match="'w'"):
        check_assignment(wrong, bytes(size), None, 64, False)


def test_spread_keys_under_an_optimizer_that_needs_them_whole() -> None:
    with pytest.raises(ConfigError, match="before init"):
        check_assignment(entry(), bytes(256), None, 64, True)
    check_assignment(entry(shape=(64,)), bytes(256), None, 64, True)


def test_a_late_init_of_a_key_that_was_overwritten() -> None:
    key = new_key(entry(), 64, 1)
    check_assignment(entry(), bytes(256), key, 64, False)
    value = np.zeros(64, np.float32)
    key.chunks[0] = StoredChunk("w", 0, 0, value, value, epoch=2)
    with pytest.raises(KeyExistsError, match="broadcast"):
        check_assignment(entry(), bytes(256), key, 64, False)


@pytest.mark.parametrize(
    ("chunk", "servers", "on_one_server", "expected"),
    [(0, 1, False, 4), (1, 3, False, 1), (0, 3, False, 2), (3, 3, True, 4)],
)
def test_a_key_knows_how_many_chunks_lie_here(chunk: int, servers: int, on_one_server: bool, expected: int) -> None:
    key = new_key(entry(chunk=chunk, shape=(200,), on_one_server=on_one_server), 64, servers)
    assert (key.elements, key.dtype.name, key.expected) == (200, "float32", expected)


def test_a_key_keeps_its_bound_of_staleness() -> None:
    key = new_key(entry(staleness=3, on_stale=OnStale.SCALE), 64, 1)
    assert (key.staleness, key.on_stale) == (3, OnStale.SCALE)
