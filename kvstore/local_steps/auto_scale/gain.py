"""The *gain*: the factor of the inner learning rate that follows the rounds' updates. Pure.

A round's mean update has three shares. Noise, on which the machines disagree, bears a longer step. So does a direction
that *persists* into the next round. The rest is a direction in which each machine has gone far enough by itself, and
there a longer step overshoots. So the gain follows the sum of the first two shares.

Updates that mostly persist show a learning rate far below the best one, as tutorials have. The gain then rises further,
until the job goes as far as one machine would on the same data.
"""

from __future__ import annotations

import math

from kvstore.local_steps.auto_scale.division import ORTHOGONAL, disagreement

PERSISTENT = 0.5
"""Above this persistence, the script's rate counts as low. So it does if hardly any share overshoots."""
OVERSHOOTING = 0.25
"""With a smaller sum of disagreement and persistence, the steps are too long."""
DECAY = 0.85
"""What such a round leaves of a raised gain. Single rounds are noisy, and a low rate stays low."""
MERGE_EXPONENT = 0.4
"""The merge lengthens the mean by up to the diversity's square root. Counting on less makes up for a slow start."""
_JITTER = 1.05
"""The count of machines varies a little, which must not make a usual gain look raised."""


def persistence(cosine: float, beta1: float, length: int) -> float:
    """Return the cosine of successive mean updates, on a scale where pure noise has 0.

    Adam's momentum carries noise from a round of this `length` into the next.
    """
    of_noise = math.pow(beta1, 2 * length / 3)
    return (cosine - of_noise) / (1 - of_noise)


def usual_gain(machines: float, parts: float) -> float:
    """Return the gain for orthogonal updates. The outer momentum lengthens a step as much."""
    return math.pow(max(machines / parts, 1.0), 0.25)


def full_gain(machines: float, parts: float, diversity: float) -> float:
    """Return the gain that makes up for all missing steps, together with the merge and the outer momentum."""
    usual = usual_gain(machines, parts)
    return max(machines / (usual * math.sqrt(parts) * math.pow(diversity, MERGE_EXPONENT)), usual)


def limited_gain(gain: float, machines: float, parts: float, diversity: float) -> float:
    """The lowest gain cancels the outer momentum."""
    return min(max(gain, 1 / usual_gain(machines, parts)), full_gain(machines, parts, diversity))


def next_gain(gain: float, machines: float, parts: float, diversity: float, persists: float, may_raise: bool) -> float:
    """Return the gain after a round with this diversity and `persistence`."""
    if machines == 1:
        return 1.0
    usual = usual_gain(machines, parts)
    safe_share = disagreement(diversity, machines) + persists
    raised = 0.0
    if may_raise and (persists > PERSISTENT or safe_share > ORTHOGONAL):
        raised = gain / max(1 - persists, 1 / machines)  # the sum of all updates, if each kept this share of the last
    elif may_raise and gain > _JITTER * usual:
        raised = gain * DECAY if safe_share < OVERSHOOTING else gain
    base = math.pow(usual, min(2 * (safe_share - OVERSHOOTING), 1.0))
    return limited_gain(max(raised, base), machines, parts, diversity)
