"""`Planner`: computes the step at which a job ends, and its progress at each step until then.

The throughput of a job changes with its membership, so a number of epochs is not a fixed number of steps. Every round
therefore makes a new plan from the ledger and the workers' throughput. All workers, including joiners, derive it from
that round's table alone. So they have the same learning rate at each step, and stop at the same step.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from typing import NamedTuple

import msgspec

from kvstore.errors import ConfigError
from kvstore.local_steps.sampling.ledger import SUPPLY_ROUNDS, Ledger, MergedRound
from kvstore.local_steps.sampling.progress import ProgressPlan
from kvstore.values.tally import TOLERATED_SHORTFALL

LAST_ROUNDS = 4
"""The number of rounds before the job's end in which workers give up shards that the others would wait for."""


class ThroughputReport(NamedTuple):
    """A worker's step, throughput and sample counts, which it sends with each round for the next plan."""

    step: int
    throughput: int
    """The samples that the worker trains on in the planner's `period`, from this step on. 0 on standby."""
    delay: int
    """The maximum number of steps until this round's result is applied."""
    next_plan_at: int
    """The latest step at which the next round's result is applied."""
    prefetched: int = 0
    """The samples that the worker has drawn, but not trained on yet."""
    straggler_delay: int = 0
    """Replaces `delay` if it is larger: a straggler gets the result only between two of its steps."""
    until_complete: int = 0
    """The samples that the worker trains on until the shards that it keeps have reached the goal."""
    until_new_shards: int = 0
    """The most samples that the worker trains on before the first of a shard that this round gives it."""
    rounded_up_by: int = 0
    """`throughput` exceeds the exact value by `rounded_up_by / denominator`."""
    denominator: int = 1
    trained_before: int = 0
    """The job's samples in all earlier rounds.

    Unlike the cursors, this counts a sample that two workers trained twice.
    """
    trained: int = 0
    """This worker's samples in this round."""
    keeps_order: int = 0
    """The `keeps_order` of this worker's ledger, from which a joiner learns it."""

    @property
    def exact_throughput(self) -> Fraction:
        """The throughput as a fraction, before it was rounded up.

        A straggler's is not an integer, and it must not get more of the last samples than it can train on.
        """
        return self.throughput - Fraction(self.rounded_up_by, self.denominator)


_PLAN_COLUMNS = tuple(name for name in ProgressPlan.__struct_fields__ if name != "earlier")
COLUMNS = len(_PLAN_COLUMNS) + len(ThroughputReport._fields)
"""The number of planning cells in a worker's row."""


def row(plan: ProgressPlan, report: ThroughputReport) -> list[int]:
    """Return a worker's planning cells in the round's table: the plan's fields except `earlier`, then the report."""
    return [*(getattr(plan, name) for name in _PLAN_COLUMNS), *report]


def plan_in(cells: Sequence[int]) -> ProgressPlan:
    """Return the plan at the start of a worker's planning cells."""
    return msgspec.convert(dict(zip(_PLAN_COLUMNS, cells, strict=False)), ProgressPlan)


def report_in(cells: Sequence[int]) -> ThroughputReport:
    """Return the `ThroughputReport` in the last cells of a row."""
    return ThroughputReport(*cells[-len(ThroughputReport._fields) :])


@dataclass(frozen=True)
class Planner:
    """Makes the plans of one job, which ends after `epochs` or else at the step count `steps`.

    Attributes:
        period: The number of steps over which throughput is counted. It stays the same if the round length changes.
        steps_alone: The steps that one machine would need. If set, they become `ProgressPlan.initial_steps`.
    """

    epochs: float | None
    steps: int | None
    period: int
    steps_alone: int | None = None

    def for_data_of_steps(self, size: int, throughput: int) -> Planner:
        """Return a planner that ends by epochs, after the data that one machine would train on in `steps`.

        The dataset has `size` samples, and the machine has this `throughput`. `steps` becomes `steps_alone`.

        Every step counts as a full one, as the job's steps are. If an epoch's last step counted as a short one, even a
        job of that one machine would end before `steps`.
        """
        assert self.steps is not None
        samples = max(self.steps * throughput // self.period, 1)
        return Planner(_epochs_of(samples, size), None, self.period, steps_alone=self.steps)

    def with_target_of(self, plan: ProgressPlan | None, size: int) -> Planner:
        """Return a planner that ends after the samples of `plan`, if that was made for the same `steps_alone`.

        The data of a number of steps depends on the first machine's batch. So the schedule would jump if the job were
        to compute it again when it resumes on another machine. The dataset has `size` samples.
        """
        if plan is None or plan.initial_steps != self.steps_alone:
            return self
        return replace(self, epochs=_epochs_of(plan.end_samples, size))

    def with_steps_alone(self, size: int, throughput: int) -> Planner:
        """Return a copy whose `steps_alone` is the steps that one machine of this throughput needs for `epochs`.

        That is the whole steps of one epoch of `size` samples times `epochs`, rounded up, unless it is set already.
        """
        assert self.epochs is not None
        return replace(self, steps_alone=self.steps_alone or math.ceil(self.epochs * self._steps_for(size, throughput)))

    def check_not_passed(self, ledger: Ledger, step: int) -> None:
        """Raise `ConfigError` if a checkpoint at `step` has trained more steps or epochs than this job asks for.

        The checkpoint's progress comes from the plan in its `ledger`. A ledger without a plan always passes.
        """
        saved = ledger.plan
        if saved is None:
            return

        if self.steps is not None and self.steps < min(step, saved.end):
            unit = "steps"
            trained = str(step)
            asked = str(self.steps)
        elif self.epochs is not None and math.ceil(self.epochs * ledger.size) < saved.samples_at(step):
            unit = "epochs"
            trained = f"{ledger.epochs_at(step):.5g}"
            asked = f"{self.epochs:g}"
            if self.steps_alone is not None:
                unit = "steps"
                trained = f"{self.steps_alone * ledger.epochs_at(step) / self.epochs:.0f}"
                asked = str(self.steps_alone)
        else:
            return

        raise ConfigError(
            f"the job's checkpoint has trained for {trained} {unit}, but this run asks for only {asked}: raise the "
            f"number of {unit} to continue it, or choose an empty --checkpoint-dir for a new training"
        )

    def continuing(self, ledger: Ledger, step: int, epoch: float, is_shuffled: bool) -> Ledger:
        """Return `ledger` advanced to the `step` and `epoch` that one machine has reached, as input for `at_start`.

        In a job that ends by epochs, the result has a plan with that machine's total number of steps.
        """
        # The small term keeps a rounding error from losing a sample.
        samples = math.floor(epoch * ledger.size + 1e-6)
        ledger = ledger.read_up_to(samples, is_shuffled)

        plan = None
        if self.epochs is not None and samples:
            # With that machine's number of steps, a warm-up and intervals in steps keep their place in the schedule.
            end_samples = math.ceil(self.epochs * ledger.size)
            steps = math.ceil(self.epochs * round(step / epoch))
            if self.steps_alone is not None:  # That machine's batch may differ from that of the job's first machine.
                steps = self.steps_alone
                end_samples = max(samples * steps // step, 1)
            end = step if samples >= end_samples else max(steps, step + 1)
            plan = ProgressPlan(step, min(samples, end_samples), end, end_samples, steps, throughput=0)
        return msgspec.structs.replace(ledger, plan=plan)

    def at_start(self, ledger: Ledger, reports: Mapping[int, ThroughputReport]) -> Ledger:
        """Return the ledger, with its shards dealt and its plan, for a job that begins or resumes.

        A checkpoint's plan is kept if the target and the throughput are unchanged. `reports` has the initial workers'
        reports by rank.
        """
        saved = ledger.plan
        step = max(report.step for report in reports.values())
        throughput = _throughput(reports)

        # A new job deals all shards. A resumed job with a goal deals those of absent ranks.
        free: Sequence[int] = []
        if ledger.version == 0 and saved is None:
            free = ledger.shards
        elif ledger.goal is not None:  # A present rank may have read further than the ledger says.
            free = [shard for shard, owner in enumerate(ledger.owners) if owner not in reports]
        speeds = {rank: reports[rank].throughput for rank in reports}
        dealt, loads = self._deal(MergedRound(ledger, free, speeds), reports)

        # With the same target, keep the saved plan if it still holds. Otherwise plan again from the progress that it
        # had reached.
        if saved is not None and self.has_same_goal(saved, ledger):
            if self._still_holds(saved, ledger, step, throughput):
                has_new_slots = ledger == ledger.dealt_evenly(ledger.workers)
                return dealt if has_new_slots else ledger
            plan = self._plan(
                ledger=dealt,
                reports=reports,
                loads=loads,
                start=step,
                samples=saved.samples_at(step),
                initial_steps=saved.initial_steps,
            )
            return msgspec.structs.replace(dealt, plan=plan)

        # The job is new, or has a new target.
        plan = self._plan(dealt, reports, loads, step, ledger.progress(step), initial_steps=0)
        initial_steps = plan.end if self.epochs is None else self._steps_for(plan.end_samples, throughput)
        plan = msgspec.structs.replace(plan, initial_steps=self.steps_alone or initial_steps)
        return msgspec.structs.replace(dealt, plan=plan)

    def after_round(self, merged: MergedRound, rows: Sequence[Sequence[int]]) -> Ledger:
        """Deal the free shards of a round's `merged` result, and return the next ledger with a new plan.

        `rows` has each rank's cells from `row`. The new plan starts at the step at which the result is applied. The
        earlier plan is kept if the job may end before then, or if all remaining workers are on standby.
        """
        # The fastest worker's row has the plan so far, and determines the step at which this result is applied.
        reports = {rank: report_in(rows[rank]) for rank in merged.speeds}
        fastest = max(reports, key=lambda rank: reports[rank].step)
        earlier = plan_in(rows[fastest])
        applied_at = reports[fastest].step + reports[fastest].delay

        # Workers on standby report a throughput of 0, and are left out of the new plan.
        reports = {rank: report for rank, report in reports.items() if report.throughput}
        ledger, loads = self._deal(merged, reports)

        # The workers may stop before they have this result. Or only workers on standby are left, which report their
        # throughput in a later round.
        if earlier.end <= applied_at or not reports:
            return msgspec.structs.replace(ledger, plan=earlier)

        # Until a straggler has the result, it looks for the ends of epochs in the earlier plan.
        known_at = max(report.step + report.straggler_delay for report in reports.values())
        start = max(applied_at, min(known_at, earlier.end - 1))

        # The progress must not fall from one step to the next, in spite of rounding.
        samples = max(earlier.samples_at(start), math.ceil(earlier.samples_at(start - 1)))
        plan = self._plan(
            ledger=ledger,
            reports=reports,
            loads=loads,
            start=start,
            samples=samples,
            initial_steps=earlier.initial_steps,
        )
        return msgspec.structs.replace(ledger, plan=msgspec.structs.replace(plan, earlier=earlier))

    def delays_the_end(self, ledger: Ledger, report: ThroughputReport) -> bool:
        """Return whether the shards that the worker of `report` keeps would delay the end of the job.

        That worker should then give up even the shards that it has begun, although some samples will repeat. It is
        False before the `LAST_ROUNDS`, and if the job ends before this round's result.
        """
        assert ledger.plan is not None
        plan = ledger.plan

        # Estimate the job's remaining steps from the plan and from the cursors, and take the smaller number.
        steps_left = min(
            plan.end - report.step, self._steps_for(plan.end_samples - sum(ledger.cursors), plan.throughput)
        )
        if plan.end <= report.step + report.delay or steps_left > LAST_ROUNDS * (report.next_plan_at - report.step):
            return False

        # Giving the shards up helps only if this worker is later than the time that new shards take to be used.
        late_by = self._steps_for(report.until_complete, report.exact_throughput) - steps_left
        return late_by > self._steps_for(report.until_new_shards, plan.throughput)

    def _deal(self, merged: MergedRound, reports: Mapping[int, ThroughputReport]) -> tuple[Ledger, dict[int, int]]:
        """Deal the free shards, and return the ledger together with each rank's samples until the goal.

        The second result is empty unless the goal is near. The last samples are then dealt so that the ranks finish
        together.
        """
        ledger, free, speeds = merged
        if ledger.goal is None or not reports:
            return ledger.dealt_by(speeds, free), {}

        # Compute the speeds from the reports, since the next round may be much longer than the last one.
        round_steps = max(report.next_plan_at for report in reports.values()) - min(
            one.step for one in reports.values()
        )
        speeds = {
            rank: math.ceil(report.exact_throughput * round_steps / self.period) + report.prefetched // SUPPLY_ROUNDS
            for rank, report in reports.items()
        }

        # The goal is near once the missing samples no longer exceed the usual supply of all ranks.
        missing = list(map(ledger.missing, ledger.shards, ledger.cursors, strict=True))
        if sum(missing) > SUPPLY_ROUNDS * sum(speeds.values()):
            return ledger.dealt_by(speeds, free), {}
        ledger, loads = _deal_last_samples(ledger, free, missing, reports)
        return ledger.dealt_by(speeds, [shard for shard in free if not missing[shard]]), loads

    def _still_holds(self, plan: ProgressPlan, ledger: Ledger, step: int, throughput: int) -> bool:
        """Return whether a checkpoint's `plan` is still valid for a job that resumes at `step`.

        Before the plan's end, the throughput must be unchanged. From its end on, a job that ends by epochs may have
        missed only `TOLERATED_SHORTFALL` of its samples.
        """
        if step < plan.end:
            return plan.throughput == throughput
        return self.epochs is None or remaining(ledger, self.epochs) <= TOLERATED_SHORTFALL * plan.end_samples

    def has_same_goal(self, plan: ProgressPlan, ledger: Ledger) -> bool:
        """Return whether `plan` ends at this planner's target: the same step, or the same number of samples."""
        if self.epochs is None:
            return plan.end == self.steps
        return plan.end_samples == math.ceil(self.epochs * ledger.size)

    def _plan(
        self,
        ledger: Ledger,
        reports: Mapping[int, ThroughputReport],
        loads: Mapping[int, int],
        start: int,
        samples: float,
        initial_steps: int,
    ) -> ProgressPlan:
        """Return a plan that starts at step `start` with `samples` trained, and ends at this planner's target.

        A target in steps determines the final number of samples by the reported throughput. A target in epochs
        determines the last step, through `_last_step`.
        """
        throughput = _throughput(reports)
        if self.epochs is None:
            assert self.steps is not None
            end = self.steps
            end_samples = round(samples + max(end - start, 0) * throughput / self.period)
        else:
            end = max(self._last_step(ledger, reports, loads, self.epochs), start)
            end_samples = math.ceil(self.epochs * ledger.size)
            # The job is ahead of the earlier plan if that did not know of a joiner.
            samples = max(samples, end_samples - (end - start) * throughput / self.period)
        return ProgressPlan(
            start=start,
            start_samples=min(round(samples), end_samples),
            end=end,
            end_samples=end_samples,
            initial_steps=initial_steps,
            throughput=throughput,
        )

    def _last_step(
        self, ledger: Ledger, reports: Mapping[int, ThroughputReport], loads: Mapping[int, int], epochs: float
    ) -> int:
        """Return the step by which all samples of the whole epochs, and enough of a partial one, will be counted.

        The estimate uses the total throughput. If no later plan can correct it, the step also allows for stragglers'
        delays and for each rank's remaining samples in `loads`.
        """
        step = max(report.step for report in reports.values())
        throughput = sum(report.exact_throughput for report in reports.values())
        last_step = step + self._steps_for(remaining(ledger, epochs), throughput)
        next_plan_at = max(report.next_plan_at for report in reports.values())
        if last_step > next_plan_at:
            return last_step

        last_step = max(last_step, step + max(report.straggler_delay for report in reports.values()))
        # No later plan could correct this one, and no shard changes hands before the next. So the slowest owner counts.
        for rank, load in loads.items():
            last_step = max(last_step, step + self._steps_for(load, reports[rank].exact_throughput))
        return last_step

    def _steps_for(self, samples: int, throughput: int | Fraction) -> int:
        """Return the steps, rounded up, that `samples` take at `throughput` samples per period."""
        return math.ceil(samples * self.period / throughput)


def remaining(ledger: Ledger, epochs: float) -> int:
    """Return how many more samples the rounds have to count to complete `epochs`.

    That is the larger of two numbers: the samples that the shards lack up to the ledger's goal, and the samples of
    `epochs` minus all counted ones. It is never negative.
    """
    missing = sum(map(ledger.missing, ledger.shards, ledger.cursors, strict=True))
    return max(missing, math.ceil(epochs * ledger.size) - sum(ledger.cursors))


def _epochs_of(samples: int, size: int) -> float:
    """Return the epochs of `size` samples that amount to `samples` when their product is rounded up."""
    # Subtract half a sample from a partial epoch, so that no rounding error adds a sample.
    epochs, extra_samples = divmod(samples, size)
    return epochs + (extra_samples and (extra_samples - 0.5) / size)


def _deal_last_samples(
    ledger: Ledger, free: Sequence[int], missing: Sequence[int], reports: Mapping[int, ThroughputReport]
) -> tuple[Ledger, dict[int, int]]:
    """Give each free shard that still lacks samples to the rank that would complete it first, longest first.

    `missing` has each shard's samples up to the goal.

    Returns:
        The ledger with the new owners, and the samples that each rank trains on until its shards reach the goal.
    """
    owners = list(ledger.owners)
    throughputs = {rank: float(report.exact_throughput) for rank, report in reports.items()}

    # A rank's load begins with the samples that its kept shards still lack.
    kept: Counter[int] = Counter()
    for shard in set(ledger.shards).difference(free):
        kept[owners[shard]] += missing[shard]
    loads = {rank: max(kept[rank], report.until_complete) for rank, report in reports.items()}

    # A rank can begin a new shard only after `until_new_shards` samples. Choose the rank that would finish it first.
    longest_first = sorted(filter(missing.__getitem__, free), key=lambda shard: -missing[shard])
    for shard in longest_first:
        with_shard = {rank: max(loads[rank], reports[rank].until_new_shards) + missing[shard] for rank in reports}
        _, owner = min((load / throughputs[rank], rank) for rank, load in with_shard.items())
        owners[shard] = owner
        loads[owner] = with_shard[owner]
    return msgspec.structs.replace(ledger, owners=owners), loads


def _throughput(reports: Mapping[int, ThroughputReport]) -> int:
    """Return the sum of the reported throughputs."""
    return sum(report.throughput for report in reports.values())
