"""How a worker's time divides into training and rounds. Pure."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple


class Lap(NamedTuple):
    """The growth of each counter of a `TimeSplit` over some time."""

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
        """How much longer the steps took that overlapped with a round, compared with the others."""
        other_steps = self.own_steps - self.overlapped_steps
        if not other_steps:
            return 0.0
        usual = (self.training_seconds - self.overlapped_seconds) / other_steps
        return max(self.overlapped_seconds - self.overlapped_steps * usual, 0.0)


class TimeSplit:
    """Calls of `block` and `unblock` may nest, so that a binding can add its own part of a round.

    Attributes:
        waited_seconds: the part of `blocked_seconds` that was spent waiting for results. The rest is CPU overhead.
        straggler_seconds: the part of `waited_seconds` in which the servers waited for another worker.
        last_idle: the `idle_seconds` of the last round.
        least_idle: the least `last_idle` of all workers, which the caller sets. The slowest worker waits for no other,
            so this is the time of the network and the servers. The scheduler divides the time in the same way.
        steps, own_steps: the job's and this worker's, which differ under `balance`. The caller counts them.
        undivided_steps: `own_steps` in steps of the script's whole accumulation, whose duration does not change.
        is_overlapped: whether a round is pending. The caller sets it within a block.
        shortest_step: in seconds. The mean of the first steps would include compilation and allocations.
    """

    def __init__(self, now: float) -> None:
        self.training_seconds = 0.0
        self.blocked_seconds = 0.0
        self.waited_seconds = 0.0
        self.straggler_seconds = 0.0
        self.last_idle: float | None = None
        self.least_idle = math.inf
        self._last_wait = 0.0
        self.steps = 0
        self.own_steps = 0
        self.undivided_steps = 0.0
        self.is_overlapped = False
        self._overlapped_seconds = 0.0
        self._overlapped_steps = 0
        self.shortest_step = math.inf
        self._trained_at_step_end = 0.0
        self._since = now
        self._depth = 0
        self._waited_in_block = 0.0

    def count_own_step(self, parts: float = 1.0) -> None:
        self.own_steps += 1
        self.undivided_steps += 1 / parts
        if self.is_overlapped:
            self._overlapped_steps += 1

    def seconds_in_step(self, now: float) -> float:
        """Return the training time since the last `note_step_end`."""
        return self.training_seconds + (0.0 if self._depth else now - self._since) - self._trained_at_step_end

    def note_step_end(self, now: float) -> None:
        seconds = self.seconds_in_step(now)
        if seconds > 0:
            self.shortest_step = min(self.shortest_step, seconds)
        self._trained_at_step_end += seconds

    @contextmanager
    def blocking(self, clock: Callable[[], float]) -> Iterator[None]:
        self.block(clock())
        try:
            yield
        finally:
            self.unblock(clock())

    @contextmanager
    def waiting(self, clock: Callable[[], float]) -> Iterator[None]:
        began = clock()
        try:
            yield
        finally:
            self.note_wait(clock() - began)

    def block(self, now: float) -> None:
        self._depth += 1
        if self._depth == 1:
            self.training_seconds += now - self._since
            if self.is_overlapped:
                self._overlapped_seconds += now - self._since
            self._since = now

    def note_wait(self, seconds: float) -> None:
        """It counts when the block ends, so that both fall into the same lap."""
        self._waited_in_block += seconds
        self._last_wait = seconds

    def note_round(self, flight: Flight) -> None:
        """Call it for each round that the last wait was for."""
        self.last_idle = flight.idle_seconds
        for_stragglers = min(max(flight.idle_seconds - self.least_idle, 0.0), self._last_wait)
        self.straggler_seconds += for_stragglers
        self._last_wait -= for_stragglers

    def unblock(self, now: float) -> None:
        self._depth -= 1
        if self._depth == 0:
            self.blocked_seconds += now - self._since
            self.waited_seconds += self._waited_in_block
            self._since = now
            self._waited_in_block = 0.0

    def totals(self) -> Lap:
        return Lap(
            self.training_seconds,
            self.blocked_seconds,
            self.waited_seconds,
            self.steps,
            self.own_steps,
            self._overlapped_seconds,
            self._overlapped_steps,
            self.undivided_steps,
        )


class LapTimer:
    def __init__(self, time: TimeSplit) -> None:
        self._time = time
        self._last = time.totals()

    def take(self) -> Lap:
        """Return the lap since the last call."""
        before = self._last
        self._last = self._time.totals()
        return Lap._make(new - old for new, old in zip(self._last, before, strict=True))


class Flight(NamedTuple):
    """How long a round was in flight. For `idle_seconds` of that, the push was done and no result had come yet."""

    seconds: float = 0.0
    idle_seconds: float = 0.0
    push_seconds: float = 0.0
    link_seconds: float = 0.0
    """What its bytes take at the link's best recent rate. Unlike the other times, a busy CPU hardly lengthens it."""
