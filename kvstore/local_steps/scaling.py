"""The rule of `auto_scale`, which scales a job to its machines. Pure.

N machines take 1/N of the steps each, so a round has to go up to N times as far as one machine would. The scaled merge
gives up to sqrt(N). The inner learning rate and the outer momentum each add a factor of N^(1/4). Adam's beta1 is raised
to the power N, so that it averages over as many of the job's samples as on one machine.

N is the sum of the machines' speeds, with the fastest as 1. For N = 1 nothing changes.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

SHORT_ROUND = 6
"""In longer rounds the outer momentum decays per step as it does in these. A longer memory would overshoot."""


class Scaling(NamedTuple):
    """What `auto_scale` applies. The defaults change nothing.

    Attributes:
        machines: N, the sum of the machines' speeds.
        lr_factor: multiplies the inner learning rate.
        beta1_power: the power to which Adam's beta1 is raised.
        outer_momentum: the Nesterov momentum of the outer optimizer, which the servers apply.
    """

    machines: float = 1.0
    lr_factor: float = 1.0
    beta1_power: int = 1
    outer_momentum: float = 0.0


def scaling_for(machines: float, sync_every: int) -> Scaling:
    """Return the factors for so many machines, and rounds of so many steps."""
    factor = machines**0.25
    momentum = 1 - 1 / factor  # lengthens a steady step by `factor`
    faded_momentum = momentum ** max(sync_every / SHORT_ROUND, 1)
    # A compiled optimizer recompiles for each new beta, so the power does not follow small changes of speed.
    return Scaling(machines, factor, round(machines), faded_momentum)


def count_machines(steps: Collection[int]) -> float:
    """Return N, given the steps that each worker has taken in one round."""
    if not any(steps):
        return float(len(steps))
    return sum(steps) / max(steps)
