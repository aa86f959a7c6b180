"""Straggler balancing: slower workers take fewer steps per round, so that all reach the round at the same time.

Each worker measures its throughput, and sends it with every round. The fastest takes `sync_every` steps until the next
round, and a worker of half its speed half as many. A pseudo-gradient is the total change of a worker's steps, so every
step of every worker has the same weight without any scaling.

The step count is that of the fastest worker: each step of a worker of half its speed advances it by two.
"""

from __future__ import annotations

import time

import numpy as np

from kvstore.local_steps.riders import Rider
from kvstore.values.dtypes import NDArray

SPEEDS = "LocalSteps: speeds"
"""The store's key for `Balancer.speeds`."""
SPEED_SCALE = 1e6
"""Speeds are multiplied by this and sent as integers, which pass through any optimizer and compression unchanged."""


class Balancer(Rider):
    """Sets one worker's steps per round. `speeds` has steps per 1e6 seconds by rank, or 0; each round writes them."""

    def __init__(self, sync_every: int, rank: int, workers: int) -> None:
        self.speeds: NDArray = np.zeros(workers, np.int64)
        self.name, self.key, self.table = SPEEDS, SPEEDS, self.speeds
        self._sync_every, self._rank = sync_every, rank
        self._steps_per_round = sync_every
        self._own_speed = 0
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

    def take_measurement(self) -> NDArray:
        """Return this worker's contribution to `speeds`, and start a new measurement."""
        contribution = np.zeros_like(self.speeds)
        contribution[self._rank] = SPEED_SCALE * self._timed_steps / max(self._timed_seconds, 1e-6)
        self._own_speed, self._timed_steps, self._timed_seconds = contribution[self._rank], 0, 0.0
        return contribution

    def before_round(self) -> NDArray:
        return self.take_measurement()

    def after_round(self) -> None:
        self.rebalance()

    def rebalance(self) -> None:
        """Set this worker's steps per round from `speeds`, with immediate effect. No pull may be writing to them."""
        own = self.speeds[self._rank] or self._own_speed  # 0 if the round has completed without this worker
        relative = own / max(self.speeds.max(), own, 1)
        self._steps_per_round = max(round(relative * self._sync_every), 1) if relative else self._sync_every
