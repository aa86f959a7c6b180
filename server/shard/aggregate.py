"""Sums the pushes of one round of one chunk. The sum is taken in rank order, whatever the order of arrival.

A push is parsed and validated when it arrives. When it is added to the sum depends on its codec:

- An uncompressed push is added as soon as all lower ranks have arrived.
- Encoded pushes are added `DECODE_BATCH_SIZE` at a time, so that the sum stays in the CPU's cache.
- Pushes of a linear codec stay encoded until the round is complete. They are then summed before they are decoded.
- Pushes that encode a whole key are summed once for all chunks of that key.
- A codec that *accumulates* pushes only an *increment* to the total that it has sent so far. So the server keeps a
  running sum of all increments across rounds.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from functools import cached_property
from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt

from kvstore.compression.codec import Codec, Context, Opened, Payload
from kvstore.compression.codecs.none import NoneCodec
from kvstore.compression.codecs.twobit import Quanta
from kvstore.compression.levels import LevelGrid, grid_of
from kvstore.compression.registry import wire_name
from kvstore.compression.sums import add_decoded
from kvstore.errors import KVStoreError
from kvstore.runtime.spare_memory import Reservation, SpareMemory
from kvstore.server.shard.exact_forms import Pushed
from kvstore.server.shard.lossless import ReplayRecipe
from kvstore.server.shard.quorum import Attendance
from kvstore.values.dtypes import accumulator
from kvstore.values.update_terms import UpdateTerms
from kvstore.values.work import Work

type Array = npt.NDArray[Any]
type NewArray = Callable[[int, np.dtype[Any]], Array]
"""A function that allocates a flat array like `np.empty`.

It may use shared memory, so that a sum reaches the workers without a copy.
"""

DECODE_BATCH_SIZE = 4
"""How many encoded pushes are collected before they are decoded and added to the sum.

A larger batch would delay a round whose last push is late.
"""
MIN_ZERO_COPY_BYTES = 65536
"""The minimum size, in bytes, of an uncompressed payload that is kept without a copy.

Smaller payloads share a receive buffer of ZeroMQ, and would keep the whole buffer alive.
"""


def widest_integer(dtype: np.dtype[Any]) -> np.dtype[Any]:
    """Return the 64-bit type that holds all values of an integer or boolean type: uint64 if unsigned, else int64."""
    return np.dtype(np.uint64 if dtype.kind == "u" else np.int64)


class EncodedPush(msgspec.Struct, frozen=True, eq=False, gc=False):
    """One rank's encoded push of one chunk. `opened` is the payload as the codec has parsed and validated it."""

    codec: Codec
    payload: Payload
    context: Context
    opened: Opened = None


class KeptPushes:
    """The payloads of one round, kept after they were summed so that lossless pulls can forward them.

    All payloads are dropped as soon as one cannot be forwarded, `memory` is exhausted, or even the shortest answer
    would reach `max_bytes`.

    Attributes:
        pushed: By rank, the codec's wire name and the payload. None once the payloads have been dropped.
    """

    def __init__(self, max_bytes: int, memory: SpareMemory) -> None:
        """Start with no payloads. Each one that is kept later reserves its size from `memory`."""
        self.pushed: dict[int, tuple[str, Payload]] | None = {}
        self.max_bytes = max_bytes
        self.memory = memory
        self._reservations: list[Reservation] = []

        # `_kinds` has the values of `accumulates` that the round's codecs have shown. The sizes are in bytes.
        self._kinds: set[bool] = set()
        self._bytes = 0
        self._largest = 0

    def add(self, push: EncodedPush) -> None:
        """Keep the payload of `push` and reserve its size from `memory`, or drop all payloads of the round.

        They are dropped if the push is uncompressed, workers cannot decode it, accumulating and other codecs are mixed,
        all payloads but the largest reach `max_bytes`, or the reservation fails. Once they are dropped, this does
        nothing.
        """
        if self.pushed is None:
            return

        codec = push.codec
        size = push.payload.nbytes
        self._bytes += size
        self._largest = max(self._largest, size)
        self._kinds.add(codec.accumulates)  # Increments and gradients are summed separately, so a mix is not forwarded.

        # A worker is not sent its own push, so the shortest answer omits the largest payload.
        is_forwardable = codec.decodes_on_workers and type(codec) is not NoneCodec and len(self._kinds) == 1
        is_short = self._bytes - self._largest < self.max_bytes
        if is_forwardable and is_short and (reservation := self.memory.reserve(size)) is not None:
            self.pushed[push.context.rank] = wire_name(codec.params), push.payload
            self._reservations.append(reservation)
        else:
            self.pushed = None
            self._reservations.clear()


class Aggregate(Attendance):
    """The pushes that one chunk has received for one round, and their sum in rank order.

    `add` validates each payload completely, so `finish` cannot fail because of a bad payload.

    Attributes:
        whole_key: The aggregate of this round's pushes that encode the whole key. All chunks of the key share it.
        increments: The sum of the increments of all earlier rounds. `finish` and `accumulate` add this round's. It is
            None after a round without increments, which means that the codec was changed.
        norms: By rank, the norm of the pseudo-gradient in this chunk, before compression.
        work: By rank, the local steps that the pseudo-gradient contains.
        codec_error: The largest `Codec.relative_error` of the pseudo-gradients.
        terms: By rank, the `UpdateTerms` that came with the push.
        pull_bits: The largest `pull_bits` that a push has requested, or 0.
        total: The result of the complete round: its sum, or the error that aborts it.
        kept: The round's payloads, if workers want lossless pulls.
        recipe: The data from which lossless pulls are answered, once the round is complete.
    """

    def __init__(self, dtype: np.dtype[Any], new_array: NewArray = np.empty) -> None:
        """Start a round without pushes for a key of `dtype`. The sum is allocated later, by `new_array`."""
        super().__init__()
        self.whole_key: Aggregate | None = None
        self.increments: Array | None = None
        self.total: Array | KVStoreError | None = None
        self.kept: KeptPushes | None = None
        self.recipe: ReplayRecipe | None = None
        self.norms: dict[int, float] = {}
        self.work: dict[int, Work] = {}
        self.codec_error = 0.0
        self.terms: dict[int, UpdateTerms] = {}
        self.pull_bits = 0

        # `_span` is this chunk's slice of `whole_key`.
        self._span = slice(0, 0)
        self._dtype = accumulator(dtype)
        self._new_array = new_array
        self._held: dict[int, EncodedPush] = {}
        """By rank, the pushes that have not been added to the sum yet."""

        # `_empty` has the ranks whose gradient is included in another worker's push.
        self._has_increments = False
        self._empty: set[int] = set()
        self._elements = 0
        """The number of elements in the chunk. Only `add_empty` sets it."""
        self._sum: Array | None = None
        self._owned = False
        """Whether `_sum` is this object's own memory, which may be written in place."""
        self._next = 0
        """The first rank whose push is not in the sum."""
        self._sent_indices: dict[int, Array] = {}
        """By rank, the indices of the elements that a push counts for, if it does not count for all."""

    def add(self, push: EncodedPush) -> None:
        """Validate and record one rank's push. Add the pending pushes to the sum if they are next in rank order.

        Uncompressed pushes are added as early as possible, and encoded ones in batches of at least `DECODE_BATCH_SIZE`.
        Those of linear or accumulating codecs, and possible outliers, stay pending. The push is also offered to `kept`.

        Raises:
            PayloadError: The payload violates the codec's format. The aggregate is unchanged.
        """
        codec = push.codec
        payload = push.payload
        context = push.context
        opened = codec.open(payload, context)

        self._held[context.rank] = EncodedPush(codec, payload, context, opened)
        if (indices := codec.sent_indices(opened)) is not None:
            self._sent_indices[context.rank] = indices
        self.ranks.add(push.context.rank)
        self._has_increments |= codec.accumulates
        if self.kept is not None:
            self.kept.add(push)

        # Encoded pushes are held until there is a batch of them. An uncompressed push is added as early as possible.
        if len(self._held) < DECODE_BATCH_SIZE and not isinstance(codec, NoneCodec):
            return

        # Collect the pushes that are next in rank order. Stop at one that is missing, that is summed only at the end of
        # the round, or that may still turn out to be an outlier.
        ready_pushes: list[EncodedPush] = []
        for rank in (rank for rank in itertools.count(self._next) if rank not in self._empty):
            if (held_push := self._held.get(rank)) is None or held_push.codec.linear or held_push.codec.accumulates:
                break
            if self.screen is not None and not self.screen.is_safe(rank):
                break
            ready_pushes.append(held_push)

        # Here `rank` is the rank at which the loop stopped, so it is the first whose push stays outside the sum.
        if len(ready_pushes) >= DECODE_BATCH_SIZE or isinstance(codec, NoneCodec):
            for held_push in ready_pushes:
                self._fold([self._held.pop(held_push.context.rank)])
            self._next = rank

    def widen(self) -> None:
        """Switch the sum of an integer key to 64 bits. Call this before `add`.

        The mean of the pushes fits the key's dtype even if their sum does not.
        """
        self._dtype = widest_integer(self._dtype)

    def add_empty(self, rank: int, elements: int) -> None:
        """Record an empty push by `rank`, whose gradient is included in another worker's push.

        The rank counts as present, but adds nothing to the sum, and `missing_gradients` rises by one. `elements` is the
        size of the chunk, which `finish` needs if all pushes are empty.
        """
        self._elements = elements
        self.ranks.add(rank)
        self._empty.add(rank)
        self.missing_gradients += 1

    def leave_out(self, ranks: frozenset[int]) -> None:
        """Discard the pushes of `ranks` and mark them as absent. The pushes must not be in the sum yet.

        Their norms and work are dropped too, and the same ranks are left out of `whole_key`.
        """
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
        """Record that `rank` has pushed the whole key into `whole_key`, of which this chunk is the slice `span`."""
        self.whole_key = whole_key
        self._span = span
        self.ranks.add(rank)

    def grid(self) -> LevelGrid | None:
        """Return the grid of the values that the sum can take, if all pushes are 2-bit and there are few such values.

        Return None otherwise. Call this before `finish`.
        """
        if self._sum is not None or not self._held or self.whole_key is not None:
            return None
        thresholds = [push.opened.threshold for push in self._held.values() if isinstance(push.opened, Quanta)]
        return grid_of(thresholds) if len(thresholds) == len(self._held) else None

    def forwardable(self) -> Pushed | None:
        """Return by rank the payloads that make up the whole sum, or None if not all of them were kept.

        If the payloads encode a whole key, this chunk's sum is a slice of their sum.
        """
        kept = (self.whole_key or self).kept
        ranks = self.ranks - self._empty
        if kept is None or kept.pushed is None or not ranks or not ranks <= kept.pushed.keys():
            return None
        return {rank: kept.pushed[rank] for rank in ranks}

    def finish(self, writable: bool = True) -> Array:
        """Add all remaining pushes, and return the sum as a flat array of the accumulator's dtype.

        The sum includes `increments` and this chunk's slice of `whole_key`. Call this only once. With `writable=False`,
        the result may share memory with a received push or with `increments`.
        """
        # `increments` is the running sum of a codec that sends only changes. A round without such pushes discards it.
        if not (self._has_increments and self.accumulate()):
            self.increments = None
        if self._held:  # `accumulate` has removed the increments from `_held`.
            self._fold([self._held[rank] for rank in sorted(self._held)])

        # If a part is the only summand, the sum borrows it without a copy, and is then not `_owned`.
        for summand in (self.increments, self.whole_key.shared_sum[self._span] if self.whole_key else None):
            if summand is not None:
                self._sum, self._owned = (summand, False) if self._sum is None else (np.add(self._sum, summand), True)

        # All pushes are empty if the workers that should have pushed their machines' sums were lost.
        if self._sum is None:
            self._sum = np.zeros(self._elements, self._dtype)
            self._owned = True

        if writable:
            self._make_writable()
        return self._sum

    def sender_counts(self) -> int | Array:
        """Return how many workers sent each element, but at least 1. Call this after `finish`.

        The result is a single number if every push counts for all elements, and otherwise an array.
        """
        if not self._sent_indices:
            return max(self.gradients, 1)

        assert self._sum is not None
        counts = np.bincount(np.concatenate([*self._sent_indices.values()]), minlength=self._sum.size)

        # The pushes without indices count for every element.
        counts += self.gradients - len(self._sent_indices)
        return np.maximum(counts, 1, out=counts)

    @cached_property
    def shared_sum(self) -> Array:
        """The sum of a whole key, computed on first use. All chunks of the key share it, and must not write to it."""
        return self.finish(writable=False)

    def accumulate(self) -> bool:
        """Move this round's pushes of accumulating codecs into `increments`, and return whether there were any.

        This is needed in an aborted round too, because the workers count their increments as sent.
        """
        ranks = [rank for rank in sorted(self._held) if self._held[rank].codec.accumulates]
        if not ranks:
            return False

        round_sum = Aggregate(self._dtype)
        round_sum._fold([self._held.pop(rank) for rank in ranks])
        assert round_sum._sum is not None

        # Add into a new array, because the sum of an earlier round may share the memory of `increments`.
        self.increments = round_sum._sum if self.increments is None else np.add(self.increments, round_sum._sum)
        return True

    def _fold(self, pushes: list[EncodedPush]) -> None:
        """Add `pushes` to the sum in the given order. Consecutive pushes of one codec are decoded together."""
        for codec, group in itertools.groupby(pushes, key=lambda push: push.codec):
            if type(codec) is NoneCodec:
                for push in group:
                    self._fold_raw(push.opened)
            else:
                self._fold_encoded(list(group))

    def _fold_raw(self, values: Array) -> None:
        """Add uncompressed `values` to the sum, with as few copies as possible.

        The first push stays in its receive buffer, unless it is small, unaligned or of another dtype. The second is
        added to it into a new array, and later pushes are added in place.
        """
        if self._sum is None:
            self._sum = values
            if values.dtype != self._dtype or not values.flags.aligned or values.nbytes < MIN_ZERO_COPY_BYTES:
                self._make_writable()
        elif self._owned:
            self._sum += values
        else:
            out = self._new_array(values.size, self._dtype)
            self._sum = np.add(self._sum, values, out=out)
            self._owned = True

    def _fold_encoded(self, pushes: list[EncodedPush]) -> None:
        """Decode pushes of one codec and add them to the sum, which is allocated if these are the first."""
        codec = pushes[0].codec
        opened = [push.opened for push in pushes]

        is_first = self._sum is None
        if is_first:
            self._sum = self._new_array(pushes[0].context.n, self._dtype)
            self._owned = True
        self._make_writable()
        add_decoded(codec, opened, self._sum, is_first)

    def _make_writable(self) -> None:
        """Replace the sum with a private copy in the accumulator's dtype, unless it is already private."""
        if not self._owned and self._sum is not None:
            self._sum = self._sum.astype(self._dtype)
            self._owned = True
