"""The rule by which a job divides the script's gradient accumulation among its machines. Pure.

With a large batch the machines' updates agree, and progress needs more optimizer steps, not more samples. So each
machine cuts the script's accumulation into *parts*, and takes an optimizer step for each. At first there is one part
per machine, and a step of the job has the batch of one machine alone. The parts are halved while the machines' updates
are nearly orthogonal, and doubled again while they agree. There are never more parts than machines or batches.
"""

from __future__ import annotations

import math
from typing import NamedTuple

AGREEING = 0.5
ORTHOGONAL = 0.9
"""The parts double below the first value of `disagreement`, and halve above the second."""


class Division(NamedTuple):
    """The `parts` of an accumulation, and the `most` that the job's machines allow. Neither need be a whole number."""

    parts: float = 1.0
    most: float = 1.0


def disagreement(diversity: float, machines: float) -> float:
    """Return 0 for equal updates, and 1 for orthogonal ones."""
    return (diversity - 1) / (machines - 1)


def batches_per_step(accumulation: int, parts: float) -> int:
    return max(round(accumulation / parts), 1)


def next_division(
    current: Division,
    machines: float,
    accumulation: int,
    diversity: float | None = None,
    halve_above: float = ORTHOGONAL,
) -> Division:
    """`accumulation`: the smallest of any machine. `diversity`: that of a round with the current parts, if any."""
    fewest_batches = math.ceil(accumulation / round(machines))
    most = accumulation / fewest_batches
    wanted = current.parts
    if not math.isclose(most, current.most, rel_tol=0.01):  # machines have come or gone: keep the job's batch
        wanted *= most / current.most
    elif diversity is not None and most > 1:
        if disagreement(diversity, machines) < AGREEING:
            wanted *= 2
        elif disagreement(diversity, machines) > halve_above:
            wanted /= 2
    batches = min(max(batches_per_step(accumulation, wanted), fewest_batches), accumulation)
    return Division(accumulation / batches, most)
