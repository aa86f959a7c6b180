"""Sends the positions of each worker's schedulers with the rounds, for workers that have skipped steps."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from kvstore.piggyback import Piggyback
from kvstore.store import KVStore
from kvstore.values.dtypes import NDArray

MAX_SCHEDULERS = 8
"""The number of schedulers that a worker can report. The table is defined before the script registers them."""


class SchedulerReport(NamedTuple):
    """The position of one worker's scheduler during the `local.step()` that began the round at `step`."""

    step: int
    position: int
    is_stale: bool
    """Whether the worker has skipped steps for which this scheduler was not corrected."""
    is_per_step: bool
    first_step: int
    """If `is_per_step`, the step count at which the scheduler's position was 0."""


class ScheduleReports(Piggyback):
    """A piggyback, which is a small table sent with each round, of a `SchedulerReport` for each worker and scheduler.

    Rounds begin after step 0, so a row of zeros means that there is no report.
    """

    def __init__(self, store: KVStore) -> None:
        """Define the piggyback "schedules", with room for `MAX_SCHEDULERS` reports from each worker of `store`."""
        super().__init__("schedules", (store.num_slots, MAX_SCHEDULERS, len(SchedulerReport._fields)))
        self._rank = store.rank
        self._pushed_step = 0

    def send(self, reports: Sequence[SchedulerReport]) -> None:
        """Write `reports` into this worker's row, which the next rounds carry. Nothing is sent now.

        They are in the order in which the schedulers were registered. Reports beyond `MAX_SCHEDULERS` are dropped.
        """
        for index, report in enumerate(reports[:MAX_SCHEDULERS]):
            self.own[self._rank, index] = report

    def withdraw(self) -> None:
        """Clear this worker's reports until the next `send`, since its schedulers do not move while it is idle."""
        self.own[self._rank] = 0

    def before_round(self) -> NDArray:
        """Remember the step of this worker's reports, so that `received` recognizes them, and return the table."""
        self._pushed_step = SchedulerReport(*self.own[self._rank, 0].tolist()).step
        return self.own

    def received(self, index: int) -> tuple[SchedulerReport | None, SchedulerReport | None]:
        """Return the job's report and this worker's report of scheduler number `index` in the last completed round.

        The job's report is that of the lowest rank that is not stale, or else the furthest one. Either may be None.
        """
        if index >= MAX_SCHEDULERS:
            return None, None

        # `result` is the sum of all workers' tables, indexed by rank, scheduler and field. Step 0 means no report.
        reports = {}
        for rank, (step, position, is_stale, is_per_step, first_step) in enumerate(self.result[:, index].tolist()):
            if step:
                reports[rank] = SchedulerReport(step, position, bool(is_stale), bool(is_per_step), first_step)

        job_report = next((report for report in reports.values() if not report.is_stale), None)
        if job_report is None:  # Skipped steps only ever leave a scheduler behind.
            job_report = max(reports.values(), key=lambda report: report.position, default=None)

        own_report = reports.get(self._rank)
        if (
            own_report is not None and own_report.step != self._pushed_step
        ):  # It is from the worker that had this rank before.
            own_report = None
        return job_report, own_report
