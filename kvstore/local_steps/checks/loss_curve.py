"""Notices a training loss that ends well above its own best. Pure."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import pairwise
from statistics import fmean, median
from typing import NamedTuple

PARTS = 10
"""The run is divided into so many parts, whose mean losses are compared."""
STANDARD_ERRORS = 5
LEAST_RATIO = 0.05
"""Of the best loss."""
LEAST_SHARE = 0.1
"""Of the progress up to the best loss. Near 0, a large ratio means little."""
_MEDIAN_DIFFERENCE = 0.954
"""Of two independent normal variables, in their standard deviations."""


class Rise(NamedTuple):
    """`share`: how much of the run precedes the end of its best part."""

    best: float
    share: float
    last: float


def find_rise(losses: Sequence[float]) -> Rise | None:
    """`losses` has the mean of each round."""
    size = len(losses) // PARTS
    if not size:
        return None
    means = {end: fmean(losses[end - size : end]) for end in range(len(losses), size - 1, -size)}
    end = min(means, key=means.__getitem__)
    best = means[end]
    last = means[len(losses)]
    deviation = median(abs(after - before) for before, after in pairwise(losses)) / _MEDIAN_DIFFERENCE
    noise = STANDARD_ERRORS * deviation * math.sqrt(2 / size)
    if last - best <= max(noise, LEAST_RATIO * abs(best), LEAST_SHARE * (losses[0] - best)):
        return None
    return Rise(best, end / len(losses), last)
