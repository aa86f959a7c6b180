"""The encoded differences of one chunk that a worker has missed, from which it catches up. Pure."""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from kvstore.network.wire import frame_bytes
from kvstore.shared_types import Frame


class Difference(NamedTuple):
    """A chunk's value for workers that hold version `base` (0: zeros): they add to it what `frame` decodes to."""

    codec: str
    meta: dict[str, int | float | str]
    frame: Frame
    base: int


class History:
    """Consecutive differences, from the oldest version that a worker holds. `nbytes` is their size.

    While all workers are up to date, that is the latest difference alone.
    """

    def __init__(self) -> None:
        self.nbytes = 0
        self._differences: deque[Difference] = deque()
        self._held: dict[int, int] = {}
        """By rank, the version with which that worker may ask next."""

    def note(self, rank: int, version: int) -> None:
        self._held[rank] = version

    def forget(self, rank: int) -> None:
        self._held.pop(rank, None)

    def add(self, difference: Difference, limit: int) -> None:
        """Append the latest difference. A worker that lacks `limit` bytes or more will get the whole chunk instead."""
        differences = self._differences
        if differences and differences[-1].base + 1 != difference.base:  # a value in between was not encoded
            differences.clear()
            self.nbytes = 0
        differences.append(difference)
        self.nbytes += frame_bytes(difference.frame)
        needed = set(self._held.values())
        while differences and (self.nbytes >= limit or differences[0].base not in needed):
            self.nbytes -= frame_bytes(differences.popleft().frame)

    def between(self, held: int, version: int) -> list[Difference]:
        """Return the differences that lead from one version to the current one; none unless all are here."""
        found = [difference for difference in self._differences if difference.base >= held]
        return found if found and (found[0].base, found[-1].base + 1) == (held, version) else []
