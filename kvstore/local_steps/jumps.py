"""Warns about weights whose movement under `LocalSteps` does not look like training.

`LocalSteps` cannot see what changed an array. Weights that were loaded without `set_weights` would be compressed and
averaged like a pseudo-gradient. The checks here are heuristics, so they only warn, once each.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping

import numpy as np

from kvstore.compression.copies import LazyDifference
from kvstore.terms import Key
from kvstore.values.dtypes import NDArray

log = logging.getLogger("kvstore")

ENOUGH_STEPS = 10
"""With fewer steps in the first round, one of them may well account for all of its movement."""
GROWTH = 20
"""A pseudo-gradient that is this many times larger than all earlier ones is suspect."""


class JumpWarnings:
    """Sees the size of one fragment's pseudo-gradients."""

    def __init__(self, sync_every: int) -> None:
        self.first_step = 0.0
        """The norm of what the first step changed."""
        self._sync_every = sync_every
        self._largest = 0.0
        self._rounds = 0
        self._warned = False

    def round(self, size: float, steps: int) -> None:
        """Take the norm of a pseudo-gradient, which is sent after `steps` steps of the whole training."""
        if self._largest:
            jumped = size > GROWTH * self._largest
        else:
            jumped = not self._rounds and min(steps, self._sync_every) >= ENOUGH_STEPS and self.first_step > 0.9 * size
        if jumped and not self._warned:
            self._warned = True
            log.warning(
                "the weights changed abruptly before step %d, and the change is compressed and averaged like a "
                "pseudo-gradient. If weights were loaded or reinitialized, call LocalSteps.set_weights immediately "
                "afterwards", steps,
            )  # fmt: skip
        self._rounds += 1
        if steps >= self._sync_every and np.isfinite(size):
            self._largest = max(self._largest, size)


def warn_of_dropped(edited: Mapping[Key, NDArray], gaps: Mapping[Key, float], new: Mapping[Key, NDArray]) -> None:
    """Warn if a round's result is far from this worker's edit. `gaps`: the distances that training cannot explain."""
    if dropped := [key for key, gap in gaps.items() if distance(edited[key], new[key]) > gap]:
        log.warning(
            "this worker replaced the values of %d arrays, such as %r, but rank 0 has different values, which take "
            "precedence: load the same weights on every rank, and reinitialize with the same seed",
            len(dropped), dropped[0],
        )  # fmt: skip


def distance(first: NDArray, second: NDArray) -> float:
    return LazyDifference(first, second).norm
