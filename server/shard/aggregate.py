"""The sum of one chunk's pushes of one round, taken in rank order whatever the order of arrival.

Pushes are read when they arrive. Uncompressed ones are added as soon as all lower ranks are in. Encoded ones are added
`TOGETHER` at a time, so that the sum stays in the cache. Those of linear codecs stay encoded until the round is
complete; then they are summed before they are decoded.
Pushes that encode a whole key are summed once for all of its chunks. A codec that *accumulates* pushes only an
*increment* to what it has sent so far, so the server keeps a running sum of all increments across rounds.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from functools import cached_property
from typing import Any, TypeAlias

import msgspec
import numpy as np
import numpy.typing as npt

from kvstore.compression.codec import Codec, Context, Opened, Payload
from kvstore.compression.codecs.none import NoneCodec
from kvstore.compression.codecs.twobit import Quanta
from kvstore.compression.levels import Grid, grid_of
from kvstore.compression.registry import wire_name
from kvstore.compression.sums import add_decoded
from kvstore.errors import KVStoreError
from kvstore.runtime.spare_memory import Reservation, SpareMemory
from kvstore.server.shard.exact_forms import Pushed
from kvstore.server.shard.lossless import Recipe
from kvstore.server.shard.quorum import Attendance
from kvstore.values.dtypes import accumulator
from kvstore.values.update_terms import UpdateTerms
from kvstore.values.work import Work

Array: TypeAlias = npt.NDArray[Any]
NewArray: TypeAlias = Callable[[int, np.dtype[Any]], Array]
"""Makes a flat array like `np.empty`, perhaps in shared memory, so that a sum reaches workers without a copy."""

TOGETHER = 4
"""More would delay a round whose last push is late."""
KEPT_WHERE_IT_ARRIVED = 65536
"""Payloads of fewer bytes are copied, since they share a receive buffer of ZeroMQ and would keep all of it alive."""


def widest_integer(dtype: np.dtype[Any]) -> np.dtype[Any]:
    """Return the 64-bit type that holds all values of an integer or boolean type."""
    return np.dtype(np.uint64 if dtype.kind == "u" else np.int64)


class Encoded(msgspec.Struct, frozen=True, eq=False, gc=False):
    """A push of one chunk. `opened` is what the codec has read from the payload and checked."""

    codec: Codec
    payload: Payload
    context: Context
    opened: Opened = None


class KeptPushes:
    """The payloads of one round, kept after they were summed so that lossless pulls can forward them.

    They are given up as soon as they cannot be forwarded, or even the shortest answer would exceed `max_bytes`.
    """

    def __init__(self, max_bytes: int, memory: SpareMemory) -> None:
        self.pushed: dict[int, tuple[str, Payload]] | None = {}
        self.max_bytes = max_bytes
        self.memory = memory
        self._reservations: list[Reservation] = []
        self._kinds: set[bool] = set()
        self._bytes = 0
        self._largest = 0

    def add(self, push: Encoded) -> None:
        if self.pushed is None:
            return
        codec = push.codec
        size = push.payload.nbytes
        self._bytes += size
        self._largest = max(self._largest, size)
        self._kinds.add(codec.accumulates)  # increments and gradients are summed separately

        is_forwardable = codec.decodes_on_workers and type(codec) is not NoneCodec and len(self._kinds) == 1
        is_short = self._bytes - self._largest < self.max_bytes
        if is_forwardable and is_short and (reservation := self.memory.reserve(size)) is not None:
            self.pushed[push.context.rank] = wire_name(codec.params), push.payload
            self._reservations.append(reservation)
        else:
            self.pushed = None
            self._reservations.clear()


class Aggregate(Attendance):
    """Pushes of one round. `add` checks a payload whole, so `finish` cannot fail for what it was given.

    Attributes:
        whole_key: pushes of this round that each encode the whole key, of which this chunk is a part.
        increments: the sum of all increments before; `finish` and `accumulate` add those of this round. None after a
            round without any: the codec was changed.
        norms: by rank, that of its pseudo-gradient in this chunk, before compression.
        work: by rank, the steps that its pseudo-gradient holds.
        terms: by rank, those of its push.
        pull_bits: the most that a push has asked for, or 0.
        total: what the round came to, once it is complete: a sum, or why it is aborted.
        kept: its payloads, if workers want lossless pulls.
        recipe: for those pulls, once the round is complete.
    """

    def __init__(self, dtype: np.dtype[Any], new_array: NewArray = np.empty) -> None:
        super().__init__()
        self.whole_key: Aggregate | None = None
        self.increments: Array | None = None
        self.total: Array | KVStoreError | None = None
        self.kept: KeptPushes | None = None
        self.recipe: Recipe | None = None
        self.norms: dict[int, float] = {}
        self.work: dict[int, Work] = {}
        self.terms: dict[int, UpdateTerms] = {}
        self.pull_bits = 0
        self._span = slice(0, 0)
        self._dtype = accumulator(dtype)
        self._new_array = new_array
        self._held: dict[int, Encoded] = {}
        """Pushes by rank that are not in the sum yet."""
        self._has_increments = False
        self._empty: set[int] = set()
        self._elements = 0
        """The size of the chunk, if a push is empty."""
        self._sum: Array | None = None
        self._owned = False
        """The sum is memory of our own, which may be written."""
        self._next = 0
        """The first rank whose push is not in the sum."""
        self._sent_indices: dict[int, Array] = {}
        """Those of each push that counts for only some elements."""

    def add(self, push: Encoded) -> None:
        """Take the push of one rank.

        Raises:
            PayloadError: the bytes break the codec's format; nothing changed.
        """
        codec = push.codec
        payload = push.payload
        context = push.context
        opened = codec.open(payload, context)
        self._held[context.rank] = Encoded(codec, payload, context, opened)
        if (indices := codec.sent_indices(opened)) is not None:
            self._sent_indices[context.rank] = indices
        self.ranks.add(push.context.rank)
        self._has_increments |= codec.accumulates
        if self.kept is not None:
            self.kept.add(push)
        if len(self._held) < TOGETHER and not isinstance(codec, NoneCodec):
            return
        ready: list[Encoded] = []
        for rank in (rank for rank in itertools.count(self._next) if rank not in self._empty):
            if (held := self._held.get(rank)) is None or held.codec.linear or held.codec.accumulates:
                break
            if self.screen is not None and not self.screen.is_safe(rank):
                break
            ready.append(held)
        if len(ready) >= TOGETHER or isinstance(codec, NoneCodec):
            for held in ready:
                self._fold([self._held.pop(held.context.rank)])
            self._next = rank

    def widen(self) -> None:
        """Sum integers in 64 bits: their mean fits the key's dtype even if their sum does not. Call it before `add`."""
        self._dtype = widest_integer(self._dtype)

    def add_empty(self, rank: int, elements: int) -> None:
        """Count in a worker whose gradient, of so many `elements`, is part of another worker's push."""
        self._elements = elements
        self.ranks.add(rank)
        self._empty.add(rank)
        self.missing_gradients += 1

    def leave_out(self, ranks: frozenset[int]) -> None:
        """Do without the pushes of these ranks, which must not be in the sum yet."""
        self.ranks -= ranks
        self.absent |= ranks
        for rank in ranks:
            self._held.pop(rank, None)
            self.norms.pop(rank, None)
            self.work.pop(rank, None)
            self._sent_indices.pop(rank, None)
        if self.whole_key is not None:
            self.whole_key.leave_out(ranks)

    def join(self, whole_key: Aggregate, span: slice, rank: int) -> None:
        """The push of `rank` is among those of the whole key, of which this chunk is the part `span`."""
        self.whole_key = whole_key
        self._span = span
        self.ranks.add(rank)

    def grid(self) -> Grid | None:
        """Before `finish`, return the levels of the sum, if all pushes are 2-bit ones and it has few."""
        if self._sum is not None or not self._held or self.whole_key is not None:
            return None
        thresholds = [push.opened.threshold for push in self._held.values() if isinstance(push.opened, Quanta)]
        return grid_of(thresholds) if len(thresholds) == len(self._held) else None

    def forwardable(self) -> Pushed | None:
        """Return the payloads that make up the whole sum, or None if they were not kept.

        If they encode a whole key, the sum is a part of theirs.
        """
        kept = (self.whole_key or self).kept
        ranks = self.ranks - self._empty
        if kept is None or kept.pushed is None or not ranks or not ranks <= kept.pushed.keys():
            return None
        return {rank: kept.pushed[rank] for rank in ranks}

    def finish(self, writable: bool = True) -> Array:
        """Return the sum as a flat array of the accumulator's dtype; the aggregate is used up.

        With `writable=False` the sum may be a push as it arrived, or `increments`, without a copy.
        """
        if not (self._has_increments and self.accumulate()):
            self.increments = None
        if self._held:  # `accumulate` has taken the increments out
            self._fold([self._held[rank] for rank in sorted(self._held)])
        for part in (self.increments, self.whole_key.shared_sum[self._span] if self.whole_key else None):
            if part is not None:
                self._sum, self._owned = (part, False) if self._sum is None else (np.add(self._sum, part), True)
        if self._sum is None:  # all pushes are empty: the workers that were to push the machines' sums were lost
            self._sum = np.zeros(self._elements, self._dtype)
            self._owned = True
        if writable:
            self._make_writable()
        return self._sum

    def senders(self) -> int | Array:
        """After `finish`, return how many workers sent each element, at least 1; one number if all sent everything."""
        if not self._sent_indices:
            return max(self.gradients, 1)
        assert self._sum is not None
        counts = np.bincount(np.concatenate([*self._sent_indices.values()]), minlength=self._sum.size)
        counts += self.gradients - len(self._sent_indices)
        return np.maximum(counts, 1, out=counts)

    @cached_property
    def shared_sum(self) -> Array:
        """The sum for all chunks of a key, which must not be written."""
        return self.finish(writable=False)

    def accumulate(self) -> bool:
        """Add this round's increments; return whether it had any. Workers count them as sent even if it is aborted."""
        ranks = [rank for rank in sorted(self._held) if self._held[rank].codec.accumulates]
        if not ranks:
            return False
        added = Aggregate(self._dtype)
        added._fold([self._held.pop(rank) for rank in ranks])
        assert added._sum is not None
        self.increments = added._sum if self.increments is None else np.add(self.increments, added._sum)
        return True

    def _fold(self, pushes: list[Encoded]) -> None:
        for codec, group in itertools.groupby(pushes, key=lambda push: push.codec):
            if type(codec) is NoneCodec:
                for push in group:
                    self._fold_raw(push.opened)
            else:
                self._fold_encoded(list(group))

    def _fold_raw(self, values: Array) -> None:
        """The first push stays where it arrived, the second is added to it into a new array, later ones in place."""
        if self._sum is None:
            self._sum = values
            if values.dtype != self._dtype or not values.flags.aligned or values.nbytes < KEPT_WHERE_IT_ARRIVED:
                self._make_writable()
        elif self._owned:
            self._sum += values
        else:
            out = self._new_array(values.size, self._dtype)
            self._sum = np.add(self._sum, values, out=out)
            self._owned = True

    def _fold_encoded(self, pushes: list[Encoded]) -> None:
        codec = pushes[0].codec
        opened = [push.opened for push in pushes]
        is_first = self._sum is None
        if is_first:
            self._sum = self._new_array(pushes[0].context.n, self._dtype)
            self._owned = True
        self._make_writable()
        add_decoded(codec, opened, self._sum, is_first)

    def _make_writable(self) -> None:
        if not self._owned and self._sum is not None:
            self._sum = self._sum.astype(self._dtype)
            self._owned = True
