"""Warnings about external updates: weights that were loaded or reinitialized, not trained.

`LocalSteps` cannot see what changed an array. Weights that were loaded without `set_weights` would be compressed and
averaged like a pseudo-gradient. The check here is a heuristic, so it only warns.
"""

from __future__ import annotations

import logging

import numpy as np

from kvstore.compression.copies import LazyDifference
from kvstore.values.dtypes import NDArray, rounded
from kvstore.wording import remedy

log = logging.getLogger("kvstore")

MIN_STEPS = 10
"""The fewest steps in the first round for which its first step is checked.

With fewer steps, one of them may well account for the whole pseudo-gradient.
"""
MAX_GROWTH = 20
"""A pseudo-gradient that is this many times larger than all earlier ones is suspect."""


class UpdateDetector:
    """Warns once if the norms of a fragment's pseudo-gradients suggest an external update that was not reported."""

    def __init__(self) -> None:
        self._longest_round = 1
        self._largest_norm = 0.0
        self._rounds = 0
        self._warned = False

    def observe(self, norm: float, first_step_norm: float, steps: int, length: int) -> None:
        """Record the norm of a pseudo-gradient, and warn once if it suggests that weights were loaded.

        A norm is suspect if it is `MAX_GROWTH` times the largest earlier one, allowing for longer rounds. In the first
        round, it is suspect if the first step accounts for nearly all of it.

        Args:
            norm: The norm of the pseudo-gradient.
            first_step_norm: The norm of the run's first step.
            steps: The step count at which it is sent.
            length: The number of steps in its round.
        """
        # A longer round may move the weights further. Without an earlier norm, only the first step can be compared.
        if self._largest_norm:
            suspect = norm > MAX_GROWTH * self._largest_norm * max(length / self._longest_round, 1)
        else:
            long_first_round = not self._rounds and min(steps, length) >= MIN_STEPS
            suspect = long_first_round and first_step_norm > 0.9 * norm

        if suspect and not self._warned:
            self._warned = True
            advice = remedy(
                script="If weights were loaded or reinitialized, call LocalSteps.set_weights immediately afterwards",
                command="If only this worker prints this warning, check its machine. If all do and the loss has risen, "
                "lower the learning rate",
            )
            log.warning(
                "the weights changed abruptly before step %d, and the change is compressed and averaged like a "
                "pseudo-gradient. %s",
                steps,
                advice,
            )

        # Only a whole round with a finite norm raises the reference for later rounds.
        self._rounds += 1
        if steps >= length and np.isfinite(norm):
            self._largest_norm = max(self._largest_norm, norm)
            self._longest_round = max(self._longest_round, length)


def distance(first: NDArray, second: NDArray) -> float:
    """Return the Euclidean norm of `first - second`, after rounding `first` to the worker's dtype, that of `second`."""
    return LazyDifference(rounded(first, second.dtype), second).norm
