"""Builds the history of a job from successive statuses of its scheduler. The caller supplies the time."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import deque
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from kvstore.network.messages import ProcessStatus, Status
from kvstore.network.report import Report
from kvstore.server.observe.shares import TimeShares, find_stragglers, has_slow_link, spent
from kvstore.shared_types import Role
from kvstore.values.magnitude import LeftOut

WINDOW = 30.0
"""Current figures are means over this many seconds, or over `ROUNDS` rounds if those take longer."""
ROUNDS = 3
"""The minimum number of rounds that `WINDOW` and `LATE` cover."""
LATE = 5.0
"""A push is late after this many seconds, or after `ROUNDS` rounds if those take longer."""
SILENT = 10.0
"""Seconds without a heartbeat after which a worker is called late."""
GONE_STATES = ("lost", "left", "vacant")
"""The states of workers that are no longer in the job."""
BUCKETS = (0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0, 30.0, 100.0, 300.0)
"""The upper bounds, in seconds, of the buckets in the histogram of round durations."""
PACE = "rounds a minute"
"""The name of the curve of rounds per minute."""
MAX_CURVE_POINTS = 600
"""The maximum number of points in a curve. Beyond it, neighbouring points are merged in pairs."""
NO_STATUS = Status(sequence=0, role=Role.SCHEDULER, rank=0, job="", num_workers=0, num_servers=0)
"""A job without processes, which is shown until the scheduler's first status has arrived."""


class Point(NamedTuple):
    """A point of a curve: the mean and the range of the values that workers reported at about one time."""

    seconds: float
    mean: float
    least: float
    most: float


class Curve:
    """A time series over a whole job, downsampled to at most `MAX_CURVE_POINTS` however long the job runs."""

    def __init__(self) -> None:
        self.points: list[Point] = []
        self._latest: list[Point] = []
        self._merged = 1
        """The number of added samples that are merged into one point."""

    def add(self, seconds: float, values: Sequence[float]) -> None:
        """Add the mean and range of `values`, which workers reported at time `seconds`. There must be at least one.

        Samples are buffered until they make up a point. If the curve grows beyond `MAX_CURVE_POINTS` points, its
        resolution is halved.
        """
        # A NaN or infinity shows in the mean, but is left out of the range.
        finite = [value for value in values if math.isfinite(value)] or [math.nan]
        self._latest.append(Point(seconds, sum(values) / len(values), min(finite), max(finite)))
        if len(self._latest) < self._merged:
            return

        self.points.append(_as_one(self._latest))
        self._latest.clear()
        if len(self.points) > MAX_CURVE_POINTS:
            self.points = [_as_one(self.points[start : start + 2]) for start in range(0, len(self.points), 2)]
            self._merged *= 2


def _as_one(points: Sequence[Point]) -> Point:
    """Merge `points` into one with their mean and their whole range, at the time of the last.

    Points with a non-finite mean are ignored unless all have one. Otherwise gaps would widen as the curve is
    downsampled.
    """
    finite = [point for point in points if math.isfinite(point.mean)] or points[-1:]
    _, means, least, most = zip(*finite, strict=True)
    return Point(points[-1].seconds, sum(means) / len(means), min(least), max(most))


def _listed(ranks: Sequence[int]) -> str:
    """Format ranks as 'worker 0' or 'workers 0, 1', or only as their count if there are more than four."""
    if len(ranks) > 4:
        return f"{len(ranks)} workers"
    return f"worker{'s' * (len(ranks) > 1)} {', '.join(map(str, ranks))}"


class Remark(NamedTuple):
    """A note for the user about one worker, such as that it is a straggler or has been lost."""

    rank: int
    text: str


class _Sample(NamedTuple):
    """The workers' reports by rank, at the time at which the job was first seen to have begun a round."""

    now: float
    round: int
    reports: Mapping[int, Report]


class JobHistory:
    """Accumulates a job's statuses, and derives recent rates, curves and warnings from them.

    Times are seconds on any monotonic clock.

    Attributes:
        status: The scheduler's latest status.
        reports: The workers' reports in that status, by rank.
        round: The number of rounds that the job has begun.
        round_times: A histogram of round durations, with a count for each of `BUCKETS` and one for longer rounds.
        round_seconds: The sum of these durations.
        moved: The time at which each worker was seen to begin its latest round.
        curves: The curves of the logged values and of `PACE`, by name.
        logged: The latest value that each worker has logged, by rank and name.
    """

    def __init__(self) -> None:
        self.status = NO_STATUS
        self.began = self.now = 0.0
        self.round = 0
        self.round_times = [0] * (len(BUCKETS) + 1)
        self.round_seconds = 0.0
        self.moved: dict[int, float] = {}
        self.curves: dict[str, Curve] = {}
        self.logged: dict[int, dict[str, float]] = {}
        self.reports: dict[int, Report] = {}

        # One sample for each time that the round advanced, within the recent window.
        self._samples: deque[_Sample] = deque()

    def add(self, status: Status, now: float) -> None:
        """Record the scheduler's `status` at time `now`, and update the logged values, curves and rounds."""
        if self.status is NO_STATUS:
            self.began = now
        self.status = status
        self.now = now

        # A report is fresh if it has changed since the last status. A worker has moved if its round has changed.
        previous_reports = self.reports
        self.reports = {process.rank: process.report for process in self.workers if process.report is not None}
        fresh = {rank: report for rank, report in self.reports.items() if report != previous_reports.get(rank)}
        for rank, report in fresh.items():
            if rank not in previous_reports or report.round != previous_reports[rank].round:
                self.moved[rank] = now

        self._log(fresh)
        self._count_rounds(max((report.round for report in self.reports.values()), default=0))

    def _log(self, fresh: Mapping[int, Report]) -> None:
        """Store the values that workers have logged in their `fresh` reports, and add them to each name's curve."""
        logged: dict[str, list[float]] = {}
        for rank, report in fresh.items():
            self.logged.setdefault(rank, {}).update(report.logged)
            for name, value in report.logged.items():
                logged.setdefault(name, []).append(value)
        for name, values in logged.items():
            self.curves.setdefault(name, Curve()).add(self.now - self.began, values)

    def _count_rounds(self, round: int) -> None:
        """If the job has advanced to `round`, update the histogram, the window of samples and the pace curve.

        The time since the last sample is divided evenly among the rounds that have passed. The first round that is seen
        adds no duration.
        """
        if round <= self.round:
            return

        # Several rounds may have passed between two statuses, and each then counts with their mean duration. The time
        # before the first round does not count.
        if self._samples:
            seconds = self.now - self._samples[-1].now
            rounds = round - self.round
            self.round_times[bisect_left(BUCKETS, seconds / rounds)] += rounds
            self.round_seconds += seconds

        self.round = round
        self._samples.append(_Sample(self.now, round, self.reports))

        # Drop the oldest sample only if the rest still span both `ROUNDS` rounds and `WINDOW` seconds.
        while len(self._samples) > ROUNDS + 1 and self.now - self._samples[1].now >= WINDOW:
            self._samples.popleft()

        if self.pace:
            self.curves.setdefault(PACE, Curve()).add(self.now - self.began, [self.pace])

    @property
    def workers(self) -> list[ProcessStatus]:
        """The workers of the latest status, in no order: all that have ever been in the job, also lost ones."""
        return [process for process in self.status.processes if process.role is Role.WORKER]

    @property
    def is_synchronous(self) -> bool:
        """Whether training is synchronous, which it is unless a server has reported stale pushes."""
        return not any(process.report and process.report.staleness for process in self.status.processes)

    @property
    def pace(self) -> float:
        """The recent number of rounds per minute, or 0 until two rounds have been seen.

        It is the rounds within the window of samples, over the time from its first sample until the latest status. So
        it falls while the job stalls.
        """
        if len(self._samples) < 2:
            return 0.0
        first = self._samples[0]
        last = self._samples[-1]
        return 60 * (last.round - first.round) / max(self.now - first.now, 1e-9)

    @property
    def contributors(self) -> int:
        """The number of workers that have begun a round recently, within `_late_after_seconds` seconds.

        Reports are too far apart to count the workers of a single round.
        """
        start_times = [self.moved[rank] for rank, report in self.reports.items() if report.round]
        return sum(self.now - moved <= self._late_after_seconds for moved in start_times)

    @property
    def _late_after_seconds(self) -> float:
        """The seconds after which a push is late: the time of `ROUNDS` recent rounds, and at least `LATE`."""
        if len(self._samples) < 2:
            return LATE
        first = self._samples[0]
        last = self._samples[-1]
        return max(LATE, ROUNDS * (last.now - first.now) / (last.round - first.round))

    def spent(self) -> dict[int, TimeShares]:
        """Return how each live worker has divided its time during the recent window of rounds, by rank.

        It compares the reports of the oldest and the newest sample, and omits a worker whose report has not advanced
        between them. The result is empty before the first round.
        """
        if not self._samples:
            return {}
        live_ranks = {worker.rank for worker in self.workers if worker.state not in GONE_STATES}
        latest = {rank: report for rank, report in self._samples[-1].reports.items() if rank in live_ranks}
        return spent(self._samples[0].reports, latest, together=self.is_synchronous)

    @property
    def live_reports(self) -> dict[int, Report]:
        """The latest reports of the workers that are still in the job, by rank."""
        return {
            worker.rank: worker.report for worker in self.workers if worker.report and worker.state not in GONE_STATES
        }

    def bytes_per_second(self, rank: int) -> tuple[float, float]:
        """Return the bytes per second that worker `rank` has recently sent and received, or zeros if unknown.

        The rates are taken between its report in the window's oldest sample and its latest report.
        """
        first = self._samples[0].reports.get(rank) if self._samples else None
        last = self.reports.get(rank)
        if first is None or last is None or last.seconds <= first.seconds:
            return 0.0, 0.0
        seconds = last.seconds - first.seconds
        return (last.sent_bytes - first.sent_bytes) / seconds, (last.pulled_bytes - first.pulled_bytes) / seconds

    def alerts(self) -> list[str]:
        """Return messages about logged values that are or were NaN or infinite, and about faulty workers."""
        return self.non_finite_values() + [left_out.describe(rank) for rank, left_out in self.left_out.items()]

    @property
    def left_out(self) -> dict[int, LeftOut]:
        """The workers that were left out of rounds as faulty, with the details, by rank."""
        return {rank: report.left_out for rank, report in sorted(self.reports.items()) if report.left_out}

    def non_finite_values(self) -> list[str]:
        """Return a message for each logged name that is or was NaN or infinite, which names the workers."""
        alerts = []
        for name in sorted({name for report in self.reports.values() for name in report.non_finite}):
            ranks = sorted(rank for rank, report in self.reports.items() if name in report.non_finite)
            current_ranks = [rank for rank in ranks if not math.isfinite(self.logged[rank].get(name, 0.0))]
            if current_ranks:
                alerts.append(f"{name} is NaN or infinite on {_listed(current_ranks)}")
            else:
                alerts.append(f"{name} was NaN or infinite earlier on {_listed(ranks)}")
        return alerts

    def remarks(self) -> list[Remark]:
        """Return at most one remark per worker that delays the others or contributes nothing, sorted by rank.

        That covers stragglers, slow links, lost or silent workers, late pushes, standby and all-zero gradients.
        """
        # Balanced workers are early on purpose. Their wait must not make the fastest one look like a straggler.
        balanced = {rank for rank, report in self.reports.items() if report.takes_fewer_steps}
        shares = {rank: share for rank, share in self.spent().items() if rank not in balanced}
        remarks = {}
        for rank, lost_share in find_stragglers(shares).items():
            first = self._samples[0].reports[rank]
            last = self._samples[-1].reports[rank]
            cause = "slow link" if has_slow_link(rank, shares, lost_share, first, last) else "straggler"
            remarks[rank] = f"{cause}; the others wait {100 * lost_share:.0f} % of their time for it"

        # A remark about a worker's current state replaces one about its speed.
        latest_move = max(self.moved.values(), default=self.now)
        late_after = self._late_after_seconds
        for worker in self.workers:
            rank = worker.rank
            report = worker.report
            if worker.state == "lost":
                remarks[rank] = f"lost; last heartbeat {worker.age:.0f} s ago"
            elif worker.state in ("left", "vacant", "joining"):
                remarks.pop(rank, None)
            elif worker.age > SILENT:
                remarks[rank] = f"no heartbeat for {worker.age:.0f} s"
            elif report is None:
                continue
            elif report.only_zeros and report.takes_fewer_steps:
                remarks[rank] = "on standby, since its steps would delay the rounds"
            elif report.only_zeros:
                remarks[rank] = "contributes nothing: its gradients are all zero"
            elif self.is_synchronous and report.round < self.round and self.now - latest_move > late_after:
                remarks[rank] = (
                    f"the others have waited {self.now - latest_move:.0f} s for its push of round {self.round}"
                )
            elif report.round < self.round and self.now - self.moved[rank] > max(WINDOW, 10 * late_after):
                remarks[rank] = f"contributes nothing: no push for {self.now - self.moved[rank]:.0f} s"
        return [Remark(rank, text) for rank, text in sorted(remarks.items())]
