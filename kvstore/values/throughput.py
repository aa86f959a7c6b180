"""A job's throughput as a multiple of its fastest machine's. Workers measure it, and `launch` compares. No I/O."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from kvstore.shared_types import Count, Entry

MIN_STEPS_FOR_RATE = 4
"""The minimum number of steps of one kind from which a rate is computed."""
BINS_PER_DOUBLING = 4
"""The resolution of the histogram of step durations."""
PAUSE_BINS = 4
"""A step more than this many bins above the median, so over twice as long, includes a pause such as an evaluation."""
SIMILAR_RATIO = 0.8
"""Two durations or rates count as about equal if the smaller exceeds this share of the larger."""
MAX_ROUND_SHARE = 0.5
"""Rounds limit a job if they take more than this share of every worker's time."""

_LIMITED_BY_FLOOR = "more machines would gain little, because dividing the steps hardly made them shorter"
_LIMITED_BY_ROUNDS = "more machines would gain little, because all spent most of the time on rounds, not on training"
_LIMITED_BY_STEP = "more machines would enlarge the batch, because the job cannot make each machine's steps smaller"


class Throughput(Entry, frozen=True):
    """One worker's measurement of its own speed and the job's, since its `first_step`.

    Attributes:
        rate: Its samples per second in usual steps, without rounds and waits, or 0 if that is unknown.
        pause_seconds: The total time by which its other steps took longer.
        job_samples: The samples of all workers. It is 0 until this worker has finished.
        job_seconds: The elapsed time. It is 0 until this worker has finished.
        round_seconds: The part of that time outside its steps.
        parts: The number of its largest steps that make up a step of the script.
        max_rate: The highest rate that it could have with the script's whole batches, judging by those steps.
        limit: A clause on why more machines would not help, if its steps show that.
    """

    first_step: Count = 0
    rate: float = 0.0
    pause_seconds: float = 0.0
    job_samples: Count = 0
    job_seconds: float = 0.0
    round_seconds: float = 0.0
    parts: float = 1.0
    max_rate: float = 0.0
    limit: str = ""


def fastest(measured: Iterable[Throughput | None]) -> Throughput | None:
    """Return the measurement with the highest `rate`, or None if there is none."""
    return max(filter(None, measured), key=lambda throughput: throughput.rate, default=None)


class Speedup(NamedTuple):
    """A job's throughput as a multiple of its fastest machine's.

    Attributes:
        low, high: The bounds of that multiple.
        is_divided: Whether the fastest machines took only divided steps, so that even `low` may be too high.
        witness: The measurement of the worker whose clock timed the job.
    """

    low: float
    high: float
    is_divided: bool
    witness: Throughput


def speedup_of(measured: Sequence[Throughput]) -> Speedup | None:
    """Return the job's speed-up over its fastest machine alone, or None if no worker has finished or has a rate.

    The speed-up is the time that the job's samples would take in the script's whole steps, plus pauses, divided by the
    job's time. If no machine has taken such steps, only its bounds are known. The machines' clocks cannot be compared,
    so the job's time is that of the finished worker which has seen most of the job.
    """
    rated = [worker for worker in measured if worker.rate > 0]
    finished = [worker for worker in measured if worker.job_samples and worker.job_seconds > 0]
    if not rated or not finished:
        return None

    # Of the fastest workers, the one that has measured the largest steps knows most about the rate of whole ones.
    best = max(rated, key=lambda worker: worker.rate)
    peers = [worker for worker in rated if worker.rate > SIMILAR_RATIO * best.rate]
    informant = max(peers, key=lambda worker: (-worker.parts, worker.max_rate))
    witness = max(finished, key=lambda worker: (worker.job_samples, worker.job_seconds))

    # Each machine takes all evaluations, so those do not grow with its share of the samples.
    pause_seconds = min(best.pause_seconds, witness.pause_seconds)
    rates = max(informant.max_rate, best.rate), best.rate
    low, high = ((witness.job_samples / rate + pause_seconds) / witness.job_seconds for rate in rates)
    return Speedup(low, high, informant.parts > 1, witness)


def describe_throughput(measured: Sequence[Throughput], first_step: int | None) -> list[str]:
    """Return clauses on the job's speed-up over one machine, and on why more machines would not help, if so.

    The list is empty if the speed-up is unknown. `first_step` is the step at which the job began.
    """
    speedup = speedup_of(measured)
    if speedup is None:
        return []

    witness = speedup.witness
    low, high = f"{speedup.low:.1f}", f"{speedup.high:.1f}"
    since = "" if witness.first_step == first_step else f" from step {witness.first_step}"
    if low != high:
        gain = f"{low} to {high} times that of the fastest machine alone, depending on the time that split batches save"
    else:
        gain = f"{'at most ' if speedup.is_divided else ''}{high} times that of the fastest machine alone"

    finished = [worker for worker in measured if worker.job_samples]
    is_waiting = all(worker.round_seconds > MAX_ROUND_SHARE * worker.job_seconds for worker in finished)
    limit = _LIMITED_BY_ROUNDS if is_waiting else witness.limit
    return list(filter(None, (f"the throughput{since} was {gain}", limit)))


class StepKind(NamedTuple):
    """The properties that make a step's duration comparable with another's.

    Attributes:
        samples: The samples in the step.
        is_alone: Whether the job had no other worker, which might share the processor.
        parts: The number of such steps that make up a step of the script.
        batch_share: The samples in each forward and backward pass, as a share of the script's batch per device.
        is_smallest: Whether the job could not divide the step further.
    """

    samples: float
    is_alone: bool = False
    parts: float = 1.0
    batch_share: float = 1.0
    is_smallest: bool = False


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

    Steps are grouped by their `StepKind`. A divided step, or another worker on the same processor, lowers a machine's
    samples per second, so its best rate counts.
    """

    def __init__(self) -> None:
        """Start with no durations and no totals. The clock starts with the first `note_step`."""
        self._kinds: defaultdict[StepKind, _Durations] = defaultdict(_Durations)
        self._first_step = 0
        self._first_samples = 0.0
        self._began: float | None = None
        self._trained_before: int | None = None
        self._job_samples = 0
        self._job_seconds = 0.0

    def note_step(self, step: int, kind: StepKind, seconds: float, now: float) -> None:
        """Record a step of this `kind` that took `seconds`, excluding rounds.

        Every call cancels the totals of an earlier `note_finish`. A step without a positive duration is not counted.

        The first step only starts the clock. It includes the start-up, so `read` counts it as a usual step.
        """
        # A further step means that the job has not finished after all.
        self._job_samples = 0
        if self._began is None:
            self._began = now
            self._first_step = step
            self._first_samples = kind.samples
        elif seconds > 0:
            self._kinds[kind].add(seconds)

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

        The rate is the best of any kind with at least `MIN_STEPS_FOR_RATE` steps, at the kind's usual duration. The
        time beyond that duration counts as pauses.
        """
        if self._began is None:
            return None

        # All time beyond a kind's usual duration counts as pauses.
        usual = {}
        training_seconds = pause_seconds = 0.0
        for kind, durations in self._kinds.items():
            seconds = sum(durations.sums.values())
            training_seconds += seconds
            if (count := durations.counts.total()) >= MIN_STEPS_FOR_RATE:
                usual[kind] = durations.usual()
                pause_seconds += seconds - count * usual[kind]
        if not usual:
            return Throughput(self._first_step)

        # The largest steps bound the rate of whole ones, since a pass on a whole batch is no faster than on a part.
        rates = {kind: kind.samples / seconds for kind, seconds in usual.items()}
        largest = max(rates, key=lambda kind: (kind.samples, rates[kind]))

        # The clock started after the first step, so add the usual time for that step's samples.
        first_seconds = self._first_samples / rates[largest]
        return Throughput(
            first_step=self._first_step,
            rate=max(rates.values()),
            pause_seconds=pause_seconds,
            job_samples=self._job_samples,
            job_seconds=self._job_seconds + first_seconds if self._job_samples else 0.0,
            round_seconds=max(self._job_seconds - training_seconds, 0.0),
            parts=largest.parts,
            max_rate=rates[largest] / largest.batch_share,
            limit=_limit_of(usual),
        )


def _limit_of(usual: Mapping[StepKind, float]) -> str:
    """Return why more machines would not help, judging by the `usual` seconds of each kind of step, or else ''."""
    smallest = min(usual, key=lambda kind: (kind.samples, usual[kind]))
    larger = [seconds for kind, seconds in usual.items() if kind.samples >= 2 * smallest.samples]
    if larger and usual[smallest] > SIMILAR_RATIO * min(larger):
        return _LIMITED_BY_FLOOR
    return _LIMITED_BY_STEP if smallest.is_smallest else ""
