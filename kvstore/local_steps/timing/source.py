"""A worker's one source of times: the clock, or the job's model of it. No other code of local steps reads a clock."""

from __future__ import annotations

import random
import time
from collections.abc import Callable

from kvstore.local_steps.time_split import Flight
from kvstore.piggyback import Piggyback
from kvstore.runtime.handle import Handle
from kvstore.timings import Timings
from kvstore.values.dtypes import NDArray

_TICKS = 2.0**20
"""Per second, in the table. Sums of such fractions are exact, so an exchange of 2 steps is not rounded up to more."""


class Stopwatch:
    """Measures how long an exchange takes, although its result is only read some steps later. Or a `model` says it."""

    def __init__(self, scale: float = 1.0, model: Callable[[], Flight] | None = None) -> None:
        self._scale = scale
        self._model = model
        self._started = 0.0
        self._handle: Handle | None = None
        self._flight: Flight | None = None

    def start(self, handle: Handle) -> None:
        self._started = time.monotonic()
        self._handle = handle
        handle.add_done_callback(lambda _: self._stop(handle.idle_seconds))

    def _stop(self, idle_seconds: float = 0.0) -> None:
        if (handle := self._handle) is not None:  # a round from a checkpoint was never started
            seconds = time.monotonic() - self._started, idle_seconds, handle.push_seconds, handle._link_seconds
            self._flight = Flight(*(self._scale * one for one in seconds))

    def flight(self) -> Flight:
        """Call it once the result has arrived."""
        if self._flight is None:  # a wait can return before the handle's callbacks have run
            self._stop()
        return self._model() if self._model else self._flight or Flight()


class MeasuredTimes:
    def __init__(self, timings: Timings) -> None:
        self._timings = timings

    def now(self) -> float:
        return self._timings.scale * time.monotonic()

    def note_step(self, step: int, parts: float) -> None:
        """The worker has trained from this step count, on one of so many parts of its accumulation."""

    def stopwatch(self, step: int, share: float) -> Stopwatch:
        """Return one for an exchange of this share of the model, which begins now."""
        return Stopwatch(self._timings.scale)


class ModelledTimes(MeasuredTimes, Piggyback):
    """Only steps and exchanges advance this clock. The table says when each rank's upload has ended.

    A result comes after the last upload, so a worker waits for stragglers as it would in real time.
    """

    def __init__(self, timings: Timings, rank: int, workers: int) -> None:
        Piggyback.__init__(self, "timings", (workers, 1))
        self._timings = timings
        self._rank = rank
        self._now = self._own_upload = self._last_upload = 0.0
        self._random = random.Random(rank)

    def now(self) -> float:
        return self._now

    def _seconds(self, name: str, step: int, share: float) -> float:
        return round(share * self._timings.seconds(name, self._rank, step) * _TICKS) / _TICKS

    def note_step(self, step: int, parts: float) -> None:
        jitter = self._random.uniform(-self._timings.jitter, self._timings.jitter)
        self._now += self._seconds("step", step, (1 + jitter) / parts)

    def stopwatch(self, step: int, share: float) -> Stopwatch:
        self._now += self._seconds("overhead", step, share)
        began = self._now
        one_way = self._seconds("exchange", step, share / 2) + self._seconds("latency", step, 1 / 2)
        self._own_upload = uploaded = began + one_way

        def arrive() -> Flight:
            idle_seconds = max(self._last_upload - uploaded, 0.0)
            self._now = max(self._now, uploaded + idle_seconds + one_way)
            seconds = max(2 * one_way + idle_seconds, 1 / _TICKS)  # 0 means unmeasured
            return Flight(seconds, idle_seconds, push_seconds=one_way, link_seconds=2 * one_way)

        return Stopwatch(model=arrive)

    def before_round(self) -> NDArray:
        self.own[self._rank] = round(self._own_upload * _TICKS)
        return self.own

    def after_round(self) -> None:
        super().after_round()
        self._last_upload = float(self.result.max()) / _TICKS
        self._now = max(self._now, self._last_upload)  # so a joiner does not seem to be ahead of all others


def source_for(timings: Timings, rank: int, workers: int) -> MeasuredTimes:
    return MeasuredTimes(timings) if timings.step is None else ModelledTimes(timings, rank, workers)
