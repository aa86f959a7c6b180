"""Accounts for how a worker's time divides into training and rounds. The caller supplies all clock readings.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple


class Lap(NamedTuple):
    """The increase of each counter of a `TimeSplit` over an interval.

    `overlapped_seconds` and `overlapped_steps` are the part of the training that ran while a round was in flight.
    """

    training_seconds: float
    blocked_seconds: float
    waited_seconds: float
    steps: int
    own_steps: int
    overlapped_seconds: float
    overlapped_steps: int
    undivided_steps: float

    @property
    def background_seconds(self) -> float:
        """The extra seconds that the steps overlapping a round took, compared with the mean of the other steps.

        It is never negative, and is 0 if all steps overlapped.
        """
        other_steps = self.own_steps - self.overlapped_steps
        if not other_steps:
            return 0.0
        usual_step_seconds = (self.training_seconds - self.overlapped_seconds) / other_steps
        return max(self.overlapped_seconds - self.overlapped_steps * usual_step_seconds, 0.0)


class TimeSplit:
    """Counters that divide one worker's time into training and being blocked by rounds.

    The time between `block` and `unblock` is blocked, and all other time is training. These calls may nest, so that a
    binding can add its own part of a round.

    Attributes:
        waited_seconds: The part of `blocked_seconds` that was spent waiting for results. The rest is CPU overhead.
        straggler_seconds: The part of `waited_seconds` in which the servers waited for another worker.
        last_idle: The `RoundTiming.idle_seconds` of the last round.
        least_idle: The smallest `last_idle` of all workers, which the caller sets. The slowest worker waits for no
            other, so this is the time of the network and the servers. The scheduler divides the time in the same way.
        steps, own_steps: The job's steps and this worker's, which differ under `balance`.
        undivided_steps: `own_steps` in units of the samples in the script's whole step. A rate in this unit predicts
            the duration of steps with other parts until they are measured. It says nothing about a speed-up.
        is_overlapped: Whether a round is pending. The caller sets it within a block.
        shortest_step: The duration of the shortest step, in seconds. The mean of the first steps would include
            compilation and allocations.
    """

    def __init__(self, now: float) -> None:
        """Start all counters at zero, and count the time from `now` on as training."""
        self.training_seconds = 0.0
        self.blocked_seconds = 0.0
        self.waited_seconds = 0.0
        self.straggler_seconds = 0.0
        self.last_idle: float | None = None
        self.least_idle = math.inf
        self._last_wait = 0.0  # The part of the last wait that is not yet attributed to stragglers.

        self.steps = 0
        self.own_steps = 0
        self.undivided_steps = 0.0
        self.is_overlapped = False
        self._overlapped_seconds = 0.0
        self._overlapped_steps = 0

        self.shortest_step = math.inf
        self._trained_at_step_end = 0.0  # The total training time when the last step ended.
        self._since = now  # When the current interval of training or blocking began.
        self._depth = 0  # The number of nested `block` calls. It is 0 during training.
        self._waited_in_block = 0.0

    def count_step(self, job_steps: int, parts: float | None) -> None:
        """Count one step of this worker, which has advanced the job's step count by `job_steps`.

        The worker has trained one of the `parts` of the script's step, or nothing if that is None. A trained step
        counts as overlapped if a round is pending.
        """
        self.steps += job_steps
        if parts is None:
            return

        self.own_steps += 1
        self.undivided_steps += 1 / parts
        if self.is_overlapped:
            self._overlapped_steps += 1

    def seconds_in_step(self, now: float) -> float:
        """Return the seconds of training since the last `note_step_end`, without the blocked time."""
        # Outside a block, the current interval is training that has not been added to the counter yet.
        uncounted = 0.0 if self._depth else now - self._since
        return self.training_seconds + uncounted - self._trained_at_step_end

    def note_step_end(self, now: float) -> None:
        """Mark the end of a training step at time `now`, and update `shortest_step`."""
        seconds = self.seconds_in_step(now)
        if seconds > 0:
            self.shortest_step = min(self.shortest_step, seconds)
        self._trained_at_step_end += seconds

    @contextmanager
    def blocking(self, clock: Callable[[], float]) -> Iterator[None]:
        """Count the time of the enclosed code as blocked by a round instead of as training."""
        self.block(clock())
        try:
            yield
        finally:
            self.unblock(clock())

    @contextmanager
    def waiting(self, clock: Callable[[], float]) -> Iterator[None]:
        """Record the time of the enclosed code as a wait for results. Use it within a block."""
        began = clock()
        try:
            yield
        finally:
            self.note_wait(clock() - began)

    def block(self, now: float) -> None:
        """Begin a blocked interval. The outermost call adds the time since the last block to the training time."""
        self._depth += 1
        if self._depth == 1:
            self.training_seconds += now - self._since
            if self.is_overlapped:
                self._overlapped_seconds += now - self._since
            self._since = now

    def note_wait(self, seconds: float) -> None:
        """Record a wait for results within the current block.

        It is added to `waited_seconds` only when the block ends, so that both fall into the same lap.
        """
        self._waited_in_block += seconds
        self._last_wait = seconds

    def note_round(self, flight: RoundTiming) -> None:
        """Record a round's idle time, and attribute the part above `least_idle` to stragglers, up to the last wait.

        Call this for each round that the last wait was for.
        """
        self.last_idle = flight.idle_seconds
        excess_idle = max(flight.idle_seconds - self.least_idle, 0.0)
        for_stragglers = min(excess_idle, self._last_wait)
        self.straggler_seconds += for_stragglers
        self._last_wait -= for_stragglers

    def unblock(self, now: float) -> None:
        """End a blocked interval. The outermost call adds its duration and its waits to the counters."""
        self._depth -= 1
        if self._depth == 0:
            self.blocked_seconds += now - self._since
            self.waited_seconds += self._waited_in_block
            self._since = now
            self._waited_in_block = 0.0

    def totals(self) -> Lap:
        """Return the current values of all counters as a `Lap`.

        The interval that is still in progress is not included.
        """
        return Lap(
            training_seconds=self.training_seconds,
            blocked_seconds=self.blocked_seconds,
            waited_seconds=self.waited_seconds,
            steps=self.steps,
            own_steps=self.own_steps,
            overlapped_seconds=self._overlapped_seconds,
            overlapped_steps=self._overlapped_steps,
            undivided_steps=self.undivided_steps,
        )


class LapTimer:
    """Measures how much the counters of a `TimeSplit` increase between calls of `take`."""

    def __init__(self, time: TimeSplit) -> None:
        """Begin the first lap at the current counters of `time`."""
        self._time = time
        self._last = time.totals()

    def take(self) -> Lap:
        """Return the increase of the counters since the last call, or since construction, and start a new lap."""
        before = self._last
        self._last = self._time.totals()
        return Lap._make(new - old for new, old in zip(self._last, before, strict=True))


class RoundTiming(NamedTuple):
    """The durations of one round's exchange with the servers.

    Attributes:
        seconds: How long the round was in flight.
        idle_seconds: The part of that time in which the push was done and no result had arrived yet.
        push_seconds: How long the push took.
    """

    seconds: float = 0.0
    idle_seconds: float = 0.0
    push_seconds: float = 0.0
