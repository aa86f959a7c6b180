"""Notices a worker whose evaluations or checkpoints hold up the others. Pure.

`balance` gives a slow worker fewer steps, but it evaluates as much as the others. Scripts do that at the common steps.
So a *pause* is the time by which the step after a common step is longer than the worker's usual one.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Mapping
from statistics import median
from typing import NamedTuple

LEAST_SHARE = 0.1
"""Of the job's time."""
LEAST_SECONDS = 5.0
_RECENT_STEPS = 9


class Holdup(NamedTuple):
    rank: int
    seconds: float


class Pauses:
    def __init__(self) -> None:
        self._recent: deque[float] = deque(maxlen=_RECENT_STEPS)
        self._own = 0.0
        self._excess: defaultdict[int, float] = defaultdict(float)
        self._named: set[int] = set()

    def note_step(self, seconds: float, follows_common_step: bool) -> None:
        if not follows_common_step:
            self._recent.append(seconds)
        elif self._recent:
            self._own += max(seconds - median(self._recent), 0.0)

    def take_own(self) -> float:
        """Return this worker's pauses since the last call."""
        own = self._own
        self._own = 0.0
        return own

    def after_round(self, pauses: Mapping[int, float], job_seconds: float) -> Holdup | None:
        """Take those of the workers that have trained in a round. Return a worker to name, once for each."""
        shortest = min(pauses.values(), default=0.0)
        for rank, seconds in pauses.items():
            self._excess[rank] += seconds - shortest
            if rank not in self._named and self._excess[rank] >= max(LEAST_SECONDS, LEAST_SHARE * job_seconds):
                self._named.add(rank)
                return Holdup(rank, self._excess[rank])
        return None
