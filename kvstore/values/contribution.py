"""A worker's part in one round of local steps, which servers leave out if it is faulty (`server/shard/quorum`)."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np

from kvstore.compression.codec import CHUNK_ELEMENTS, chunk_length
from kvstore.compression.copies import LazyDifference
from kvstore.errors import NonFiniteError
from kvstore.values.dtypes import NDArray
from kvstore.values.magnitude import Magnitude
from kvstore.values.work import Work


@dataclass(eq=False)
class Contribution:
    """The keys of one `pushpull`, unless their value is `Exempt`.

    Each of their chunks carries `magnitude`, so all servers reach the same verdict.
    """

    magnitude: Magnitude
    error: NonFiniteError | None = None
    """If it is not finite: what all ranks raise, should the round be unable to do without it. No payload is sent."""
    left_out: bool = False
    """Set by the pull."""
    on_discard: Callable[[], None] | None = None
    """Set by the store."""

    def discard(self) -> None:
        """Let the store forget a contribution that was left out. Call it in the pushing thread, after the pull."""
        if self.on_discard is not None:
            self.on_discard()
        self.on_discard = None


class Exempt(np.ndarray):
    """A view of a pushed array that counts even if the contribution of its call is left out."""


class PseudoGradient(LazyDifference):
    """A pushed value that makes its call a `contribution`.

    `is_snapshot` promises that the caller changes no value of the call until its handle is done. The store may then
    encode them after the call has returned.
    """

    def __init__(
        self, first: NDArray, second: NDArray, is_snapshot: bool = False, chunk_elements: int = CHUNK_ELEMENTS
    ) -> None:
        super().__init__(first, second)
        self.is_snapshot = is_snapshot
        self.contribution: Contribution | None = None
        self.work: Work | None = None
        self.bits: int | None = None
        """Replaces the bits of the store's codec, in this push and in the result."""
        length = chunk_length(self.size, chunk_elements)
        chunks = (slice(start, start + length) for start in range(0, max(self.size, 1), length))
        self.chunk_norms = [LazyDifference(self._first[chunk], self._second[chunk]).norm for chunk in chunks]
        """For the outer step. The servers see only decoded pushes, which a codec's noise has lengthened."""

    @cached_property
    def norm(self) -> float:
        return math.hypot(*self.chunk_norms)

    def elements(self, part: slice) -> NDArray:
        """Return a slice of the flat difference, which may have a step."""
        difference: NDArray = self._first[part].astype(np.float64) - self._second[part].astype(np.float64)
        return difference


@dataclass(eq=False)
class DevicePseudoGradient:
    """The same for weights on a GPU. `array` is the difference, a PyTorch tensor that the store encodes there."""

    array: Any
    chunk_norms: list[float]
    contribution: Contribution | None = None
    work: Work | None = None
    bits: int | None = None

    @property
    def norm(self) -> float:
        return math.hypot(*self.chunk_norms)

    @property
    def size(self) -> int:
        return int(self.array.numel())

    def elements(self, part: slice) -> Any:
        return self.array.reshape(-1)[part]
