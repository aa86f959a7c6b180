"""The scaling rule: the factors by which `auto_scale` adapts a job's optimizers to its N machines.

A machine that takes one of m parts of the script's step has noisier gradients than one machine alone. So its learning
rate is divided by the square root of m, which is Adam's usual rule for smaller batches. The outer momentum acts on the
less noisy mean, and lengthens a steady step by the cube root of N. Adam's beta1 is raised to the power N, so that it
averages over as many of the job's samples as on one machine.

No constant factor suits both a low and a high learning rate. So the rate is also multiplied by the *gain*, which rises
while the rounds' mean updates keep their direction, and falls while they reverse it.

N is the sum of the machines' speeds, with the fastest as 1. For N = 1 nothing changes.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import NamedTuple

MOMENTUM_EXPONENT = 1 / 3
"""The power of the machines by which the outer momentum lengthens a steady step. Their square root overshoots."""
GAIN_MEMORY = 0.9
"""The power to which each round raises the gain, so that it returns to 1 unless the updates keep it away."""
SHORT_ROUND = 6
"""The length, in undivided steps, beyond which the outer momentum is reduced.

In longer rounds it decays per step as it does in rounds of this length, because a longer memory would overshoot.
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
            learning_rate = 0.1 * local.scaling.lr_factor
            weights["w"] -= learning_rate * (weights["w"] - 1)
            weights = local.step(weights)
        local.finish(weights)
    """

    machines: float = 1.0
    lr_factor: float = 1.0
    beta1_power: int = 1
    outer_momentum: float = 0.0


def scaling_for(machines: float, sync_every: int, parts: float = 1.0, gain: float = 1.0) -> Scaling:
    """Return the factors for the learning rate and beta1, and the outer momentum, that a job applies.

    Args:
        machines: N, the sum of the machines' speeds, with the fastest as 1.
        sync_every: The number of steps in the round.
        parts: The number of optimizer steps into which each machine divides the script's step.
        gain: The factor of the learning rate that follows the updates. It is limited to the range for these machines.
    """
    gain = limited_gain(gain, machines)
    lr_factor = gain / math.sqrt(parts)

    # A gain below 1 also reduces the momentum. Workers that converge within a round go as far at a lower rate, so that
    # alone would not end the overshooting.
    lengthening = max(math.pow(machines, MOMENTUM_EXPONENT) * min(gain, 1.0), 1.0)

    # A momentum of 1 - 1/x lengthens a steady step x times. In long rounds, it decays per step instead of per round.
    momentum = 1 - 1 / lengthening
    faded_momentum = math.pow(momentum, max(sync_every / parts / SHORT_ROUND, 1))

    return Scaling(machines, lr_factor, round(machines), faded_momentum)


def limited_gain(gain: float, machines: float) -> float:
    """Clamp `gain` to the range in which it may move. For one machine, that is 1.

    The lowest gain leaves no outer momentum. With the highest, the gain and the momentum together lengthen a step
    `machines` times. Noisy updates then go as far as one machine's, even if the merge adds nothing.
    """
    momentum_factor = math.pow(machines, MOMENTUM_EXPONENT)
    return max(min(gain, machines / momentum_factor), 1 / momentum_factor)


def persistence(cosine: float, beta1: float, length: int) -> float:
    """Rescale the cosine between successive mean updates so that Adam's momentum gives 0, and equal updates give 1.

    The momentum `beta1` carries a share of each update over the `length` steps of a round, at any learning rate.

    Pure noise has a somewhat higher cosine than that share. Training pulls noise back even at a low rate, so taking
    pure noise for 0 would lower rates that should rise.
    """
    carried = math.pow(beta1, length)
    return (cosine - carried) / (1 - carried)


def next_gain(gain: float, machines: float, persists: float, may_raise: bool) -> float:
    """Return the gain for the next round, which rises if the last update has kept its direction, and otherwise falls.

    Args:
        gain: The gain so far.
        machines: N, the sum of the machines' speeds.
        persists: The round's `persistence`.
        may_raise: Whether the gain may exceed 1. It must not during a warm-up, whose low rate is intended.
    """
    # The square is the share of the update that the previous one explains. It ignores a slight persistence, which noisy
    # updates show even at a high learning rate. If this share were kept in each round, all future updates would add up
    # to 1 / (1 - share) of one.
    share = math.copysign(persists**2, persists)
    wanted = math.pow(gain, GAIN_MEMORY) / (1 - share) if share < 1 else math.inf
    return limited_gain(wanted if may_raise else min(wanted, 1.0), machines)


def count_machines(steps: Collection[int]) -> float:
    """Return N, the sum of the workers' steps in one round divided by the fastest worker's.

    If no worker has taken a step, the result is the number of workers.
    """
    if not any(steps):
        return float(len(steps))
    return sum(steps) / max(steps)
