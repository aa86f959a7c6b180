"""The step at which a job ends, and its progress at each step until then. Pure.

The throughput of a job changes with its membership, so a number of epochs is no fixed number of steps. Every round
therefore makes a new plan from the ledger and the workers' throughput. All workers derive it from that round's table
alone, and so can one that joins. They have the same learning rate at each step, and stop at the same step.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import msgspec

from kvstore.local_steps.sampling.ledger import Ledger
from kvstore.local_steps.sampling.progress import Plan


class Report(NamedTuple):
    """What a worker sends with a round, besides its plan."""

    step: int
    throughput: int
    """The samples that it trains on in the planner's `period`, from this step on. 0 on standby."""
    delay: int
    """The most steps until this round's result is applied."""
    next_plan_at: int
    """The latest step at which the next round's is."""
    prefetched: int = 0
    straggler_delay: int = 0
    """In place of `delay` if it is more: a straggler gets the result only between two of its steps."""


_PLAN_COLUMNS = 6
COLUMNS = _PLAN_COLUMNS + len(Report._fields)


def row(plan: Plan, report: Report) -> list[int]:
    """Return a worker's cells of the round's table."""
    return [*msgspec.structs.astuple(plan)[:_PLAN_COLUMNS], *report]


@dataclass(frozen=True)
class Planner:
    """Makes the plans of one job, which ends after `epochs` or else at the step `steps`.

    `period`: the steps over which throughput is counted. It stays the same if the rounds' length changes.
    """

    epochs: float | None
    steps: int | None
    period: int

    def at_start(self, ledger: Ledger, reports: Mapping[int, Report]) -> Plan:
        """Return the plan of a job that begins or resumes. That of a checkpoint stays unless the job has changed."""
        saved = ledger.plan
        step = max(report.step for report in reports.values())
        throughput = _throughput(reports)
        if saved is not None and self._has_same_goal(saved, ledger):
            if saved.throughput == throughput or saved.end <= step:
                return saved
            return self._plan(ledger, reports, step, saved.samples_at(step), saved.initial_steps)
        plan = self._plan(ledger, reports, step, ledger.progress(step), initial_steps=0)
        if self.epochs is None:
            return msgspec.structs.replace(plan, initial_steps=plan.end)
        return msgspec.structs.replace(plan, initial_steps=self._steps_for(plan.end_samples, throughput))

    def after_round(self, ledger: Ledger, rows: Mapping[int, Sequence[int]]) -> Plan:
        """Return the next plan, given the ledger after a round and the rows of the ranks that counted in it."""
        reports = {rank: Report(*cells[_PLAN_COLUMNS:]) for rank, cells in rows.items()}
        fastest = max(reports, key=lambda rank: reports[rank].step)
        start, start_samples, end, end_samples, initial_steps, throughput = rows[fastest][:_PLAN_COLUMNS]
        earlier = Plan(start, start_samples, end, end_samples, initial_steps, throughput)
        applied_at = reports[fastest].step + reports[fastest].delay
        if earlier.end <= applied_at:  # the workers stop before they have this round's result
            return earlier
        reports = {rank: report for rank, report in reports.items() if report.throughput}
        if not reports:  # only workers on standby are left, and their next reports will have their throughput
            return earlier
        plan = self._plan(ledger, reports, applied_at, earlier.samples_at(applied_at), initial_steps)
        return msgspec.structs.replace(plan, earlier=earlier)

    def _has_same_goal(self, plan: Plan, ledger: Ledger) -> bool:
        if self.epochs is None:
            return plan.end == self.steps
        return plan.end_samples == math.ceil(self.epochs * ledger.size)

    def _plan(
        self, ledger: Ledger, reports: Mapping[int, Report], start: int, samples: float, initial_steps: int
    ) -> Plan:
        throughput = _throughput(reports)
        if self.epochs is None:
            assert self.steps is not None
            end = self.steps
            end_samples = round(samples + max(end - start, 0) * throughput / self.period)
        else:
            end = max(self._last_step(ledger, reports, self.epochs), start)
            end_samples = math.ceil(self.epochs * ledger.size)
        return Plan(start, min(round(samples), end_samples), end, end_samples, initial_steps, throughput)

    def _last_step(self, ledger: Ledger, reports: Mapping[int, Report], epochs: float) -> int:
        """Return the step at which each sample has counted in all whole epochs, and enough have in a partial one."""
        step = max(report.step for report in reports.values())
        throughput = _throughput(reports)
        missing: Counter[int] = Counter()
        for shard, owner in enumerate(ledger.owners):
            missing[owner] += max(math.floor(epochs) * ledger.length(shard) - ledger.cursors[shard], 0)
        remaining = max(missing.total(), math.ceil(epochs * ledger.size) - sum(ledger.cursors))
        last_step = step + self._steps_for(remaining, throughput)
        next_plan_at = max(report.next_plan_at for report in reports.values())
        if last_step > next_plan_at:
            return last_step

        last_step = max(last_step, step + max(report.straggler_delay for report in reports.values()))
        # No later plan could correct this one, and no shard changes hands before the next. So the slowest owner counts.
        for owner, count in missing.items():
            if count == 0:
                continue
            if owner in reports:
                # It first trains on what it has prefetched, and during the delay on the shards that it had before.
                report = reports[owner]
                delay = max(report.delay, report.straggler_delay)
                done_at = step + delay + self._steps_for(count + report.prefetched, report.throughput)
            else:
                done_at = next_plan_at + self._steps_for(count, throughput)
            last_step = max(last_step, done_at)
        return last_step

    def _steps_for(self, samples: int, throughput: int) -> int:
        return math.ceil(samples * self.period / throughput)


def _throughput(reports: Mapping[int, Report]) -> int:
    return sum(report.throughput for report in reports.values())
