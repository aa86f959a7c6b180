"""The exact forms in which a server can send one chunk's gradient of one round, and the choice among them. Pure.

A form knows its size before it is encoded, so a server encodes only those that some worker will choose.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate
from typing import TypeAlias

from msgspec import structs

from kvstore.compression.codec import Array, Context, Payload
from kvstore.compression.levels import Grid, encode_levels, packed_bytes
from kvstore.compression.registry import codec_named
from kvstore.compression.side_effects import may_decode_on_workers
from kvstore.compression.sums import count_non_zeros, encode_sparse, max_sparse_bytes, push_header
from kvstore.network.messages.data import ForwardedEntry, LosslessEntry, LosslessTerms
from kvstore.shared_types import Frame, Limits

Pushed: TypeAlias = Mapping[int, tuple[str, Payload]]
"""The pushes of a round by rank, each with the `wire_name` of its codec."""


class Form(ABC):
    """One exact encoding of a gradient.

    Attributes:
        nbytes: the memory that `frame` takes, at most.
        frame: the encoded bytes; None until `encode` has made them.

    In `cost` and `answer`, `own` is the rank whose push of this round the worker still holds, if any.
    """

    nbytes: int
    frame: bytes | None = None

    def cost(self, terms: LosslessTerms, own: int | None) -> float:
        """Return the size of the answer plus the worker's price for its work, both in bytes."""
        return self.nbytes + terms.price_of_answer + terms.price_of_decode

    @abstractmethod
    def encode(self) -> None:
        """Make `frame`, unless the form turns out to be impossible."""

    @abstractmethod
    def release(self) -> None:
        """Drop the references to the round's arrays. `encode` cannot be called afterwards."""

    @abstractmethod
    def answer(self, own: int | None) -> tuple[LosslessEntry, Frame]:
        """Return the entry and the frame that answer a pull in this form. Call `encode` first."""


class Levels(Form):
    """A sum of 2-bit pushes as a `table` of its few levels, and a code for each element (`compression/levels.py`).

    `total` is the sum before it is rescaled, and the table is rescaled as the gradient is.
    """

    def __init__(self, total: Array, grid: Grid, table: Array) -> None:
        self._total = total
        self._grid = grid
        self._table = table
        self.nbytes = table.nbytes + packed_bytes(total.size, table.size)

    def encode(self) -> None:
        if (codes := encode_levels(self._total, self._grid)) is not None:
            self.frame = b"".join([self._table.data, codes.data])

    def release(self) -> None:
        self._total = None

    def answer(self, own: int | None) -> tuple[LosslessEntry, Frame]:
        assert self.frame is not None
        return LosslessEntry("levels", self._table.size), self.frame


class SparseSum(Form):
    """The non-zero elements of a sum. The worker divides them by `divisor`, or multiplies them by `factor`."""

    def __init__(self, total: Array, divisor: int, factor: float) -> None:
        self._total = total
        self._entry = LosslessEntry("sparse", count_non_zeros(total), divisor, factor)
        self.nbytes = max_sparse_bytes(self._entry.count, total)

    def encode(self) -> None:
        self.frame = encode_sparse(self._total)

    def release(self) -> None:
        self._total = None

    def answer(self, own: int | None) -> tuple[LosslessEntry, Frame]:
        assert self.frame is not None
        return self._entry, self.frame


class ForwardedPushes(Form):
    """The payloads of a round, from which a worker computes the sum itself. It is sent all but its own.

    The frame lists the pushes in rank order, and then again without the last two. So the pushes of all other ranks are
    one slice of it, whichever rank asks, and no answer needs a copy.

    Args:
        entry: describes the pushes. If they encode a whole key, only the answer for its chunk 0 carries them.
        context: that of their decoder, but for the rank.
        chunk: the index and the size of the chunk whose pulls this answers.
    """

    def __init__(self, pushed: Pushed, entry: LosslessEntry, context: Context, chunk: tuple[int, int]) -> None:
        self._pushed = pushed
        self._entry = entry
        self._context = context
        self._is_carrier = chunk[0] == context.chunk
        self._share = chunk[1] / context.n  # so that all chunks of a key that is pushed whole choose one form
        self._records = [(push_header(rank, *pushed[rank]), pushed[rank][1]) for rank in sorted(pushed)]

        sizes = [len(header) + payload.nbytes for header, payload in self._records]
        self._size = sum(sizes)
        self._spans = {
            rank: (stop - size, stop) for rank, size, stop in zip(sorted(pushed), sizes, accumulate(sizes), strict=True)
        }
        self.nbytes = self._size + sum(sizes[:-2]) if self._is_carrier else 0

    def _slice_for(self, own: int | None) -> slice:
        if own not in self._spans:
            return slice(0, self._size)
        start, stop = self._spans[own]
        return slice(0, start) if stop == self._size else slice(stop, self._size + start)

    def cost(self, terms: LosslessTerms, own: int | None) -> float:
        sent = self._slice_for(own)
        size: int = sent.stop - sent.start
        if not terms.takes_pushes or size > Limits.frame:
            return math.inf
        return size * self._share + terms.price_of_answer + len(self._spans) * terms.price_of_decode

    def encode(self) -> None:
        for rank, (name, payload) in self._pushed.items():
            if not may_decode_on_workers(codec_named(name), payload, structs.replace(self._context, rank=rank)):
                return

        records = self._records + self._records[:-2] if self._is_carrier else []
        self.frame = b"".join([part for header, payload in records for part in (header, payload.data)])

    def release(self) -> None:
        self._pushed = {}
        self._records = []

    def answer(self, own: int | None) -> tuple[LosslessEntry, Frame]:
        assert self.frame is not None
        assert self._entry.forwarded is not None
        forwarded: ForwardedEntry = structs.replace(self._entry.forwarded, lacks_own=own in self._spans)
        return structs.replace(self._entry, forwarded=forwarded), memoryview(self.frame)[self._slice_for(own)]


def cheapest(forms: Iterable[Form], terms: LosslessTerms, own: int | None, plain_bytes: int) -> Form | None:
    """Return the form that costs a worker least, or None if none costs less than the uncompressed values."""
    best: Form | None = None
    least: float = plain_bytes
    for form in forms:
        if (cost := form.cost(terms, own)) < least:
            best = form
            least = cost
    return best


def encoded(forms: Sequence[Form]) -> list[Form]:
    """Return the forms that have a frame."""
    return [form for form in forms if form.frame is not None]
