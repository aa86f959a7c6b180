"""Detects a worker whose evaluations or checkpoints hold up the others.

`balance` gives a slow worker fewer steps, but it evaluates as much as the others. Scripts evaluate at the common steps,
which no worker skips. So a *pause* is the time by which the step after a common step exceeds the worker's usual step.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Mapping
from statistics import median
from typing import NamedTuple

MIN_EXCESS_SHARE = 0.1
"""The smallest excess of pauses that is reported, as a fraction of the job's time."""
MIN_EXCESS_SECONDS = 5.0
"""The smallest excess of pauses that is reported, in seconds."""
_RECENT_STEPS = 9
"""The number of recent steps whose median is the usual duration of a step."""


class Holdup(NamedTuple):
    """A worker that holds up the job, and the total seconds by which its pauses exceeded each round's shortest."""

    rank: int
    seconds: float


class PauseTracker:
    """Measures this worker's pauses, and adds up how much longer each worker pauses than the others."""

    def __init__(self) -> None:
        self._recent: deque[float] = deque(maxlen=_RECENT_STEPS)  # The durations of recent steps without a pause.
        self._own = 0.0  # This worker's seconds of pauses since `take_own`.

        # By rank, the seconds above each round's shortest pause.
        self._excess: defaultdict[int, float] = defaultdict(float)
        self._named: set[int] = set()  # The ranks that were already reported.

    def note_step(self, seconds: float, follows_common_step: bool) -> None:
        """Record a step's duration, either as one of the recent usual steps or as a step with a pause.

        After a common step, its excess over the median of recent steps is added to this worker's pauses, and it does
        not count among the recent steps. It is ignored if there are none yet.
        """
        if not follows_common_step:
            self._recent.append(seconds)
        elif self._recent:
            self._own += max(seconds - median(self._recent), 0.0)

    def take_own(self) -> float:
        """Return the seconds of this worker's pauses since the last call, and reset them."""
        seconds = self._own
        self._own = 0.0
        return seconds

    def after_round(self, pauses: Mapping[int, float], job_seconds: float) -> Holdup | None:
        """Add up each worker's excess over the round's shortest pause, and return a worker to warn about, or None.

        A worker is returned only once, when its total reaches both `MIN_EXCESS_SECONDS` and `MIN_EXCESS_SHARE` of
        `job_seconds`. `pauses` has the seconds by rank, for the workers that have trained in the round.
        """
        shortest = min(pauses.values(), default=0.0)
        for rank, seconds in pauses.items():
            self._excess[rank] += seconds - shortest

        threshold = max(MIN_EXCESS_SECONDS, MIN_EXCESS_SHARE * job_seconds)
        for rank in pauses:
            if rank not in self._named and self._excess[rank] >= threshold:
                self._named.add(rank)
                return Holdup(rank, self._excess[rank])
        return None
