"""The rule by which a job divides the script's optimizer step among its machines.

A step consists of *units*: its accumulated batches, or its samples if those batches may be split. Each machine cuts the
script's step into *parts*, and takes an optimizer step for each. With one part per machine, a step of the job has the
batch of one machine alone. A part has a whole number of units, which is rounded up.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math

MACHINES_MARGIN = 0.25
"""The parts stay the same while they suit any number of machines that is this close to the measured one.

Stragglers make that number vary from round to round, and a compiled model recompiles for each new batch size.
"""


def units_per_step(units: int, parts: float) -> int:
    """Return the units in each of the `parts` of a step that has `units`: their quotient, rounded and at least 1."""
    return max(round(units / parts), 1)


def parts_for(machines: float, units: int) -> float:
    """Return the parts that give the smallest steps of which `machines` together cover the script's `units`.

    The result need not be whole: three machines take 3 of 8 units each, which makes 8/3 parts.
    """
    return units / math.ceil(units / round(machines))


def next_parts(current: float, machines: float, units: int) -> float:
    """Return the parts for the next round, which are the `current` ones unless the machines have changed enough.

    Args:
        current: The parts so far.
        machines: N, the sum of the machines' speeds. A whole number always gets the result of `parts_for`.
        units: The smallest number of units in the script's step on any machine.
    """
    suitable = parts_for(machines - MACHINES_MARGIN, units), parts_for(machines + MACHINES_MARGIN, units)
    return min(suitable, key=lambda parts: abs(parts - current))
