"""A worker's pseudo-gradients for one round, which servers leave out if they are faulty (`server/shard/quorum`)."""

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
    """The pseudo-gradients of one `pushpull`, which the servers accept or leave out together.

    It covers all keys of the call, except those whose value is `Exempt`. Each of their chunks carries `magnitude`, so
    all servers reach the same verdict.
    """

    magnitude: Magnitude
    error: NonFiniteError | None = None
    """Set if the contribution is not finite, so that no payload is sent. All ranks raise it if the round needs it."""
    left_out: bool = False
    """Whether the servers have left this contribution out of its round. The pull sets it."""
    on_discard: Callable[[], None] | None = None
    """The store's callback for `discard`, which clears the keys' residuals."""

    def discard(self) -> None:
        """Call `on_discard` if it is set, and clear it, so that the store forgets a contribution that was left out.

        The caller checks `left_out`. Call this in the pushing thread, after the pull.
        """
        if self.on_discard is not None:
            self.on_discard()
        self.on_discard = None


class Exempt(np.ndarray):
    """A view of a pushed array that counts even if the contribution of its call is left out."""


class PseudoGradient(LazyDifference):
    """A pushed value that is the difference `first - second` of two host arrays, and part of a `Contribution`.

    The difference is computed only as it is encoded. `is_snapshot` promises that the caller changes no value of the
    call until its handle is done. The store may then encode them after the call has returned.
    """

    def __init__(
        self, first: NDArray, second: NDArray, is_snapshot: bool = False, chunk_elements: int = CHUNK_ELEMENTS
    ) -> None:
        """Keep views of both arrays, and compute the norm of each chunk of their difference, which reads them once.

        `contribution`, `work` and `bits` start as None.
        """
        super().__init__(first, second)
        self.is_snapshot = is_snapshot
        self.contribution: Contribution | None = None
        self.work: Work | None = None
        self.bits: int | None = None
        """Replaces the bit width of the store's codec, in this push and in its result."""

        length = chunk_length(self.size, chunk_elements)
        chunks = (slice(start, start + length) for start in range(0, max(self.size, 1), length))
        self.chunk_norms = [LazyDifference(self._first[chunk], self._second[chunk]).norm for chunk in chunks]
        """The L2 norm of each chunk, for the outer step.

        The servers see only decoded pushes, which a codec's noise has lengthened.
        """

    @cached_property
    def norm(self) -> float:
        """The L2 norm of the whole difference, computed from `chunk_norms`."""
        return math.hypot(*self.chunk_norms)

    def elements(self, part: slice) -> NDArray:
        """Return a slice of the flat difference in float64. The slice may have a step."""
        difference: NDArray = self._first[part].astype(np.float64) - self._second[part].astype(np.float64)
        return difference


@dataclass(eq=False)
class DevicePseudoGradient:
    """A pseudo-gradient on a GPU. `array` is the difference, a PyTorch tensor that the store encodes there.

    The other fields are those of `PseudoGradient`.
    """

    array: Any
    chunk_norms: list[float]
    contribution: Contribution | None = None
    work: Work | None = None
    bits: int | None = None

    @property
    def norm(self) -> float:
        """The L2 norm of the whole difference, computed from `chunk_norms` without reading the device."""
        return math.hypot(*self.chunk_norms)

    @property
    def size(self) -> int:
        """The number of elements of the difference."""
        return int(self.array.numel())

    def elements(self, part: slice) -> Any:
        """Return a slice of the flat difference, as a tensor on its device."""
        return self.array.reshape(-1)[part]
