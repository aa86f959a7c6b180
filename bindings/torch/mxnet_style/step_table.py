"""The table that the ranks of a `Trainer` with a torch optimizer send along with their gradients."""

from __future__ import annotations

import statistics
from collections.abc import Sequence

import numpy as np

from kvstore.bindings.torch.edits.propagation import WeightSync
from kvstore.piggyback import Piggyback

_SIZE = WeightSync.NUM_FLAGS
"""The column of this step's batch size, which follows the flags."""
_LAST_SIZE = WeightSync.NUM_FLAGS + 1
"""The column of the batch size of the last update."""


class StepTable(Piggyback):
    """A piggyback, a small table sent with each round, with one row per rank.

    A row has the rank's `WeightSync.flags`, and its batch sizes in this step and the last. The sizes are stored as the
    bits of float64 values. A size of 0 is unknown, or belongs to a rank that was not in the round.
    """

    def __init__(self, name: str, rank: int, workers: int) -> None:
        """Create the table, with a row for each of the `workers`, and keep `rank` as the row that `fill` writes."""
        super().__init__(name, (workers, _LAST_SIZE + 1))
        self._rank = rank

    def fill(self, flags: Sequence[bool], size: float, last_size: float) -> None:
        """Write this rank's row: its flags, this step's batch size, and the batch size of its last update."""
        self.own[self._rank] = *flags, *np.array([size, last_size], np.float64).view(np.int64)

    def flags(self) -> list[bool]:
        """Return, for each flag, the logical OR over all ranks in the last round's result."""
        return [bool(column.any()) for column in self.result[:, :_SIZE].T]

    def mean_size(self) -> float | None:
        """Return the mean of the ranks' known batch sizes, or None. It is exact, so equal sizes give that size."""
        sizes = self._sizes(_SIZE)
        return statistics.mean(sizes) if sizes else None

    def last_sizes(self) -> list[float]:
        """Return the distinct batch sizes by which the ranks divided in their last update, sorted."""
        return sorted(set(self._sizes(_LAST_SIZE)))

    def _sizes(self, column: int) -> list[float]:
        """Return the nonzero sizes in one column of the result."""
        return [size for size in self.result[:, column].view(np.float64).tolist() if size]
