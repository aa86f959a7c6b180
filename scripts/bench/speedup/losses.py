"""The held-out losses of one machine and of DDP. They depend neither on the link nor on gradkv's source."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

from scripts.accuracy.worth.cache import Cache
from scripts.accuracy.worth.run import Run
from scripts.bench.speedup.case import CURVE_POINTS

PARTS = (4, 2, 4 / 3)
"""Divisors of the data, for one machine's shorter runs."""


def full_run(cache: Cache, run: Run) -> dict[str, Any]:
    """Return one machine's result on all of the data."""
    return cache.result(replace(run, options={"part": 1, "points": CURVE_POINTS}))


def baseline(cache: Cache, run: Run) -> list[tuple[int, float]]:
    """Return the steps and the loss of one machine's runs, the shortest first."""
    results = [cache.result(replace(run, options={"part": part})) for part in PARTS] + [full_run(cache, run)]
    return [(result["steps"], result["loss"]) for result in results]


def best_ddp(cache: Cache, run: Run, machines: int) -> dict[str, Any]:
    """Return the run with the better of two values for Adam's beta1."""
    if machines == 1:
        return full_run(cache, run)
    choices = [{"workers": machines, "scale_beta1": scaled, "points": CURVE_POINTS} for scaled in (False, True)]
    results = [cache.result(replace(run, method="ddp", options=options)) for options in choices]
    return min(results, key=lambda result: (math.isnan(result["loss"]), result["loss"]))
