"""What a server keeps: values that are replaced, never written; complete keys, and which assignments are refused."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from kvstore.compression.codec import Context, Payload
from kvstore.compression.registry import codec_named
from kvstore.errors import ArrayError, ConfigError, KeyExistsError, MismatchError, ProtocolError
from kvstore.network.messages import AssignEntry, ChunkEntry, KeyEntry
from kvstore.server.shard.assignments import check_assignment
from kvstore.server.shard.declarations import check_declaration
from kvstore.server.shard.dense import DenseChunk
from kvstore.server.shard.publish import value_for
from kvstore.server.shard.stored import StoredChunk, StoredKey, new_key
from kvstore.shared_types import OnStale


def make_chunk(index: int = 0, size: int = 2, epoch: int = 1) -> StoredChunk:
    value = np.zeros(size, np.float32)
    return DenseChunk("w", index, index * size, value, value, epoch)


def key() -> StoredKey:
    return StoredKey("w", (4,), np.dtype(np.float32), 4, True, False, False)


def test_publishing_replaces_the_value() -> None:
    chunk = make_chunk()
    asked = ChunkEntry("w", 0, 1, 1)
    before, (entry, frame) = chunk.value, value_for(chunk, asked)
    chunk.set_value(np.array([1, 2], np.float32))
    assert (before.tolist(), bytes(frame)) == ([0.0, 0.0], bytes(8))
    assert chunk.value is chunk.master
    later, frame = value_for(chunk, asked)
    assert bytes(frame) == np.array([1, 2], "<f4").tobytes()
    assert (entry.codec, later.codec, later.asked) == ("none", "none", asked)
    assert later.version != entry.version


def test_half_precision_has_a_master_of_its_own() -> None:
    chunk = DenseChunk("w", 0, 0, np.zeros(1, np.float32), np.zeros(1, np.float16))
    chunk.set_value(np.array([1 + 2.0**-20], np.float32))
    assert chunk.value.dtype == np.float16
    assert chunk.value.tolist() == [1.0]
    assert chunk.master.tolist() == [1 + 2.0**-20]


def test_key_is_complete_with_all_its_chunks() -> None:
    stored = key()
    for index in range(2):
        assert not stored.complete
        stored.chunks[index] = make_chunk(index)
    assert stored.complete and stored.spread


def test_key_in_one_chunk_is_not_spread() -> None:
    stored = key()
    stored.chunks[0] = make_chunk(size=4)
    assert not stored.spread


def test_difference_between_ranks() -> None:
    definition = KeyEntry("w", (4,), "float32", 1, True)
    check_declaration(definition, definition, 1)
    with pytest.raises(ArrayError) as caught:
        check_declaration(KeyEntry("w", (2, 2), "float32", 1, True), definition, 1)
    assert (caught.value.key, caught.value.rank) == ("w", 1)
    with pytest.raises(MismatchError):
        check_declaration(KeyEntry("w", (4,), "float32", 1, False), definition, 1)


def test_bytes_are_counted() -> None:
    stored = key()
    two_bit, raw = Payload(bytes([0b11_00_00_00, 0, 0, 0]), {"threshold": 1.0}), Payload(bytes(16))
    stored.count_push(codec_named("2bit"), two_bit, Context("w", 4))
    stored.count_push(codec_named("none"), raw, Context("w", 4))
    assert (stored.raw_bytes, stored.received_bytes) == (32, 20)
    assert stored.status()["sent_share"] == (1 + 4) / 8


def test_creating_a_key_does_not_look_at_all_its_chunks_for_each(
    make_shard: Callable[[], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """With another rank waiting for the key all the while."""
    asked = 0

    class Counting(DenseChunk):
        def __getattribute__(self, name: str) -> Any:
            nonlocal asked
            asked += name == "epoch"
            return super().__getattribute__(name)

    monkeypatch.setattr("kvstore.server.shard.assignments.DenseChunk", Counting)
    shard, value = make_shard(), np.zeros(64 * 500, np.float32)
    shard.checked = False
    assert shard.declare(1, "w", value.shape) == []
    for index in range(500):
        shard.assign("w", value, chunk=index)
    assert len(shard.declare(0, "w", value.shape)) == 2, "rank 0 and rank 1 have their answers"
    assert asked < 500 * 10


def entry(chunk: int = 0, shape: tuple[int, ...] = (100,), dtype: str = "float32", **facts: Any) -> AssignEntry:
    return AssignEntry("w", shape, dtype, facts.pop("epoch", 1), sync=True, chunk=chunk, **facts)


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
    key = new_key(entry())
    check_assignment(entry(), bytes(256), key, 64, False)
    value = np.zeros(64, np.float32)
    key.chunks[0] = DenseChunk("w", 0, 0, value, value, epoch=2)
    with pytest.raises(KeyExistsError, match="broadcast"):
        check_assignment(entry(), bytes(256), key, 64, False)


def test_a_key_keeps_its_bound_of_staleness() -> None:
    key = new_key(entry(staleness=3, on_stale=OnStale.SCALE))
    assert (key.staleness, key.on_stale) == (3, OnStale.SCALE)


def test_a_value_that_was_handed_out_is_not_written():
    chunk = DenseChunk("w", 0, 0, *[np.zeros(4, np.float32)] * 2)
    first = chunk.value_to_change()
    assert first is not chunk.master
    chunk.advance(chunk.master, first, None)
    assert chunk.value_to_change() is first
    assert chunk.value is first
    assert chunk.value_to_change() is not first
