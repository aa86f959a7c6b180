"""A worker's one source of times: the clock, or the job's model of it. No other code of local steps reads a clock."""

from __future__ import annotations

import random
import time
from collections.abc import Callable

from kvstore.local_steps.auto_scale.division import StepSize
from kvstore.local_steps.time_split import RoundTiming
from kvstore.piggyback import Piggyback
from kvstore.runtime.handle import Handle
from kvstore.timings import Timings
from kvstore.values.dtypes import NDArray

_TICKS = 2.0**20
"""The table's resolution, in ticks per second.

Sums of such binary fractions are exact, so an exchange of 2 steps is not rounded up to more.
"""


def share_of_time(seconds: float, whole: StepSize, part: StepSize, floor: float) -> float:
    """Return the modelled time of a `part` of a step, as a share of the `seconds` that the `whole` step takes.

    Fewer passes save time in proportion. So do smaller batches, but only until a pass takes `floor` seconds.
    """
    floor_share = min(floor * whole.batches / seconds, 1.0)  # A pass that is below the floor keeps its time.
    return part.batches / whole.batches * max(part.batch_units / whole.batch_units, floor_share)


class Stopwatch:
    """Measures how long one exchange takes, although its result is read only some steps later.

    Measured times are multiplied by `scale`. With a `model`, the times come from calling it instead.
    """

    def __init__(self, scale: float = 1.0, model: Callable[[], RoundTiming] | None = None) -> None:
        """Keep the `scale` and the `model`. Timing begins only with `start`."""
        self._scale = scale
        self._model = model
        self._started = 0.0
        self._handle: Handle | None = None
        self._flight: RoundTiming | None = None

    def start(self, handle: Handle) -> None:
        """Start timing the exchange of `handle`. The stopwatch stops when the handle completes."""
        self._started = time.monotonic()
        self._handle = handle
        handle.add_done_callback(lambda _: self._stop(handle.idle_seconds))

    def _stop(self, idle_seconds: float = 0.0) -> None:
        """Record the exchange's times up to now, if it was started."""
        if (handle := self._handle) is not None:  # A round from a checkpoint was never started.
            durations = time.monotonic() - self._started, idle_seconds, handle.push_seconds
            self._flight = RoundTiming(*(self._scale * duration for duration in durations))

    def flight(self) -> RoundTiming:
        """Return the times of the exchange: the model's if there is one, and all 0 if it was never started.

        Call this once its result has arrived.
        """
        if self._flight is None:  # A wait can return before the handle's callbacks have run.
            self._stop()
        return self._model() if self._model else self._flight or RoundTiming()


class MeasuredTimes:
    """The source of times that reads the real clock, multiplied by the job's `timings.scale`."""

    def __init__(self, timings: Timings) -> None:
        self._timings = timings

    def now(self) -> float:
        """Return the monotonic clock's seconds, multiplied by `timings.scale`."""
        return self._timings.scale * time.monotonic()

    def note_step(self, step: int, whole: StepSize, parts: float) -> None:
        """Do nothing. A modelled clock advances here, by one of the `parts` of the script's `whole` step."""

    def stopwatch(self, step: int, share: float) -> Stopwatch:
        """Return a new stopwatch that scales real times. Only a modelled clock uses `step` and the model's `share`."""
        return Stopwatch(self._timings.scale)


class ModelledTimes(MeasuredTimes, Piggyback):
    """A simulated clock that advances by the step and exchange times of the job's `timings`.

    It is also a piggyback, whose table says when each rank's upload has ended. A result comes after the last upload, so
    a worker waits for stragglers as it would in real time.
    """

    def __init__(self, timings: Timings, rank: int, workers: int) -> None:
        """Start the simulated clock at 0, with a table row for each of the `workers`, and jitter seeded by `rank`."""
        Piggyback.__init__(self, "timings", (workers, 1))
        self._timings = timings
        self._rank = rank
        self._now = self._own_upload = self._last_upload = 0.0
        self._random = random.Random(rank)

    def now(self) -> float:
        """Return the simulated time in seconds, without advancing it."""
        return self._now

    def _seconds(self, name: str, step: int, share: float) -> float:
        """Return `share` of the modelled time `name` for this rank at this step, rounded to whole ticks."""
        return round(share * self._timings.seconds(name, self._rank, step) * _TICKS) / _TICKS

    def note_step(self, step: int, whole: StepSize, parts: float) -> None:
        """Advance the clock by one of the `parts` of the script's `whole` step, with seeded jitter."""
        seconds = self._timings.seconds("step", self._rank, step)
        share = share_of_time(seconds, whole, whole.divided(parts), self._timings.floor)
        jitter = self._random.uniform(-self._timings.jitter, self._timings.jitter)
        self._now += self._seconds("step", step, (1 + jitter) * share)

    def stopwatch(self, step: int, share: float) -> Stopwatch:
        """Advance the clock by a round's overhead, and return a stopwatch that models the exchange from there."""
        self._now += self._seconds("overhead", step, share)
        began = self._now

        # Each direction takes half of the exchange, scaled by the fragment's share, plus half of the latency.
        one_way = self._seconds("exchange", step, share / 2) + self._seconds("latency", step, 1 / 2)
        self._own_upload = uploaded = began + one_way

        def arrive() -> RoundTiming:
            """Advance the clock to the result's arrival, after the last upload, and return the exchange's times."""
            idle_seconds = max(self._last_upload - uploaded, 0.0)
            self._now = max(self._now, uploaded + idle_seconds + one_way)
            seconds = max(2 * one_way + idle_seconds, 1 / _TICKS)  # 0 would mean unmeasured.
            return RoundTiming(seconds, idle_seconds, push_seconds=one_way)

        return Stopwatch(model=arrive)

    def before_round(self) -> NDArray:
        """Return the table with the simulated time, in ticks, at which this rank's upload ends."""
        self.own[self._rank] = round(self._own_upload * _TICKS)
        return self.own

    def after_round(self) -> None:
        """Read when the last rank's upload ended, and advance the clock to at least that time."""
        super().after_round()
        self._last_upload = float(self.result.max()) / _TICKS
        self._now = max(self._now, self._last_upload)  # Otherwise a joiner would seem to be ahead of all others.


def source_for(timings: Timings, rank: int, workers: int) -> MeasuredTimes:
    """Return the real clock, or a modelled one if `timings` gives the time of a step."""
    return MeasuredTimes(timings) if timings.step is None else ModelledTimes(timings, rank, workers)
