"""The rule by which a job divides the script's optimizer step among its machines.

A step consists of *units*: its accumulated batches, or its samples if those batches may be split. Each machine cuts the
script's step into *parts*, and takes an optimizer step for each. With one part per machine, a step of the job has the
batch of one machine alone. A part has a whole number of units, which is rounded up.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import NamedTuple

MACHINES_MARGIN = 0.25
"""The parts stay the same while they suit any number of machines that is this close to the measured one.

Stragglers make that number vary from round to round, and a compiled model recompiles for each new batch size.
"""


class StepSize(NamedTuple):
    """The size of one process's optimizer step.

    Attributes:
        batches: The number of batches, each of which takes a forward and a backward pass.
        batch_units: The number of samples in a batch if it may be split, and otherwise 1.
    """

    batches: int = 1
    batch_units: int = 1

    @property
    def units(self) -> int:
        """The number of units in the whole step."""
        return self.batches * self.batch_units

    def resized(self, units: int) -> StepSize:
        """Return the smallest step of at least `units`, in the fewest batches that are no larger than this step's.

        Its batches are of equal size, because a loop gives the mean loss of each the same weight.
        """
        batches = math.ceil(units / self.batch_units)
        return StepSize(batches, math.ceil(units / batches))

    def divided(self, parts: float) -> StepSize:
        """Return the size of each of this step's `parts`, to the nearest unit."""
        return self.resized(max(round(self.units / parts), 1))


INDIVISIBLE = StepSize()
"""A step that the job may not divide."""


def parts_for(machines: float, step: StepSize) -> float:
    """Return the parts that give the smallest steps of which `machines` together cover the script's `step`.

    The result need not be whole: three machines take 3 of 8 units each, which makes 8/3 parts.
    """
    return step.units / step.resized(math.ceil(step.units / round(machines))).units


def next_parts(current: float, machines: float, step: StepSize) -> float:
    """Return the parts for the next round, which are the `current` ones unless the machines have changed enough.

    Args:
        current: The parts so far.
        machines: N, the sum of the machines' speeds. A whole number always gets the result of `parts_for`.
        step: The script's step on the machine where it has the fewest units.
    """
    suitable = parts_for(machines - MACHINES_MARGIN, step), parts_for(machines + MACHINES_MARGIN, step)
    return min(suitable, key=lambda parts: abs(parts - current))


def smallest(steps: Iterable[StepSize]) -> StepSize:
    """Return the step with the fewest units, which limits the division. Without any, return an indivisible step."""
    return min(steps, key=lambda step: (step.units, step), default=INDIVISIBLE)
