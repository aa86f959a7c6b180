"""How many steps overlap with a round under `delay="auto"`, with a fixed `sync_every`. Pure.

Each worker measures its rounds in steps, and sends that with the next round. The delay is a function of the resulting
table alone. So all workers change it in the same step, and one that joins gets it with the global weights.

If rounds take longer than the longest delay, the workers agree in the same way on a step from which the model is split
into fragments. Each then has a third of the bytes, so a link may be three times as slow at the same staleness.
"""

from __future__ import annotations

import math
from collections import deque

from kvstore.local_steps.settings import Delay
from kvstore.local_steps.time_split import Flight, LapTimer, TimeSplit
from kvstore.piggyback import Piggyback
from kvstore.values.dtypes import NDArray
from kvstore.wording import setting

STALENESS_DIVISOR = 3
"""A result that is a third of `sync_every` late costs little accuracy, and one that is a whole round late much."""
MARGIN = 1.5
"""Rounds vary with packet loss, and waiting for one costs more than a few steps of staleness."""
LEAST_SECONDS_TO_SPLIT = 2.0
"""Each fragment pays for round trips and TCP's slow start again, which a shorter delay than this would not hide."""

_LONGER, _SHORTER, _SPLIT_AT = range(3)
"""The columns of the table: a worker's last two rounds, in steps, and the step at which it wants to split, or 0."""


def longest_delay(delay: Delay, sync_every: int) -> int:
    """Return the most steps that a round can overlap with."""
    if delay == "auto":
        return round(sync_every / STALENESS_DIVISOR)
    return delay


class AutoDelay(Piggyback):
    """`steps` is the delay: the longest one until a round has been measured, and then what the slowest link needs.

    The owner keeps `job_step` at the step count.
    """

    def __init__(self, sync_every: int, rank: int, workers: int, time: TimeSplit, may_split: bool = False) -> None:
        super().__init__("delay", (workers, 3))
        self.steps = self._longest = longest_delay("auto", sync_every)
        self.job_step = 0
        self.may_split = may_split and sync_every >= 2 * STALENESS_DIVISOR
        self._split_at = 0
        self._sync_every = sync_every
        self._rank = rank
        self._laps = LapTimer(time)
        self._round_seconds = 0.0
        self._recent: deque[float] = deque(maxlen=2)
        self._has_warned = False

    def note_round(self, flight: Flight) -> None:
        """Note how long a round of any fragment was in flight."""
        self._round_seconds = max(self._round_seconds, flight.seconds)

    def before_round(self) -> NDArray:
        lap = self._laps.take()
        seconds, steps = lap.training_seconds, lap.steps
        row = self.own[self._rank]
        row[_SPLIT_AT] = self._split_at  # repeated for workers that join
        if self._round_seconds and steps > 0 and seconds > 0:
            self._recent.append(self._round_seconds * steps / seconds)
            row[_LONGER] = math.ceil(MARGIN * max(self._recent))
            if len(self._recent) == 2:  # the first round is slower: it opens connections and loads kernels
                row[_SHORTER] = math.ceil(min(self._recent))
            would_help = row[_SHORTER] > self._longest and self._longest * seconds / steps >= LEAST_SECONDS_TO_SPLIT
            if self.may_split and would_help and not self._split_at:
                row[_SPLIT_AT] = (self.job_step // self._sync_every + 1) * self._sync_every
        self._round_seconds = 0.0
        return self.own

    def after_round(self) -> None:
        super().after_round()
        needed = int(self.result[:, _LONGER].max())
        self.steps = min(needed or self._longest, self._longest)
        wishes = self.result[:, _SPLIT_AT]
        is_unanimous = wishes[self.result[:, _SHORTER] > 0].all()  # else a straggler is the cause, not the link
        self._split_at = int(wishes.max()) if is_unanimous else 0

    def fragments_at(self, step: int) -> int:
        """Return the number of fragments in this step. It changes where a round begins and none is in flight."""
        return STALENESS_DIVISOR if 0 < self._split_at <= step else 1

    def forget_rounds(self) -> None:
        """The number of fragments has changed, so earlier rounds say nothing about the link."""
        self._recent.clear()
        self._round_seconds = 0.0
        self.own[self._rank, _SHORTER] = 0

    def take_warning(self) -> str | None:
        """Return, once, that the link is too slow to hide the rounds."""
        durations = [int(steps) for steps in self.result[:, _SHORTER] if steps]
        # A straggler makes the others' rounds long, but not its own. A slow link makes all of them long.
        if self._has_warned or self._split_at > self.job_step or min(durations, default=0) <= self._longest:
            return None
        self._has_warned = True
        enough = STALENESS_DIVISOR * max(durations)
        return (
            f"a round takes as long as {max(durations)} steps, and delay='auto' overlaps at most {self._longest} of "
            f"them with training, a third of sync_every={self._sync_every}. Training waits for the rest: "
            f"{setting('sync_every', enough)} or more would hide the rounds"
        )
