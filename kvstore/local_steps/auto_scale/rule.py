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

from kvstore.local_steps.auto_scale.division import AGREEING, GAIN_VERSION, RULE_VERSION, disagreement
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
    version: int = RULE_VERSION,
    gain: float = 1.0,
    has_gained: bool = False,
) -> Scaling:
    """Return the factors for so many machines, and rounds of so many steps.

    `has_gained`: the gain is above 1, or has been.
    """
    is_earlier_rule = version < GAIN_VERSION
    for_momentum = for_beta1 = machines
    if diversity is not None and is_earlier_rule:
        for_momentum = for_beta1 = _independent_machines(machines, diversity)
    elif diversity is not None:
        for_momentum = machines if gain > 1 else 1.0
        for_beta1 = machines if has_gained else min(machines, FIRST_BETA1_POWER)
    factor = max(min(for_momentum, machines / parts), 1.0) ** 0.25
    rate_exponent, momentum_exponent = _exponents(sync_every, version)
    momentum = 1 - 1 / (factor * parts**momentum_exponent)  # lengthens a steady step by that divisor
    faded_momentum = momentum ** max(sync_every / parts / SHORT_ROUND, 1)
    # A compiled optimizer recompiles for each new beta, so the power takes only a few values.
    power = round(machines)
    if diversity is not None:
        power = min(power, 1 << round(math.log2(max(for_beta1, parts))))
        factor = factor if is_earlier_rule else limited_gain(gain, machines, parts, diversity)
    return Scaling(machines, factor * parts**-rate_exponent, power, faded_momentum)


def _exponents(sync_every: int, version: int) -> tuple[float, float]:
    """Return the powers of the parts that divide the inner learning rate, and that lengthen a steady outer step."""
    if version < 2:
        return 0.5, 0.3
    return RATE_EXPONENT, max(MOMENTUM_EXPONENT * math.sqrt(min(FRESH_ROUND / sync_every, 1)), LEAST_MOMENTUM_EXPONENT)


def _independent_machines(machines: float, diversity: float) -> float:
    """Return what replaces N in jobs that gradkv 0.7 or 0.8 has begun. It is small where updates mostly agree."""
    if machines == 1:
        return 1.0
    return 1 + (machines - 1) * min(disagreement(diversity, machines) / AGREEING, 1.0) ** 3


def count_machines(steps: Collection[int]) -> float:
    """Return N, given the steps that each worker has taken in one round."""
    if not any(steps):
        return float(len(steps))
    return sum(steps) / max(steps)
