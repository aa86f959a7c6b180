"""The table that the ranks of a `Trainer` with a torch optimizer send along with their gradients."""

from __future__ import annotations

import statistics
from collections.abc import Sequence

import numpy as np

from kvstore.bindings.torch.edits.propagation import WeightSync
from kvstore.piggyback import Piggyback

_SIZE = WeightSync.NUM_FLAGS
"""The column of this step's batch size, which follows the flags."""


class StepTable(Piggyback):
    """A piggyback, a small table sent with each round, with one row per rank.

    A row has the rank's `WeightSync.flags`, and its batch size in this step. The size is stored as the bits of a
    float64. A size of 0 is unknown, or belongs to a rank that was not in the round.
    """

    def __init__(self, name: str, rank: int, workers: int) -> None:
        """Create the table, with a row for each of the `workers`, and keep `rank` as the row that `fill` writes."""
        super().__init__(name, (workers, _SIZE + 1))
        self._rank = rank

    def fill(self, flags: Sequence[bool], size: float) -> None:
        """Write this rank's row: its flags, and this step's batch size."""
        self.own[self._rank] = *flags, np.float64(size).view(np.int64)

    def flags(self) -> list[bool]:
        """Return, for each flag, the logical OR over all ranks in the last round's result."""
        return [bool(column.any()) for column in self.result[:, :_SIZE].T]

    def mean_size(self) -> float | None:
        """Return the mean of the ranks' known batch sizes, or None. It is exact, so equal sizes give that size."""
        sizes = [size for size in self.result[:, _SIZE].view(np.float64).tolist() if size]
        return statistics.mean(sizes) if sizes else None
