"""The factors by which `auto_scale` adapts a job's optimizers to its number of machines.

N machines take 1/N of the steps each, so a round has to move the weights up to N times as far as one machine would. The
scaled merge gives up to sqrt(N). The inner learning rate and the outer momentum each add a factor of N^(1/4). Adam's
beta1 is raised to the power N, so that it averages over as many of the job's samples as on one machine.

That holds for orthogonal updates. A job that measures the gradient `diversity` multiplies the learning rate by the
`gain` instead, and its outer momentum lengthens the steps only while the gain is above 1. A job that divides its
accumulation into parts takes more and noisier steps, and needs only N / parts for its factors.

N is the sum of the machines' speeds, with the fastest as 1. For N = 1 nothing changes.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import NamedTuple

from kvstore.local_steps.auto_scale.gain import limited_gain

SHORT_ROUND = 6
"""The length, in undivided steps, beyond which the outer momentum is reduced.

In longer rounds it decays per step as it does in rounds of this length, because a longer memory would overshoot.
"""
RATE_EXPONENT = 0.6
"""The inner learning rate is divided by this power of the parts: about Adam's square-root rule for smaller batches."""
MOMENTUM_EXPONENT = 0.5
"""The outer momentum lengthens a steady step by this power of the parts. Restoring its whole length overshoots."""
FRESH_ROUND = 9
"""The length, in steps, beyond which results are stale enough to tolerate less momentum."""
MIN_MOMENTUM_EXPONENT = 0.3
"""The lower limit of the momentum's exponent, which falls in rounds that are longer than `FRESH_ROUND`."""
FIRST_BETA1_POWER = 4
"""The limit of beta1's power until the gain first exceeds 1.

Steps that overshoot need Adam's momentum to damp them. The limit never returns, because a higher beta1 would preserve
the oscillation that is in the momentum by then.
"""


class Scaling(NamedTuple):
    """The adjustments that `auto_scale` makes to the optimizers. The defaults change nothing.

    Attributes:
        machines: N, the sum of the machines' speeds, with the fastest as 1. Default: 1.0.
        lr_factor: The factor by which the inner learning rate is multiplied. Default: 1.0.
        beta1_power: The power to which Adam's beta1 is raised. Default: 1.
        outer_momentum: The Nesterov momentum of the outer optimizer, which the servers apply. Default: 0.0.

    Example:
        # gradkv launch -n 2 -- python example.py
        import numpy as np
        import kvstore

        kv = kvstore.create("dist_sync")
        local = kvstore.LocalSteps(kv, {"w": np.zeros(4, np.float32)}, sync_every=3, auto_scale=True)
        weights = local.start
        while local.steps < 6:
            learning_rate = 0.1 * local.scaling.lr_factor  # 0.119 with two machines
            weights["w"] -= learning_rate * (weights["w"] - 1)
            weights = local.step(weights)
        local.finish(weights)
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
    # For orthogonal updates, the learning rate and the outer momentum each contribute this factor.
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
        power_of_two = 1 << round(math.log2(max(wanted_power, parts)))
        beta1_power = min(round(machines), power_of_two)

    # A momentum of 1 - 1/x lengthens a steady step x times.
    freshness = math.sqrt(min(FRESH_ROUND / sync_every, 1))
    exponent = max(MOMENTUM_EXPONENT * freshness, MIN_MOMENTUM_EXPONENT)
    momentum = 1 - 1 / (momentum_factor * parts**exponent)

    # In rounds longer than `SHORT_ROUND` undivided steps, the momentum decays per step instead of per round.
    faded_momentum = momentum ** max(sync_every / parts / SHORT_ROUND, 1)

    return Scaling(machines, rate_factor * parts**-RATE_EXPONENT, beta1_power, faded_momentum)


def count_machines(steps: Collection[int]) -> float:
    """Return N, the sum of the workers' steps in one round divided by the fastest worker's.

    If no worker has taken a step, the result is the number of workers.
    """
    if not any(steps):
        return float(len(steps))
    return sum(steps) / max(steps)
