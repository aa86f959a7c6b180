"""The rule of `auto_scale`, which scales a job to its machines. Pure.

N machines take 1/N of the steps each, so a round has to go up to N times as far as one machine would. The scaled merge
gives up to sqrt(N). The inner learning rate and the outer momentum each add a factor of N^(1/4). Adam's beta1 is raised
to the power N, so that it averages over as many of the job's samples as on one machine.

That holds for orthogonal updates. A job that measures the gradient `diversity` multiplies the learning rate by the
`gain` instead, and its outer momentum lengthens the steps only while that is above 1. A job that takes more steps by a
`division` into parts needs only N / parts for its factors, and has noisier steps.

N is the sum of the machines' speeds, with the fastest as 1. For N = 1 nothing changes.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import NamedTuple

from kvstore.local_steps.auto_scale.gain import limited_gain

SHORT_ROUND = 6
"""In longer rounds the outer momentum decays per step as it does in these. A longer memory would overshoot."""
RATE_EXPONENT = 0.6
"""This power of the parts divides the inner learning rate: about the square-root rule for Adam on a smaller batch."""
MOMENTUM_EXPONENT = 0.5
"""The outer momentum lengthens a steady step by this power of the parts. Restoring its whole length overshoots."""
FRESH_ROUND = 9
LEAST_MOMENTUM_EXPONENT = 0.3
"""Longer rounds than `FRESH_ROUND` have staler results, which bear less momentum. Their exponent falls to this one."""
FIRST_BETA1_POWER = 4
"""The limit until a job `has_gained`. Steps that overshoot need Adam's momentum to damp them. The limit never returns:
a higher beta1 would keep the oscillation that is in the momentum by then."""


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


def scaling_for(
    machines: float,
    sync_every: int,
    diversity: float | None = None,
    parts: float = 1.0,
    *,
    gain: float = 1.0,
    has_gained: bool = False,
) -> Scaling:
    """Return the factors for the learning rate and beta1, and the outer momentum, that a job applies.

    Args:
        machines: N, the sum of the machines' speeds, with the fastest as 1.
        sync_every: The number of steps in the round.
        diversity: The gradient diversity, or None if the job does not measure it. Updates then count as orthogonal.
        parts: The number of optimizer steps into which each machine divides the script's accumulation.
        gain: The factor of the learning rate that follows the updates. It applies only with a `diversity`.
        has_gained: Whether the gain has ever been above 1.
    """
    usual_factor = max(machines / parts, 1.0) ** 0.25

    if diversity is None:
        rate_factor = usual_factor
        momentum_factor = usual_factor
        beta1_power = round(machines)
    else:
        rate_factor = limited_gain(gain, machines, parts, diversity)
        momentum_factor = usual_factor if gain > 1 else 1.0

        # A compiled optimizer recompiles for each new beta1, so the power takes only a few values.
        wanted_power = machines if has_gained else min(machines, FIRST_BETA1_POWER)
        beta1_power = min(round(machines), 1 << round(math.log2(max(wanted_power, parts))))

    # A momentum of 1 - 1/x lengthens a steady step x times.
    exponent = max(MOMENTUM_EXPONENT * math.sqrt(min(FRESH_ROUND / sync_every, 1)), LEAST_MOMENTUM_EXPONENT)
    momentum = 1 - 1 / (momentum_factor * parts**exponent)
    faded_momentum = momentum ** max(sync_every / parts / SHORT_ROUND, 1)

    return Scaling(machines, rate_factor * parts**-RATE_EXPONENT, beta1_power, faded_momentum)


def count_machines(steps: Collection[int]) -> float:
    """Return N, given the steps that each worker has taken in one round."""
    if not any(steps):
        return float(len(steps))
    return sum(steps) / max(steps)
