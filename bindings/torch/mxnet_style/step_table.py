"""What the ranks of a `Trainer` with a torch optimizer send along with their gradients."""

from __future__ import annotations

import statistics
from collections.abc import Sequence

import numpy as np

from kvstore.bindings.torch.edits.propagation import WeightSync
from kvstore.piggyback import Piggyback

_SIZE = WeightSync.NUM_FLAGS
_LAST_SIZE = WeightSync.NUM_FLAGS + 1


class StepTable(Piggyback):
    """A rank's row has its `WeightSync.flags`, and the bits of two batch sizes: that of this step, and that of its last
    update. A size of 0 is unknown, or that of a rank which was not in the round."""

    def __init__(self, name: str, rank: int, workers: int) -> None:
        super().__init__(name, (workers, _LAST_SIZE + 1))
        self._rank = rank

    def fill(self, flags: Sequence[bool], size: float, last_size: float) -> None:
        self.own[self._rank] = *flags, *np.array([size, last_size], np.float64).view(np.int64)

    def flags(self) -> list[bool]:
        """Return the logical or of the ranks' flags."""
        return [bool(column.any()) for column in self.result[:, :_SIZE].T]

    def mean_size(self) -> float | None:
        """It is exact, so equal sizes give that size."""
        sizes = self._sizes(_SIZE)
        return statistics.mean(sizes) if sizes else None

    def last_sizes(self) -> list[float]:
        """Return the different sizes by which the ranks divided in their last update."""
        return sorted(set(self._sizes(_LAST_SIZE)))

    def _sizes(self, column: int) -> list[float]:
        return [size for size in self.result[:, column].view(np.float64).tolist() if size]
