"""Compares a loss with one machine's. `alone(k)` is that machine's loss with 1 / k of the data, and may be expensive.

Losses are taken as linear in the logarithm of the data between the two nearest runs, and beyond the outermost.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from statistics import median

SMALLEST_PART = 16

Curve = Callable[[int], float]


def share_of_data(loss: float, alone: Curve) -> float:
    """Return the share with which one machine reaches this loss.

    It is 0 for a run that diverged, and NaN if more data does not lower one machine's loss.
    """
    if not math.isfinite(loss):
        return 0.0
    part, doublings = _position(loss, alone)
    return float(2**doublings / part)


def at_same_loss(loss: float, alone: Curve, metric: Curve) -> float:
    """Return another metric of one machine, at the share of the data with which it reaches this loss."""
    part, doublings = _position(loss, alone)
    return metric(part) + doublings * (metric(part // 2) - metric(part))


def median_worth(worths: Sequence[float]) -> float:
    return math.nan if any(map(math.isnan, worths)) else median(worths)


def geometric_mean(worths: Sequence[float]) -> float:
    """Unlike that of `statistics`, it accepts 0 and NaN."""
    return float(math.prod(worths) ** (1 / len(worths)))


def _position(loss: float, alone: Curve) -> tuple[int, float]:
    """Return a part of the data, and how often it has to double for this loss."""
    part = 2
    while alone(part) < loss and part < SMALLEST_PART:
        part *= 2
    gain = alone(part) - alone(part // 2)
    return part, (alone(part) - loss) / gain if gain > 0 else math.nan
