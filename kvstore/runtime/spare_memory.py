"""Limits the memory that a process spends on copies which only make it faster."""

from __future__ import annotations

import math
import time
from collections.abc import Callable

from kvstore.runtime.resources import free_memory

MAX_FREE_MEMORY_SHARE = 0.25
"""The share of the remaining free memory that a process's copies may take.

Each process measures again as its copies grow, so any number of processes on one host leave some memory free.
"""
_GROWTH_BETWEEN_LOOKS = 16 << 20
"""The growth in reserved bytes after which the free memory is measured again."""
_SECONDS_BETWEEN_LOOKS = 1.0
"""The time after which the free memory is measured again."""


def _free_bytes() -> float:
    """Return the free memory of the host or container in bytes, or infinity if it is unknown."""
    free = free_memory()
    return math.inf if free is None else free.size


class Reservation:
    """A number of bytes that count as used for as long as this object lives. Keep it beside the copy it covers."""

    __slots__ = ("_owner", "_size")

    def __init__(self, owner: SpareMemory, size: int) -> None:
        """Add `size` to the owner's used bytes, without checking for room."""
        self._owner = owner
        self._size = size
        owner.used += size

    def __del__(self) -> None:
        """Subtract the reserved bytes from the owner's used bytes."""
        self._owner.used -= self._size


class SpareMemory:
    """Counts the bytes that lossless pulls keep in one process, and refuses more when free memory is low.

    Args:
        free_bytes: Returns the free memory of the host, or of the process's container.
        clock: Returns the time in seconds.
    """

    def __init__(
        self, free_bytes: Callable[[], float] = _free_bytes, clock: Callable[[], float] = time.monotonic
    ) -> None:
        """Start with nothing reserved. The free memory is first measured by `room`."""
        self.used = 0
        self._free_bytes = free_bytes
        self._clock = clock
        self._free = math.inf
        self._next_look = -math.inf
        self._used_at_look = 0

    @classmethod
    def unlimited(cls) -> SpareMemory:
        """Return an instance that grants every reservation."""
        return cls(lambda: math.inf)

    def room(self) -> float:
        """Return how many more bytes may be reserved: `MAX_FREE_MEMORY_SHARE` of the free memory, less `used`.

        The result is negative if the free memory has shrunk. The free memory is measured again after a second, or after
        the reservations have grown by 16 MiB.
        """
        now = self._clock()
        if now >= self._next_look or self.used >= self._used_at_look + _GROWTH_BETWEEN_LOOKS:
            self._free = self._free_bytes()
            self._next_look = now + _SECONDS_BETWEEN_LOOKS
            self._used_at_look = self.used
        return MAX_FREE_MEMORY_SHARE * self._free - self.used

    @property
    def is_overdrawn(self) -> bool:
        """Whether the reserved bytes exceed the memory that was last free, so that copies should be dropped."""
        return self.used > self._free

    def reserve(self, size: int) -> Reservation | None:
        """Return a `Reservation` of `size` bytes, or None if there is no room."""
        if size <= self.room():
            return Reservation(self, size)
        return None
