"""Straggler balancing: slower workers take fewer steps per round, so that all reach the round at the same time.

Each worker measures its throughput, and sends it with every round. The fastest takes `sync_every` steps until the next
round, and a worker of half its speed half as many. A pseudo-gradient is the total change of a worker's steps, so every
step of every worker has the same weight without any scaling.

The step count is that of the fastest worker: each step of a worker of half its speed advances it by two.
"""

from __future__ import annotations

from kvstore.local_steps.grid import Grid
from kvstore.local_steps.time_split import LapTimer, TimeSplit
from kvstore.piggyback import Piggyback
from kvstore.values.dtypes import NDArray

SPEEDS = "LocalSteps: speeds"
"""The store's key for the speeds. Checkpoints contain it."""
SPEED_SCALE = 1e6
"""Speeds are multiplied by this and sent as integers, which pass through any optimizer and compression unchanged."""


class Balancer(Piggyback):
    """Sets one worker's steps per round. The table has each rank's steps per 1e6 seconds, or 0."""

    def __init__(self, rank: int, workers: int, time: TimeSplit) -> None:
        super().__init__(SPEEDS, (workers,), key=SPEEDS)
        self._rank = rank
        self._relative_speed = 1.0
        self._laps = LapTimer(time)

    def next_step(self, steps: int, grid: Grid) -> int:
        """Return the step count after one more step of this worker."""
        start, length = grid.last_start(steps), grid.length(steps)
        own = max(round(self._relative_speed * length), 1)
        taken = -(-(steps - start) * own // length)  # this worker's steps in this round, rounded up
        return start + min(taken + 1, own) * length // own

    def restart_timer(self) -> None:
        """Do not count the time so far, in which a worker that has now caught up was starting or stalled."""
        self._laps.take()

    def before_round(self) -> NDArray:
        """Send this worker's speed, and start a new measurement."""
        lap = self._laps.take()
        self.own[self._rank] = SPEED_SCALE * lap.own_steps / max(lap.training_seconds, 1e-6)
        return self.own

    def after_round(self) -> None:
        """Set this worker's steps per round, with immediate effect."""
        super().after_round()
        # This worker's entry is 0 if the round has completed without it.
        speed = self.result[self._rank] or self.own[self._rank]
        self._relative_speed = speed / max(self.result.max(), speed) if speed else 1.0
