"""The exact encodings, or *forms*, in which a server can send a chunk's gradient of one round to a lossless pull.

`cheapest` chooses among them. A form knows its size before it is encoded, so a server encodes only the forms that some
worker will get.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate

from msgspec import structs

from kvstore.compression.codec import Array, Context, Payload
from kvstore.compression.levels import LevelGrid, encode_levels, packed_bytes
from kvstore.compression.sums import count_non_zeros, encode_sparse, max_sparse_bytes, push_header
from kvstore.network.messages.data import ForwardedEntry, LosslessEntry, LosslessTerms
from kvstore.shared_types import Frame, Limits

type Pushed = Mapping[int, tuple[str, Payload]]
"""The pushes of a round by rank, each with the `wire_name` of its codec."""


class ExactForm(ABC):
    """One exact encoding of a round's gradient for one chunk, which is computed on demand.

    In `cost` and `answer`, `own` is the rank of the pulling worker if it still holds its own push of this round, and
    otherwise None.

    Attributes:
        nbytes: An upper bound on the size of `frame`.
        frame: The encoded bytes, or None until `encode` has produced them.
    """

    nbytes: int
    frame: bytes | None = None

    def cost(self, terms: LosslessTerms, own: int | None) -> float:
        """Return the cost of this encoding in bytes: the answer's size plus the worker's prices for handling it.

        `terms` has the worker's prices of one answer and of one decoding, in bytes. This default ignores `own`.
        """
        return self.nbytes + terms.price_of_answer + terms.price_of_decode

    @abstractmethod
    def encode(self) -> None:
        """Compute `frame`. It stays None if the gradient turns out to have no encoding in this form."""

    @abstractmethod
    def release(self) -> None:
        """Drop the references to the round's arrays. `encode` cannot be called afterwards."""

    @abstractmethod
    def answer(self, own: int | None) -> tuple[LosslessEntry, Frame]:
        """Return the entry and the frame that answer a pull in this form. Call `encode` first."""


class LevelsForm(ExactForm):
    """A sum of 2-bit pushes, encoded as a table of its few distinct levels and one code per element.

    `compression/levels.py` has the encoding. `total` is the sum before rescaling, and `table` is rescaled like the
    gradient.
    """

    def __init__(self, total: Array, grid: LevelGrid, table: Array) -> None:
        """Keep references to the arrays and compute `nbytes`, without encoding anything yet."""
        self._total = total
        self._grid = grid
        self._table = table
        self.nbytes = table.nbytes + packed_bytes(total.size, table.size)

    def encode(self) -> None:
        """Set `frame` to the table followed by the packed codes, unless the sum cannot be encoded on the grid."""
        if (codes := encode_levels(self._total, self._grid)) is not None:
            self.frame = b"".join([self._table.data, codes.data])

    def release(self) -> None:
        """Drop the reference to the sum. The table and any encoded frame are kept."""
        self._total = None

    def answer(self, own: int | None) -> tuple[LosslessEntry, Frame]:
        """Return a "levels" entry with the table's size, and the encoded frame. `own` is ignored."""
        assert self.frame is not None
        return LosslessEntry("levels", self._table.size), self.frame


class SparseSum(ExactForm):
    """A sum encoded by its non-zero elements. The worker divides them by `divisor`, or multiplies them by `factor`."""

    def __init__(self, total: Array, divisor: int, factor: float) -> None:
        """Count the non-zero elements of `total` to bound `nbytes`, without encoding anything yet."""
        self._total = total
        self._entry = LosslessEntry("sparse", count_non_zeros(total), divisor, factor)
        self.nbytes = max_sparse_bytes(self._entry.count, total)

    def encode(self) -> None:
        """Set `frame` to the sparse encoding of the sum's non-zero elements."""
        self.frame = encode_sparse(self._total)

    def release(self) -> None:
        """Drop the reference to the sum. Any encoded frame is kept."""
        self._total = None

    def answer(self, own: int | None) -> tuple[LosslessEntry, Frame]:
        """Return the "sparse" entry and the encoded frame. `own` is ignored."""
        assert self.frame is not None
        return self._entry, self.frame


class ForwardedPushes(ExactForm):
    """A round's gradient sent as the pushed payloads, which the worker sums itself. Its own push is omitted.

    The frame lists the pushes in rank order, and then again without the last two. So the pushes of all other ranks are
    one slice of it, whichever rank asks, and no answer needs a copy.

    Args:
        pushed: The round's payloads.
        entry: The description of the pushes. If they encode a whole key, only the answer for chunk 0 carries them.
        context: The context of the pushes, which names the chunk that they encode and its size.
        chunk: The index and the size of the chunk whose pulls this form answers.
    """

    def __init__(self, pushed: Pushed, entry: LosslessEntry, context: Context, chunk: tuple[int, int]) -> None:
        """Build each push's header and compute the frame's layout and size, without copying any payload."""
        self._entry = entry

        # The *carrier* is the chunk whose answer has the pushes. The other chunks of a whole key get an empty frame.
        self._is_carrier = chunk[0] == context.chunk

        # The cost is prorated by size, so that all chunks of a key that is pushed whole choose the same form.
        self._share = chunk[1] / context.n
        self._records = [(push_header(rank, *pushed[rank]), pushed[rank][1]) for rank in sorted(pushed)]

        # `_spans` has each rank's range of bytes in the frame. All pushes but the last two are then repeated.
        sizes = [len(header) + payload.nbytes for header, payload in self._records]
        self._size = sum(sizes)
        self._spans = {
            rank: (stop - size, stop) for rank, size, stop in zip(sorted(pushed), sizes, accumulate(sizes), strict=True)
        }
        self.nbytes = self._size + sum(sizes[:-2]) if self._is_carrier else 0

    def _slice_for(self, own: int | None) -> slice:
        """Return the slice of the frame that has every push except that of rank `own`, or all if `own` has none."""
        if own not in self._spans:
            return slice(0, self._size)

        # For the last rank, take the pushes before its own. For any other rank, start after its own push and continue
        # into the repeated pushes.
        start, stop = self._spans[own]
        return slice(0, start) if stop == self._size else slice(stop, self._size + start)

    def cost(self, terms: LosslessTerms, own: int | None) -> float:
        """Return this chunk's share of the bytes to send, plus the prices of one answer and of decoding every push.

        The cost is infinite if the worker does not accept pushes, or if they exceed the size limit of a frame.
        """
        sent_slice = self._slice_for(own)
        size: int = sent_slice.stop - sent_slice.start
        if not terms.takes_pushes or size > Limits.frame:
            return math.inf
        return size * self._share + terms.price_of_answer + len(self._spans) * terms.price_of_decode

    def encode(self) -> None:
        """Concatenate the pushes with their headers into `frame`. It is empty if another chunk's answer has them."""
        records = self._records + self._records[:-2] if self._is_carrier else []
        self.frame = b"".join([part for header, payload in records for part in (header, payload.data)])

    def release(self) -> None:
        """Drop the references to the pushed payloads. Any encoded frame is kept."""
        self._records = []

    def answer(self, own: int | None) -> tuple[LosslessEntry, Frame]:
        """Return the entry, which says whether the push of rank `own` is omitted, and a view of the other pushes."""
        assert self.frame is not None
        assert self._entry.forwarded is not None
        forwarded: ForwardedEntry = structs.replace(self._entry.forwarded, lacks_own=own in self._spans)
        return structs.replace(self._entry, forwarded=forwarded), memoryview(self.frame)[self._slice_for(own)]


def cheapest(forms: Iterable[ExactForm], terms: LosslessTerms, own: int | None, plain_bytes: int) -> ExactForm | None:
    """Return the encoding with the lowest cost for a worker, or None if none beats the `plain_bytes` of raw values.

    `terms` has the worker's prices, and `own` is its rank if it still holds its own push. Nothing is encoded here.
    """
    best: ExactForm | None = None
    lowest_cost: float = plain_bytes
    for form in forms:
        if (cost := form.cost(terms, own)) < lowest_cost:
            best = form
            lowest_cost = cost
    return best


def encoded(forms: Sequence[ExactForm]) -> list[ExactForm]:
    """Return the forms that have been encoded successfully, and so have a frame."""
    return [form for form in forms if form.frame is not None]
