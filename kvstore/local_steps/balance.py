"""Straggler balancing: slower workers take fewer steps per round, so that all reach the round at the same time.

Each worker measures its throughput, and sends it with every round. The fastest takes `sync_every` steps until the next
round, and a worker of half its speed half as many. A pseudo-gradient is the total change of a worker's steps, so every
step of every worker has the same weight without any scaling.

The step count is that of the fastest worker: each step of a worker of half its speed advances it by two.
"""

from __future__ import annotations

import time

from kvstore.piggyback import Piggyback
from kvstore.values.dtypes import NDArray

SPEEDS = "LocalSteps: speeds"
"""The store's key for the speeds. Checkpoints contain it."""
SPEED_SCALE = 1e6
"""Speeds are multiplied by this and sent as integers, which pass through any optimizer and compression unchanged."""


class Balancer(Piggyback):
    """Sets one worker's steps per round. The table has each rank's steps per 1e6 seconds, or 0."""

    def __init__(self, sync_every: int, rank: int, workers: int) -> None:
        super().__init__(SPEEDS, (workers,), key=SPEEDS)
        self._sync_every, self._rank = sync_every, rank
        self._steps_per_round = sync_every
        self._timed_steps = 0
        self._timed_seconds = 0.0
        self._step_started = time.monotonic()

    def next_step(self, steps: int) -> int:
        """Return the step count after one more step of this worker."""
        every, own = self._sync_every, self._steps_per_round
        within_round = steps % every
        taken = -(-within_round * own // every)  # this worker's steps in this round, rounded up
        return steps - within_round + min(taken + 1, own) * every // own

    def start_timer(self) -> None:
        """Start timing the next step. Communication between `stop_timer` and this call is not counted."""
        self._step_started = time.monotonic()

    def stop_timer(self) -> None:
        self._timed_seconds += time.monotonic() - self._step_started
        self._timed_steps += 1

    def before_round(self) -> NDArray:
        """Send this worker's speed, and start a new measurement."""
        self.own[self._rank] = SPEED_SCALE * self._timed_steps / max(self._timed_seconds, 1e-6)
        self._timed_steps, self._timed_seconds = 0, 0.0
        return self.own

    def after_round(self) -> None:
        """Set this worker's steps per round, with immediate effect."""
        super().after_round()
        # This worker's entry is 0 if the round has completed without it.
        speed = self.result[self._rank] or self.own[self._rank]
        if speed:
            relative = speed / max(self.result.max(), speed)
            self._steps_per_round = max(round(relative * self._sync_every), 1)
        else:
            self._steps_per_round = self._sync_every
