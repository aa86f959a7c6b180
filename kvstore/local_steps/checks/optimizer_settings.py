"""Compares the workers' learning rates, betas and weight decay while they train.

A learning rate depends on the step, and a straggler skips steps. So each worker sends the settings of its last step,
and the others compare them with their own settings at that step, if they have taken it.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

NAMES = ("learning rate", "beta1", "beta2", "weight decay")
GROUPS = 4
"""The number of parameter groups that are compared, each by `NAMES`. A setting that an optimizer lacks is NaN."""
WIDTH = GROUPS * len(NAMES)
"""The number of values that a worker sends: one for each name in each group."""
STEADY_ROUNDS = 2
"""The number of consecutive comparisons in which a setting must differ before it is reported.

A joiner's learning-rate scheduler may follow the job only after a round.
"""
_TOLERANCE = 1e-4
"""The relative difference up to which two values of a setting count as equal."""


class SettingDifference(NamedTuple):
    """An optimizer setting that differs between two workers: its name, this worker's value and the other's."""

    setting: str
    own: float
    other: float


class SettingsComparison:
    """Keeps this worker's optimizer settings by step, and compares other workers' settings with them."""

    def __init__(self) -> None:
        self._history: dict[int, Sequence[float]] = {}
        self._rounds: Counter[tuple[int, int]] = Counter()
        """The number of consecutive comparisons that found a difference, by rank and index of the setting."""
        self._named: set[tuple[int, str]] = set()  # The ranks and setting names that were already reported.

    def note_step(self, step: int, values: Sequence[float]) -> None:
        """Record this worker's optimizer settings at `step`."""
        self._history[step] = values

    def forget_before(self, step: int) -> None:
        """Drop the recorded settings of the steps before `step`."""
        self._history = {
            recorded_step: values for recorded_step, values in self._history.items() if recorded_step >= step
        }

    def compare(self, rank: int, step: int, values: Sequence[float]) -> list[SettingDifference]:
        """Compare the settings of worker `rank` at `step` with this worker's, and return the differences to report.

        A difference is reported after `STEADY_ROUNDS` consecutive comparisons, and only once for each rank and setting
        name. NaN values are ignored, and so is a step that this worker has not recorded.
        """
        differences = []

        # The values are flat: all settings of group 0, then those of group 1, and so on.
        for column, (own, other) in enumerate(zip(self._history.get(step, ()), values, strict=False)):
            group, name_index = divmod(column, len(NAMES))
            differs = not (math.isnan(own - other) or math.isclose(own, other, rel_tol=_TOLERANCE, abs_tol=1e-30))
            self._rounds[rank, column] = self._rounds[rank, column] + 1 if differs else 0

            if self._rounds[rank, column] >= STEADY_ROUNDS and (rank, NAMES[name_index]) not in self._named:
                self._named.add((rank, NAMES[name_index]))
                name = f"{NAMES[name_index]} of parameter group {group}" if group else NAMES[name_index]
                differences.append(SettingDifference(name, own, other))
        return differences
