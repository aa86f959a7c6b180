"""The *gain*: the factor of the inner learning rate that follows the rounds' updates.

A round's mean update has three shares. Noise, on which the machines disagree, tolerates a longer step. So does a
direction that *persists* into the next round. The rest is a direction in which each machine has already gone far
enough, so that a longer step overshoots. The gain therefore follows the sum of the first two shares.

Updates that mostly persist show a learning rate far below the best one, as tutorials often have. The gain then rises
further, until the job moves the weights as far as one machine would on the same data.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math

ORTHOGONAL = 0.9
"""The sum of disagreement and persistence above which hardly any share of the update overshoots."""
PERSISTENT = 0.5
"""The persistence above which the script's rate counts as low. It also does if hardly any share overshoots."""
OVERSHOOTING = 0.25
"""The sum of disagreement and persistence below which the steps count as too long."""
DECAY = 0.85
"""The factor by which an overshooting round lowers a raised gain. Single rounds are noisy, and a low rate stays low."""
MERGE_EXPONENT = 0.4
"""The power of the diversity by which the merge is assumed to lengthen the mean update.

The merge gives up to the square root. Assuming less compensates for a slow start.
"""
_JITTER = 1.05
"""The ratio to the usual gain above which a gain counts as raised, since the count of machines varies a little."""


def disagreement(diversity: float, machines: float) -> float:
    """Rescale the gradient diversity of several machines to 0 for equal updates, and 1 for orthogonal ones."""
    return (diversity - 1) / (machines - 1)


def persistence(cosine: float, beta1: float, length: int) -> float:
    """Rescale the cosine between successive mean updates so that pure noise gives 0, and equal updates give 1.

    Noise has a positive cosine, because Adam's momentum `beta1` carries it from a round of `length` steps into the
    next.
    """
    noise_cosine = math.pow(beta1, 2 * length / 3)
    return (cosine - noise_cosine) / (1 - noise_cosine)


def usual_gain(machines: float, parts: float) -> float:
    """Return the gain for orthogonal updates: (machines / parts)^(1/4), but at least 1.

    The outer momentum lengthens a step by the same factor.
    """
    return math.pow(max(machines / parts, 1.0), 0.25)


def full_gain(machines: float, parts: float, diversity: float) -> float:
    """Return the gain that compensates for all missing steps, together with the merge and the outer momentum.

    It is `machines / (usual_gain * sqrt(parts) * diversity**MERGE_EXPONENT)`, and at least `usual_gain`.
    """
    usual = usual_gain(machines, parts)
    return max(machines / (usual * math.sqrt(parts) * math.pow(diversity, MERGE_EXPONENT)), usual)


def limited_gain(gain: float, machines: float, parts: float, diversity: float) -> float:
    """Clamp `gain` to between the inverse of `usual_gain`, which cancels the outer momentum, and `full_gain`."""
    return min(max(gain, 1 / usual_gain(machines, parts)), full_gain(machines, parts, diversity))


def next_gain(gain: float, machines: float, parts: float, diversity: float, persists: float, may_raise: bool) -> float:
    """Return the gain for the next round, which rises while updates are noisy or persist, and falls if they overshoot.

    Args:
        gain: The gain so far.
        machines: N, the sum of the machines' speeds. For one machine, the result is 1.
        parts: The number of parts of the accumulation.
        diversity: The round's gradient diversity.
        persists: The round's `persistence`.
        may_raise: Whether the gain may exceed `usual_gain`. It must not during a warm-up.
    """
    if machines == 1:
        return 1.0

    usual = usual_gain(machines, parts)

    # Noise and a persistent direction are the shares of the update that tolerate a longer step.
    safe_share = disagreement(diversity, machines) + persists

    # A low learning rate is raised further. A raised gain stays until a round overshoots.
    raised = 0.0
    if may_raise and (persists > PERSISTENT or safe_share > ORTHOGONAL):
        # This is the sum of all future updates, if each kept this share of the previous one.
        raised = gain / max(1 - persists, 1 / machines)
    elif may_raise and gain > _JITTER * usual:
        raised = gain * DECAY if safe_share < OVERSHOOTING else gain

    # The base gain is 1 at `OVERSHOOTING`, lower below it, and reaches the usual gain at a safe share 0.5 above it.
    exponent = min(2 * (safe_share - OVERSHOOTING), 1.0)
    base = math.pow(usual, exponent)
    return limited_gain(max(raised, base), machines, parts, diversity)
