"""Keeps a chunk's recent encoded differences, so that a worker that has missed compressed pulls can catch up.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from kvstore.network.wire import frame_bytes
from kvstore.shared_types import Frame


class EncodedDelta(NamedTuple):
    """The encoded change of a chunk from version `base` to the next version.

    A worker that holds version `base` adds the decoded `frame` to its copy. A `base` of 0 means that it starts from
    zeros.
    """

    codec: str
    meta: dict[str, int | float | str]
    frame: Frame
    base: int


class DeltaHistory:
    """A chunk's consecutive differences, starting at the oldest version that a worker still holds.

    While all workers are up to date, only the latest difference is kept. `nbytes` is the total size of the frames.
    """

    def __init__(self) -> None:
        self.nbytes = 0
        self._differences: deque[EncodedDelta] = deque()
        self._held: dict[int, int] = {}
        """By rank, the version that the worker may hold when it pulls next."""

    def note(self, rank: int, version: int) -> None:
        """Record that `rank` now holds `version`, so that `add` keeps the differences from that version on."""
        self._held[rank] = version

    def forget(self, rank: int) -> None:
        """Forget which version `rank` holds, if any is recorded. Its differences are dropped only by the next `add`."""
        self._held.pop(rank, None)

    def add(self, difference: EncodedDelta, limit: int) -> None:
        """Append the latest difference, and drop the oldest ones until a worker needs the first and all fit in `limit`.

        `limit` is in bytes. A worker that is behind by that much or more gets the whole chunk instead. The new
        difference may be dropped too. If it does not follow the last one, the history is cleared first.
        """
        differences = self._differences
        if differences and differences[-1].base + 1 != difference.base:  # A version in between was not encoded.
            differences.clear()
            self.nbytes = 0

        differences.append(difference)
        self.nbytes += frame_bytes(difference.frame)

        # A difference's `base` is the version to which it applies. The chain must start at a version that a worker
        # holds.
        held_versions = set(self._held.values())
        while differences and (self.nbytes >= limit or differences[0].base not in held_versions):
            self.nbytes -= frame_bytes(differences.popleft().frame)

    def between(self, held: int, version: int) -> list[EncodedDelta]:
        """Return the differences that lead from version `held` to the current `version`, or [] if any is missing."""
        # The stored differences are consecutive, so it suffices to check both ends.
        chain = [difference for difference in self._differences if difference.base >= held]
        return chain if chain and (chain[0].base, chain[-1].base + 1) == (held, version) else []
