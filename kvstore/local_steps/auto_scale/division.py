"""The rule by which a job divides the script's gradient accumulation among its machines.

With a large batch the machines' updates agree, and progress needs more optimizer steps, not more samples. So each
machine cuts the script's accumulation into *parts*, and takes an optimizer step for each. At first there is one part
per machine, and a step of the job has the batch of one machine alone. The parts are halved while the machines' updates
are nearly orthogonal, and doubled again while they agree. There are never more parts than machines or batches.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math
from typing import NamedTuple

AGREEING = 0.5
"""The parts double if the `disagreement` is below this value."""
ORTHOGONAL = 0.9
"""The parts halve if the `disagreement` is above this value."""


class Division(NamedTuple):
    """How many optimizer steps each machine takes for one gradient accumulation of the script.

    Attributes:
        parts: The current number of steps. It need not be a whole number.
        max_parts: The largest number that the job's machines and accumulations allow. It need not be whole either.
    """

    parts: float = 1.0
    max_parts: float = 1.0


def disagreement(diversity: float, machines: float) -> float:
    """Rescale the gradient diversity of several machines to 0 for equal updates, and 1 for orthogonal ones."""
    return (diversity - 1) / (machines - 1)


def batches_per_step(accumulation: int, parts: float) -> int:
    """Return the batches in each of the `parts` of an accumulation: their quotient, rounded and at least 1."""
    return max(round(accumulation / parts), 1)


def next_division(current: Division, machines: float, accumulation: int, diversity: float | None = None) -> Division:
    """Choose how many optimizer steps to take per accumulation in the next round.

    The parts double while the machines' updates agree, and halve while they are nearly orthogonal. If the limit has
    changed, they change in proportion instead.

    Args:
        current: The division so far.
        machines: N, the sum of the machines' speeds.
        accumulation: The smallest number of batches in the accumulation of any machine.
        diversity: The gradient diversity of a round with the current parts, or None if there is none.
    """
    # There are at most as many parts as machines, and each part has a whole number of batches.
    fewest_batches = math.ceil(accumulation / round(machines))
    max_parts = accumulation / fewest_batches

    wanted_parts = current.parts
    if not math.isclose(max_parts, current.max_parts, rel_tol=0.01):
        # Machines have come or gone. Keep the batch size of the job as a whole.
        wanted_parts *= max_parts / current.max_parts
    elif diversity is not None and max_parts > 1:
        if disagreement(diversity, machines) < AGREEING:
            wanted_parts *= 2
        elif disagreement(diversity, machines) > ORTHOGONAL:
            wanted_parts /= 2

    # A step has a whole number of batches.
    batches = min(max(batches_per_step(accumulation, wanted_parts), fewest_batches), accumulation)
    return Division(accumulation / batches, max_parts)
