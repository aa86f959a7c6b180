"""Finds a worker whose pseudo-gradients are far larger than the others', although the servers merge them. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from kvstore.values.magnitude import Magnitude

FACTOR = 10.0
"""The norms of healthy workers differ by about half of this at most."""
STEADY_ROUNDS = 3
"""A joiner's new optimizer or one unusual batch may cause a large update for a round or two."""


def warning_factor(outlier_factor: float | None) -> float:
    """Return the ratio that causes a warning. A script that expects unequal norms has raised `outlier_factor`."""
    return float("inf") if outlier_factor is None else max(FACTOR, outlier_factor / 3)


class UpdateSizes:
    def __init__(self) -> None:
        self.named: list[int] = []
        self._rounds: Counter[int] = Counter()

    def compare(self, updates: Mapping[int, Magnitude]) -> list[int]:
        """Return the ranks whose updates keep exceeding those of most other workers, each only once."""
        trained = {rank: update for rank, update in updates.items() if update.steps and update.norm}
        if len(trained) < 2:
            return []
        for rank, update in trained.items():
            is_larger = 2 * sum(map(update.dwarfs, trained.values())) > len(trained) - 1
            self._rounds[rank] = self._rounds[rank] + 1 if is_larger else 0
        found = [rank for rank in trained if self._rounds[rank] >= STEADY_ROUNDS and rank not in self.named]
        self.named += found
        return found
