"""A job's throughput as a multiple of its fastest machine's. Workers measure it, and `launch` compares. No I/O."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence

from kvstore.shared_types import Count, Entry

MIN_STEPS_FOR_RATE = 4
"""The minimum number of steps of one kind from which a rate is computed."""
BINS_PER_DOUBLING = 4
"""The resolution of the histogram of step durations."""
PAUSE_BINS = 4
"""A step more than this many bins above the median, so over twice as long, includes a pause such as an evaluation."""


class Throughput(Entry, frozen=True):
    """One worker's measurement of its own speed and the job's, since its `first_step`.

    Attributes:
        rate: Its samples per second in usual steps, without rounds and waits, or 0 if that is unknown.
        pause_seconds: The total time by which its other steps took longer.
        job_samples: The samples of all workers. It is 0 until this worker has finished.
        job_seconds: The elapsed time. It is 0 until this worker has finished.
    """

    first_step: Count = 0
    rate: float = 0.0
    pause_seconds: float = 0.0
    job_samples: Count = 0
    job_seconds: float = 0.0


def fastest(measured: Iterable[Throughput | None]) -> Throughput | None:
    """Return the measurement with the highest `rate`, or None if there is none."""
    return max(filter(None, measured), key=lambda throughput: throughput.rate, default=None)


def multiple_of_fastest(measured: Sequence[Throughput]) -> tuple[float, int] | None:
    """Return the job's speedup over its fastest machine alone, and the step from which it was measured.

    The speedup is the time that the job's samples would take at the highest `rate`, plus pauses, divided by the job's
    time. The machines' clocks cannot be compared, so the job's time is that of the finished worker which has seen most
    of the job. Return None if no worker has finished or has a rate.
    """
    best = fastest(measured)
    finished = [worker for worker in measured if worker.job_samples and worker.job_seconds > 0]
    if best is None or best.rate <= 0 or not finished:
        return None

    witness = max(finished, key=lambda worker: (worker.job_samples, worker.job_seconds))
    # Each machine takes all evaluations, so those do not grow with its share of the samples.
    seconds_alone = witness.job_samples / best.rate + min(best.pause_seconds, witness.pause_seconds)
    return seconds_alone / witness.job_seconds, witness.first_step


class _Durations:
    """A histogram of step durations in logarithmic bins, whose size does not grow with the length of the run."""

    def __init__(self) -> None:
        """Start with empty `counts` and `sums`, which hold the number of steps and their total seconds in each bin."""
        self.counts: Counter[int] = Counter()
        self.sums: defaultdict[int, float] = defaultdict(float)

    def add(self, seconds: float) -> None:
        """Count one step of `seconds`, which must be positive, in its bin, and add it to that bin's sum."""
        index = math.floor(BINS_PER_DOUBLING * math.log2(seconds))
        self.counts[index] += 1
        self.sums[index] += seconds

    def usual(self) -> float:
        """Return the mean duration of the steps without a pause: those at most `PAUSE_BINS` bins above the median."""
        # Find the bin that holds the median step.
        above_median = self.counts.total() / 2
        for median in sorted(self.counts):
            above_median -= self.counts[median]
            if above_median <= 0:
                break

        usual_bins = [index for index in self.counts if index <= median + PAUSE_BINS]
        return sum(self.sums[index] for index in usual_bins) / sum(self.counts[index] for index in usual_bins)


class ThroughputMeter:
    """Measures one worker's `Throughput` from the durations of its steps.

    Steps are grouped by their samples, and by whether the worker was alone. A divided accumulation, or another worker
    on the same processor, slows a machine, so its best rate counts.
    """

    def __init__(self) -> None:
        """Start with no durations and no totals. The clock starts with the first `note_step`."""
        # The step durations, by the step's samples and whether the worker was alone.
        self._kinds: defaultdict[tuple[float, bool], _Durations] = defaultdict(_Durations)
        self._first_step = 0
        self._first_samples = 0.0
        self._began: float | None = None
        self._trained_before: int | None = None
        self._job_samples = 0
        self._job_seconds = 0.0

    def note_step(self, step: int, samples: float, seconds: float, is_alone: bool, now: float) -> None:
        """Record a step of `samples` samples that took `seconds`, excluding rounds.

        Every call cancels the totals of an earlier `note_finish`. A step without a positive duration is not counted.

        The first step only starts the clock. It includes the start-up, so `read` counts it as a usual step.
        """
        # A further step means that the job has not finished after all.
        self._job_samples = 0
        if self._began is None:
            self._began = now
            self._first_step = step
            self._first_samples = samples
        elif seconds > 0:
            self._kinds[samples, is_alone].add(seconds)

    def note_round(self, trained_before: int) -> None:
        """Record the job's samples before the first round that has this worker's steps. Later calls do nothing."""
        if self._trained_before is None:
            self._trained_before = trained_before

    def note_discard(self) -> None:
        """Note that the steps since the last round are discarded, which matters only before the first `note_round`.

        The next step then restarts the clock, as a joiner needs. The recorded durations are kept.
        """
        if self._trained_before is None:
            self._began = None

    def note_finish(self, trained: int, now: float) -> None:
        """Record the job's samples and the elapsed time of this measurement, given that `trained` are now done.

        The samples are counted from the first `note_round`, and the time from the first step. Nothing changes unless
        both have happened, and the samples exceed those already recorded.
        """
        if self._began is not None and self._trained_before is not None:
            samples = trained - self._trained_before
            if samples > self._job_samples:  # A script may call `finish` again much later.
                self._job_samples = samples
                self._job_seconds = now - self._began

    def read(self) -> Throughput | None:
        """Return the current measurement, or None before the first step. The job's totals are 0 until the finish.

        The rate is the best of any group with at least `MIN_STEPS_FOR_RATE` steps, at the group's usual duration. The
        time beyond that duration counts as pauses.
        """
        if self._began is None:
            return None

        # Take the best rate of any kind of step. All time beyond the usual duration counts as pauses.
        rate = pause_seconds = 0.0
        for (samples, _), durations in self._kinds.items():
            if (count := durations.counts.total()) >= MIN_STEPS_FOR_RATE:
                usual_seconds = durations.usual()
                rate = max(rate, samples / usual_seconds)
                pause_seconds += sum(durations.sums.values()) - count * usual_seconds

        if not (rate and self._job_samples):
            return Throughput(self._first_step, rate, pause_seconds)

        # The clock started after the first step, so add the usual time for that step's samples.
        seconds = self._job_seconds + self._first_samples / rate
        return Throughput(self._first_step, rate, pause_seconds, self._job_samples, seconds)
