"""`Pace`: how many steps a worker makes between two rounds of `LocalSteps`, so that all are done at the same time.

Each worker measures how fast it computes, and tells the others with every round. The fastest makes `every` steps to the
next one, a worker of half its speed half as many. A worker pushes the total change that its steps made, so every step
of every worker has the same weight without any scaling.

Progress is counted in steps of the fastest worker: each step of a worker of half its speed advances the count by two.
"""

from __future__ import annotations

import time

import numpy as np

from kvstore.store import KVStore
from kvstore.values.dtypes import NDArray
from kvstore.values.progress import LAST_ROUND

PRECISE = 1e6
"""Speeds are multiplied by this and sent as integers, which pass through any optimizer and compression unchanged."""


class Pace:
    """The pace of one worker. `speeds`: steps per 1e6 seconds by rank, 0 where not known; a round writes them."""

    def __init__(self, every: int, rank: int, workers: int) -> None:
        self.speeds: NDArray = np.zeros(workers, np.int64)
        self._every, self._rank = every, rank
        self._mine = every  # this worker's steps per round
        self._made = 0
        self._busy = 0.0
        self._since = time.monotonic()

    def after(self, steps: int) -> int:
        """Return the progress after one more step of this worker, which adds about `every / _mine` to `steps`."""
        within = steps % self._every
        made = -(-within * self._mine // self._every)  # this worker's own steps in this round, rounded up
        return steps - within + min(made + 1, self._mine) * self._every // self._mine

    def count(self) -> None:
        self._busy += time.monotonic() - self._since
        self._made += 1

    def go_on(self) -> None:
        """Start timing the next step, which `count` ends. Time spent on communication in between is left out."""
        self._since = time.monotonic()

    def take_own_speed(self) -> NDArray:
        """Return what this worker adds to `speeds`, and begin to measure anew."""
        added = np.zeros_like(self.speeds)
        added[self._rank] = PRECISE * self._made / max(self._busy, 1e-6)
        self._made, self._busy = 0, 0.0
        return added

    def adapt_to_speeds(self) -> None:
        """Set this worker's steps per round from `speeds`, with immediate effect. No pull may be writing to them."""
        share = self.speeds[self._rank] / max(self.speeds.max(), 1)
        self._mine = max(round(share * self._every), 1) if share else self._every


def note_round(kv: KVStore, steps: int) -> None:
    """Record for checkpoints that the store's current round came after so many steps."""
    kv._user_state = {**kv._user_state, LAST_ROUND: f"{kv.round} {steps}"}


def steps_after(kv: KVStore, rounds: int, every: int) -> int:
    """Return the step count after so many rounds. Those since the last `note_round` count as `every` steps each."""
    noted, steps = map(int, str(kv._user_state.get(LAST_ROUND, "0 0")).split())
    return steps if rounds == noted else (steps // every + rounds - noted) * every
