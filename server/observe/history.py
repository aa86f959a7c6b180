"""The history of a job, made of one status of its scheduler after another. It reads no clock."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import deque
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from kvstore.network.messages import ProcessStatus, Status
from kvstore.network.report import Report
from kvstore.server.observe.shared_link import shared_link_warning
from kvstore.server.observe.shares import Spent, has_slow_link, holding_back, spent
from kvstore.shared_types import Role
from kvstore.values.magnitude import LeftOut

WINDOW = 30.0
"""Current figures are means over this many seconds, or over `ROUNDS` rounds if those take longer."""
ROUNDS = 3
LATE = 5.0
"""A push is late after this many seconds, or after `ROUNDS` rounds if those take longer."""
SILENT = 10.0
"""Seconds without a heartbeat after which a worker is called late."""
OUT = ("lost", "left", "vacant")
"""States of workers that are not there any more."""
BUCKETS = (0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0, 30.0, 100.0, 300.0)
"""Seconds that rounds may take, for their histogram."""
PACE = "rounds a minute"
MOST = 600
"""When a curve has more points than this, its neighbouring points are merged in pairs."""
NO_STATUS = Status(sequence=0, role=Role.SCHEDULER, rank=0, job="", num_workers=0, num_servers=0)
"""A job without processes, which is shown until the scheduler's first status has come."""


class Point(NamedTuple):
    """A point of a curve: the mean and the range of the values that workers reported at about one time."""

    seconds: float
    mean: float
    least: float
    most: float


class Curve:
    """A number over the time of a whole job, kept in a few hundred points however long the job runs."""

    def __init__(self) -> None:
        self.points: list[Point] = []
        self._latest: list[Point] = []
        self._merged = 1
        """How many points become one."""

    def add(self, seconds: float, values: Sequence[float]) -> None:
        """Add the values of one time, at least one."""
        finite = [value for value in values if math.isfinite(value)] or [math.nan]
        self._latest.append(Point(seconds, sum(values) / len(values), min(finite), max(finite)))
        if len(self._latest) < self._merged:
            return
        self.points.append(_as_one(self._latest))
        self._latest.clear()
        if len(self.points) > MOST:
            self.points = [_as_one(self.points[place : place + 2]) for place in range(0, len(self.points), 2)]
            self._merged *= 2


def _as_one(points: Sequence[Point]) -> Point:
    """Merge points. One NaN among them must not erase the others, or gaps would widen as the curve is thinned."""
    finite = [point for point in points if math.isfinite(point.mean)] or points[-1:]
    _, means, least, most = zip(*finite, strict=True)
    return Point(points[-1].seconds, sum(means) / len(means), min(least), max(most))


def _listed(ranks: Sequence[int]) -> str:
    if len(ranks) > 4:
        return f"{len(ranks)} workers"
    return f"worker{'s' * (len(ranks) > 1)} {', '.join(map(str, ranks))}"


class Remark(NamedTuple):
    """Something that somebody should know of a worker."""

    rank: int
    text: str


class _Sample(NamedTuple):
    now: float
    round: int
    reports: Mapping[int, Report]


class History:
    """One job, as its scheduler saw it. Times are seconds of any clock that only goes forward.

    Attributes:
        status, reports: the scheduler's latest status, and by rank the workers' reports in it.
        round: how many rounds the job has begun.
        round_times: a histogram of round durations, with a count for each of `BUCKETS` and one for longer rounds.
        round_seconds: the sum of these durations.
        moved: when each worker began its latest round. curves: by name, what was logged, and `PACE`.
        logged: by rank and name, the latest value that a worker reported.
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
        self._samples: deque[_Sample] = deque()

    def add(self, status: Status, now: float) -> None:
        """Take up what the scheduler knows `now`."""
        if self.status is NO_STATUS:
            self.began = now
        self.status = status
        self.now = now
        before = self.reports
        self.reports = {process.rank: process.report for process in self.workers if process.report is not None}
        fresh = {rank: report for rank, report in self.reports.items() if report != before.get(rank)}
        for rank, report in fresh.items():
            if rank not in before or report.round != before[rank].round:
                self.moved[rank] = now
        self._log(fresh)
        self._count_rounds(max((report.round for report in self.reports.values()), default=0))

    def _log(self, fresh: Mapping[int, Report]) -> None:
        logged: dict[str, list[float]] = {}
        for rank, report in fresh.items():
            self.logged.setdefault(rank, {}).update(report.logged)
            for name, value in report.logged.items():
                logged.setdefault(name, []).append(value)
        for name, values in logged.items():
            self.curves.setdefault(name, Curve()).add(self.now - self.began, values)

    def _count_rounds(self, round: int) -> None:
        if round <= self.round:
            return
        if self._samples:  # the time before the first round does not count
            seconds = self.now - self._samples[-1].now
            rounds = round - self.round
            self.round_times[bisect_left(BUCKETS, seconds / rounds)] += rounds
            self.round_seconds += seconds
        self.round = round
        self._samples.append(_Sample(self.now, round, self.reports))
        while len(self._samples) > ROUNDS + 1 and self.now - self._samples[1].now >= WINDOW:
            self._samples.popleft()
        if self.pace:
            self.curves.setdefault(PACE, Curve()).add(self.now - self.began, [self.pace])

    @property
    def workers(self) -> list[ProcessStatus]:
        """All workers that have ever been in the job, in no order."""
        return [process for process in self.status.processes if process.role is Role.WORKER]

    @property
    def together(self) -> bool:
        """Whether training is synchronous: servers report staleness only for asynchronous pushes."""
        return not any(process.report and process.report.staleness for process in self.status.processes)

    @property
    def pace(self) -> float:
        """Rounds a minute of late; 0 while nothing is known."""
        if len(self._samples) < 2:
            return 0.0
        first = self._samples[0]
        last = self._samples[-1]
        return 60 * (last.round - first.round) / max(self.now - first.now, 1e-9)

    @property
    def contributors(self) -> int:
        """How many workers have begun a round recently. Reports are too far apart to count those of a single round."""
        began = [self.moved[rank] for rank, report in self.reports.items() if report.round]
        return sum(self.now - moved <= self._patience for moved in began)

    @property
    def _patience(self) -> float:
        """The seconds after which a push is late: the time of `ROUNDS` recent rounds, and at least `LATE`."""
        if len(self._samples) < 2:
            return LATE
        first = self._samples[0]
        last = self._samples[-1]
        return max(LATE, ROUNDS * (last.now - first.now) / (last.round - first.round))

    def spent(self) -> dict[int, Spent]:
        if not self._samples:
            return {}
        there = {worker.rank for worker in self.workers if worker.state not in OUT}
        latest = {rank: report for rank, report in self._samples[-1].reports.items() if rank in there}
        return spent(self._samples[0].reports, latest, together=self.together)

    def shared_link_warning(self) -> str | None:
        if not self._samples:
            return None
        return shared_link_warning(self._samples[0].reports, self.live_reports)

    @property
    def live_reports(self) -> dict[int, Report]:
        return {worker.rank: worker.report for worker in self.workers if worker.report and worker.state not in OUT}

    def bytes_per_second(self, rank: int) -> tuple[float, float]:
        """Return what a worker sent and received of late."""
        first = self._samples[0].reports.get(rank) if self._samples else None
        last = self.reports.get(rank)
        if first is None or last is None or last.seconds <= first.seconds:
            return 0.0, 0.0
        seconds = last.seconds - first.seconds
        return (last.sent_bytes - first.sent_bytes) / seconds, (last.pulled_bytes - first.pulled_bytes) / seconds

    def alerts(self) -> list[str]:
        """Describe the logged values, such as a loss, that are or were NaN or infinite, and the faulty workers."""
        return self.non_finite_values() + [left_out.describe(rank) for rank, left_out in self.left_out.items()]

    @property
    def left_out(self) -> dict[int, LeftOut]:
        """By rank, the workers that were left out of rounds."""
        return {rank: report.left_out for rank, report in sorted(self.reports.items()) if report.left_out}

    def non_finite_values(self) -> list[str]:
        alerts = []
        for name in sorted({name for report in self.reports.values() for name in report.non_finite}):
            ranks = sorted(rank for rank, report in self.reports.items() if name in report.non_finite)
            now = [rank for rank in ranks if not math.isfinite(self.logged[rank].get(name, 0.0))]
            if now:
                alerts.append(f"{name} is NaN or infinite on {_listed(now)}")
            else:
                alerts.append(f"{name} was NaN or infinite earlier on {_listed(ranks)}")
        return alerts

    def remarks(self) -> list[Remark]:
        """Name the workers that hold the others back, or contribute nothing."""
        # Balanced workers are early on purpose. Their wait must not make the fastest one look like a straggler.
        balanced = {rank for rank, report in self.reports.items() if report.takes_fewer_steps}
        shares = {rank: share for rank, share in self.spent().items() if rank not in balanced}
        remarks = {}
        for rank, lost in holding_back(shares).items():
            first = self._samples[0].reports[rank]
            last = self._samples[-1].reports[rank]
            cause = "slow link" if has_slow_link(rank, shares, lost, first, last) else "straggler"
            remarks[rank] = f"{cause}; the others wait {100 * lost:.0f} % of their time for it"
        newest = max(self.moved.values(), default=self.now)
        patience = self._patience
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
            elif self.together and report.round < self.round and self.now - newest > patience:
                remarks[rank] = f"the others have waited {self.now - newest:.0f} s for its push of round {self.round}"
            elif report.round < self.round and self.now - self.moved[rank] > max(WINDOW, 10 * patience):
                remarks[rank] = f"contributes nothing: no push for {self.now - self.moved[rank]:.0f} s"
        return [Remark(rank, text) for rank, text in sorted(remarks.items())]
