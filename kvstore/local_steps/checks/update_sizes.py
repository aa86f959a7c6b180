"""Detects a worker whose pseudo-gradients are far larger than the others', although the servers merge them.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from kvstore.values.magnitude import Magnitude

FACTOR = 10.0
"""The smallest ratio of two workers' norms that causes a warning. Healthy workers reach about half of it at most."""
STEADY_ROUNDS = 3
"""The number of consecutive rounds with a large update that cause a warning.

A joiner's new optimizer or one unusual batch may cause a large update for a round or two.
"""


def warning_factor(outlier_factor: float | None) -> float:
    """Return the ratio of norms that causes a warning: a third of `outlier_factor`, but at least `FACTOR`.

    A script that expects unequal norms has raised `outlier_factor`. None gives infinity, and so no warnings.
    """
    return float("inf") if outlier_factor is None else max(FACTOR, outlier_factor / 3)


class UpdateSizes:
    """Counts the consecutive rounds in which each worker's pseudo-gradient was far larger than most others'.

    Attributes:
        named: The ranks that `compare` has reported.
    """

    def __init__(self) -> None:
        self.named: list[int] = []
        self._rounds: Counter[int] = Counter()  # By rank, the consecutive rounds with a large update.

    def compare(self, updates: Mapping[int, Magnitude]) -> list[int]:
        """Record one round's update sizes, and return the ranks whose updates keep dwarfing most others.

        An update is large if it dwarfs those of more than half of the other workers. A round with fewer than two
        updates changes no count.

        A rank is returned after `STEADY_ROUNDS` consecutive rounds, and only once. Updates of no steps or norm 0 are
        ignored.
        """
        trained = {rank: update for rank, update in updates.items() if update.steps and update.norm}
        if len(trained) < 2:
            return []

        # An update is large if it dwarfs those of more than half of the other workers.
        for rank, update in trained.items():
            dwarfed = sum(map(update.dwarfs, trained.values()))
            is_larger = 2 * dwarfed > len(trained) - 1
            self._rounds[rank] = self._rounds[rank] + 1 if is_larger else 0

        new_ranks = [rank for rank in trained if self._rounds[rank] >= STEADY_ROUNDS and rank not in self.named]
        self.named += new_ranks
        return new_ranks
