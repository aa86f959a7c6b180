"""Decides which pseudo-gradients of a round are faulty, from the magnitudes that their pushes carry. Pure.

A push is faulty if it is not finite, or if it dwarfs more than half of the round's finite, nonzero pushes. That is a
comparison with the median. Workers without progress have no vote, so that they cannot outvote one that trains.

Every chunk of a round gets the same magnitudes, so all servers reach the same verdict without talking to each other.
"""

from __future__ import annotations

from collections.abc import Iterator

from kvstore.errors import KVStoreError
from kvstore.values.magnitude import MIN_WORKERS, Magnitude


class Screen:
    """One round of one chunk, in a job of at most `workers` workers."""

    def __init__(self, workers: int) -> None:
        self._workers = workers
        self._finite: dict[int, Magnitude] = {}
        self._non_finite: dict[int, KVStoreError] = {}

    def add(self, rank: int, magnitude: Magnitude) -> None:
        self._finite[rank] = magnitude

    def add_non_finite(self, rank: int, error: KVStoreError) -> None:
        self._non_finite[rank] = error

    def is_safe(self, rank: int) -> bool:
        """Whether this push counts, whatever the missing workers push. Until then it must not be added to the sum."""
        own = self._finite.get(rank)
        if own is None or not own.norm:
            return True
        return 2 * sum(not own.dwarfs(other) for other in self._voters()) >= self._workers

    @property
    def error(self) -> KVStoreError | None:
        """Why the complete round is aborted: too few of its workers are finite to do without the others."""
        finite, non_finite = len(self._finite), len(self._non_finite)
        if non_finite and (finite + non_finite < MIN_WORKERS or non_finite > finite):
            return self._non_finite[min(self._non_finite)]
        return None

    def faulty(self) -> frozenset[int]:
        """Return the ranks that the complete round leaves out."""
        voters = list(self._voters())
        smallest = min((voter.norm for voter in voters), default=0.0)
        suspects = {rank: own for rank, own in self._finite.items() if own.norm > own.factor * smallest}
        outliers = {rank for rank, own in suspects.items() if 2 * sum(map(own.dwarfs, voters)) > len(voters)}
        return frozenset(outliers | self._non_finite.keys())

    def _voters(self) -> Iterator[Magnitude]:
        return (magnitude for magnitude in self._finite.values() if magnitude.norm)
