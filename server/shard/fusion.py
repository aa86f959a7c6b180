"""Sums the pushes of many small keys as one array. Pure.

A small key's round costs far more in bookkeeping than in arithmetic. So the pushes of a message with many of them are
only checked and *held*. The keys for which a later message brings the last worker's push are summed together, and each
is updated with its part of the sum. Values, optimizer state and checkpoints stay per key.

A held round has no other pushes, so holding never delays a result. Whatever else concerns open rounds *releases* the
held pushes first: they are then added to their rounds, as if they had just arrived.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence

import msgspec
import numpy as np

from kvstore.compression.codec import LEAST_CHUNK, Context, Payload
from kvstore.compression.kernels.reference.twobit import packed_size
from kvstore.compression.registry import codec_named
from kvstore.compression.sent_share import is_counted
from kvstore.errors import PayloadError
from kvstore.network.messages import PushEntry
from kvstore.network.wire import frame_bytes
from kvstore.server.shard.aggregate import Aggregate, Encoded
from kvstore.server.shard.keys import KeyTable
from kvstore.server.shard.stored import JOINT, StoredChunk
from kvstore.server.shard.sync_updates import SyncUpdates
from kvstore.shared_types import Frame, Key

LEAST_KEYS = 8
"""Only a message with so many pushes begins to hold rounds."""
_FLOAT32 = np.dtype(np.float32)
_RAW, _TWO_BIT = "none", "2bit"
"""The codecs whose concatenated payloads are a payload too."""


class _HeldRound(msgspec.Struct, gc=False):
    """The next round of a key, with the `entries` and `frames` that have come, by rank. Each frame has `size` bytes."""

    updates: SyncUpdates
    chunk: StoredChunk
    number: int
    codec: str
    size: int
    since: float
    entries: dict[int, PushEntry]
    frames: dict[int, Frame]


class Fusion:
    """The held rounds of one server."""

    def __init__(self, keys: KeyTable, num_workers: int) -> None:
        self._keys, self._num_workers = keys, num_workers
        self._held: dict[Key, _HeldRound] = {}
        self._complete: list[_HeldRound] = []
        self._valid_meta: Mapping[str, object] | None = None

    @property
    def held_since(self) -> float:
        """When the oldest held push arrived; infinity if there is none."""
        return next(iter(self._held.values())).since if self._held else math.inf

    def hold(self, rank: int, entry: PushEntry, frame: Frame, now: float, may_begin: bool) -> bool:
        """Hold a push, or return False. Then call `release` for its key, and take it the usual way."""
        held = self._held.get(entry.key) or (self._new_round(entry, now) if may_begin else None)
        if held is None or rank in held.entries or rank >= self._num_workers or frame_bytes(frame) != held.size:
            return False
        is_plain = entry == PushEntry(entry.key, 0, held.number, held.codec, entry.meta, terms=entry.terms)
        if not is_plain or (held.codec == _TWO_BIT and not self._has_valid_meta(entry)):
            return False
        self._held[entry.key] = held
        held.entries[rank], held.frames[rank] = entry, frame
        if len(held.entries) == self._num_workers:
            self._complete.append(held)
        return True

    def _new_round(self, entry: PushEntry, now: float) -> _HeldRound | None:
        """Return the next round of a small, dense, synchronous key of float32, if it has no push yet."""
        updates = self._keys.updates.get(entry.key)
        if type(updates) is not SyncUpdates or entry.codec not in (_RAW, _TWO_BIT):
            return None
        stored = updates.stored
        chunk = stored.chunks.get(0)
        if chunk is None or chunk.open or chunk.increments or stored.row_sparse or stored.dtype != _FLOAT32:
            return None
        if not 0 < chunk.size == stored.elements < LEAST_CHUNK:
            return None
        size = packed_size(chunk.size) if entry.codec == _TWO_BIT else 4 * chunk.size
        return _HeldRound(updates, chunk, chunk.done[JOINT] + 1, entry.codec, size, now, {}, {})

    def _has_valid_meta(self, entry: PushEntry) -> bool:
        if entry.meta != self._valid_meta:
            try:
                codec_named(_TWO_BIT).check(Payload(b"", entry.meta), Context(entry.key, 0))
            except PayloadError:
                return False
            self._valid_meta = entry.meta
        return True

    def apply_complete(self) -> list[StoredChunk]:
        """Apply the rounds that have every worker's push, and return their chunks."""
        if not self._complete:
            return []
        complete, self._complete = [held for held in self._complete if held.entries], []
        alike = defaultdict(list)
        for held in complete:
            del self._held[held.chunk.key]
            pushes = frozenset((rank, entry.meta.get("threshold"), entry.terms) for rank, entry in held.entries.items())
            alike[held.codec, pushes].append(held)
        for rounds in alike.values():
            _apply_together(rounds)
        return [held.chunk for held in complete]

    def release(self, key: Key) -> None:
        """Add the held pushes of a key to its round."""
        if (held := self._held.pop(key, None)) is not None:
            entries, held.entries = held.entries, {}
            for rank, entry in entries.items():
                held.updates.push(held.chunk, rank, entry, held.frames[rank])

    def release_all(self) -> None:
        for key in list(self._held):
            self.release(key)


def _apply_together(rounds: Sequence[_HeldRound]) -> None:
    """The rounds have the same codec, and each rank's pushes have the same threshold and terms."""
    first, complete = rounds[0], Aggregate(_FLOAT32)
    codec = codec_named(first.codec)
    lengths = [4 * held.size if first.codec == _TWO_BIT else held.chunk.size for held in rounds]  # with the padding
    for rank, entry in sorted(first.entries.items()):
        payload = Payload(b"".join([held.frames[rank] for held in rounds]), entry.meta)
        complete.add(Encoded(codec, payload, Context(entry.key, sum(lengths), rank=rank)))
        if entry.terms is not None:
            complete.terms[rank] = entry.terms
    grid, total, start = complete.grid(), complete.finish(writable=False), 0
    for held, length in zip(rounds, lengths, strict=True):
        chunk, stored = held.chunk, held.updates.stored
        if is_counted(held.number):
            for frame in held.frames.values():
                stored.count_push(codec, Payload(frame), Context(chunk.key, chunk.size, round=held.number))
        else:
            stored.raw_bytes += 4 * chunk.size * len(held.frames)
            stored.received_bytes += held.size * len(held.frames)
        held.updates.apply_sum(chunk, complete, total[start : start + chunk.size].copy(), grid)
        start += length
