"""Connects a worker's `SampleReader` to the rounds and the checkpoints of `LocalSteps`."""

from __future__ import annotations

import math
from collections.abc import Mapping
from fractions import Fraction
from typing import Any, Literal

import msgspec
import numpy as np

from kvstore.config import ALLOW_MISMATCH
from kvstore.errors import CheckpointError
from kvstore.group.description import DATASET_LENGTH, STREAM_SHARDS
from kvstore.group.mismatch import accepts_mismatch
from kvstore.local_steps.auto_scale.division import INDIVISIBLE, StepSize, smallest
from kvstore.local_steps.run_config import Milestones
from kvstore.local_steps.sampling import plan
from kvstore.local_steps.sampling.joiners import would_repeat
from kvstore.local_steps.sampling.ledger import MAX_WORKERS, SHARDS, BatchCount, Goal, Ledger
from kvstore.local_steps.sampling.plan import Planner, ThroughputReport
from kvstore.local_steps.sampling.progress import ProgressPlan
from kvstore.local_steps.sampling.reader import SampleReader
from kvstore.local_steps.sampling.saved import SavedPosition, decode_position
from kvstore.local_steps.sampling.stream import ShardCount, StreamLedger, StreamReader
from kvstore.local_steps.timing.schedule import Schedule
from kvstore.piggyback import Piggyback
from kvstore.shared_types import SETTINGS_TOPIC
from kvstore.store import KVStore
from kvstore.terminal import inform
from kvstore.validation import wrong_parameter
from kvstore.values.dtypes import NDArray
from kvstore.values.tally import Tally
from kvstore.values.throughput import StepKind, ThroughputMeter
from kvstore.wording import remedy


def data_settings(size: int, seed: int) -> dict[str, int]:
    """Return the size and seed that all processes must agree on, under the names that a mismatch reports.

    The names depend on whether `size` counts a stream's shards, batches or samples.
    """
    if isinstance(size, ShardCount):
        return {
            STREAM_SHARDS: size,
            "checksum of seed, the stream's file names and its seeds, as in shuffle(seed=)": seed,
        }
    if isinstance(size, BatchCount):
        return {"len(loader)": int(size), "seed": seed}
    return {DATASET_LENGTH: size, "seed": seed}


def _check_size(size: int, slots: int) -> None:
    """Raise `ParameterError` unless the data has two shards for each of the job's `slots`.

    With fewer, shards could not change owners.
    """
    if slots > MAX_WORKERS:
        allowed = f"at most {MAX_WORKERS} workers: lower -n or --max-workers"
        raise wrong_parameter("share_data or ElasticSampler", "num_workers", slots, allowed)
    if size >= 2 * slots:
        return

    if isinstance(size, ShardCount):
        allowed = (
            f"at least {2 * slots}, two for each worker that the job may have: split the data into more files, or "
            "lower --max-workers"
        ) + remedy(
            script=". reshard() and to_iterable_dataset(num_shards=...) make more shards. In datasets 5.0, "
            "shuffle() merges shards unless it gets max_buffer_input_shards=1",
            command=", or turn streaming off",
        )
        raise wrong_parameter("share_data", "loader.dataset.num_shards", size, allowed)

    if isinstance(size, BatchCount):
        allowed = f"at least {2 * slots} batches, two for each worker: lower the batch size or --max-workers"
        raise wrong_parameter("share_data", "len(loader)", size, allowed)

    allowed = (
        f"at least {2 * slots} samples, two for each worker that the job may have: use more data, or lower "
        "--max-workers"
    )
    raise wrong_parameter("share_data or ElasticSampler", "len(dataset)", size, allowed)


class LedgerPiggyback(Piggyback):
    """The piggyback that shares a dataset: it sends this worker's progress, and adopts each round's new ledger.

    It also plans the job's last step and counts the trained samples. Every checkpoint of the store has the ledger.
    `LocalSteps.state_dict` also has this worker's reader.

    Attributes:
        reader: Draws this worker's samples, and holds the current ledger.
        step: The step count at the next round, which the caller sets. Only the plan needs it.
        repeats_goal: Whether the job has resumed from a checkpoint that was to end where this run does.
        limits: The step counts at which the script may leave its loop, in the belief that it has seen all data.
    """

    def __init__(self, kv: KVStore, size: int, seed: int, schedule: Schedule) -> None:
        """Validate the data's size, and create a reader for it. All ranks must pass the same `size` and `seed`.

        `size` is a number of samples, a `BatchCount`, or a `ShardCount` for a stream. Raises `ParameterError` if the
        job has more than `MAX_WORKERS` workers, or if `size` is less than two for each worker.
        """
        kv.group.check_settings("the shared data", data_settings(size, seed))
        _check_size(size, kv.num_slots)

        # A row has the ledger's columns, and then those of the plan.
        ledger_type, reader_type = (
            (StreamLedger, StreamReader) if isinstance(size, ShardCount) else (Ledger, SampleReader)
        )
        self.reader = reader_type.new(ledger_type.new(int(size), seed, kv.num_slots), kv.rank)
        workers, self._ledger_columns = self.reader.ledger.table_shape
        super().__init__("sampler", (workers, self._ledger_columns + plan.COLUMNS))

        kv.participation.shares_data = True
        self._kv = kv
        self._size = size
        self.schedule = schedule
        self._arrived: Ledger | None = None  # The next ledger, if a checkpoint has restored it.
        self.step = 0

        # The inputs of the plan, which `start_planning` sets. A throughput counts samples per `Planner.period` steps.
        self._planner: Planner | None = None
        self._throughput = 0
        self._reported: ThroughputReport | None = None  # This worker's report in the round in flight.
        self._initial_throughputs: Mapping[int, int] = {}
        self._initial_script_steps: Mapping[int, StepSize] = {}
        self.repeats_goal = False
        self.limits: set[int] = set()

        # The counters for the *tally*, which compares the trained amount with the job's target.
        self._own_steps = self._first_step = 0
        self._trained = 0
        """The samples that the job has trained on, as of the last round. Repeats from before a resume are not known."""
        self._last_round: int | None = None  # The step count of the last round.
        self._idle_steps = 0
        """The steps of the rounds that only workers on standby have completed, because the others were lost."""
        self._unsent = self._in_flight = 0
        """This worker's samples that no round has counted yet."""
        self._meter = ThroughputMeter()
        self._is_alone = False

    @property
    def plan(self) -> ProgressPlan | None:
        """The current ledger's plan, or None unless the script has said when the job ends."""
        return self.reader.ledger.plan

    @property
    def script_step(self) -> StepSize:
        """The script's step on this worker, as far as the job may divide it."""
        return self.schedule.config.script_step

    def plan_job(
        self, epochs: float | None, steps: int | None, per_step: int | Fraction, script_step: StepSize, by_data: bool
    ) -> None:
        """Start planning, from the current step, a job that ends after `epochs` or else after `steps`.

        `per_step` is the number of samples that this worker trains on in a step. The other arguments are passed to
        `start_planning`. All ranks must call this.
        """
        # Throughputs are integers, so the period must be long enough for a whole number of batches.
        parts = self._size.parts if isinstance(self._size, BatchCount) else 1
        planner = Planner(epochs, steps, self.schedule.period * parts)
        self.step = self.schedule.steps
        self.start_planning(planner, int(per_step * planner.period), script_step, by_data)

    def start_planning(
        self, planner: Planner, throughput: int, script_step: StepSize = INDIVISIBLE, by_data: bool = False
    ) -> None:
        """Make the ledger carry a plan from now on, and create the first plan. All ranks call this before training.

        The workers compare their targets, and exchange their throughputs. A joiner takes its plan from the job's last
        round. A resumed job raises `ConfigError` if its checkpoint is already past the target.

        Args:
            planner: Defines when the job ends.
            throughput: This worker's samples in the planner's `period`, with the script's whole step. With `balance`,
                the worker may take fewer steps.
            script_step: The script's step on this worker, as far as the job may divide it.
            by_data: Whether the planner's `steps` mean the amount of data that the first machine trains on in that many
                steps.
        """
        kv = self._kv
        target = {"epochs": planner.epochs, "steps": planner.steps}
        kv.group.check_settings("share_data", target | {"divide_accumulation": by_data and planner.epochs is None})

        # The first plan needs the throughput of every worker that begins the job.
        self._throughput = throughput
        self._initial_throughputs = self._gather_from_initial_workers(throughput, "batch sizes")
        if by_data and planner.epochs is None:
            planner = planner.for_data_of_steps(self.reader.ledger.size, self._first_throughput)
        self._planner = planner

        # Only a job with `auto_scale` can divide its accumulation.
        if self.schedule.config.has_auto_scale:
            self._initial_script_steps = self._gather_from_initial_workers(script_step, "step sizes")
            self.offer_step(script_step)

        # A joiner continues from the table of the job's last round.
        if self.result.any():
            self._adopt(self._after(msgspec.structs.replace(self.reader.ledger, version=0), self.result))
            self._keep_parts_near_the_end()
            return

        if kv.checkpoints.resuming:
            saved_ledger = self.reader.ledger
            planner = planner.with_target_of(saved_ledger.plan, saved_ledger.size)
            planner.check_not_passed(saved_ledger, self.step)
            self.repeats_goal = saved_ledger.plan is not None and planner.has_same_goal(saved_ledger.plan, saved_ledger)
        self.plan_start()

    def _gather_from_initial_workers[T](self, own: T, topic: str) -> dict[int, T]:
        """Gather `own` from the workers that begin the job, and return their values by rank, also in a joiner.

        All ranks must call this. `topic` names the value.
        """
        kind: Any = type(own)
        gathered = self._kv.group.all_gather(own, f"the workers' {topic}", kind)
        # A worker that joins later has missed that call. The scheduler repeats agreed settings to it.
        agreed = self._kv.group.all_gather(sorted(gathered.items()), SETTINGS_TOPIC + topic, list[tuple[int, kind]])

        # A scheduler that was replaced has no record.
        return dict(agreed[agreed.root]) if agreed else {self._kv.rank: own}

    @property
    def _first_throughput(self) -> int:
        """The initial throughput of the lowest rank among the workers that began the job."""
        return self._initial_throughputs[min(self._initial_throughputs)]

    def offer_step(self, script_step: StepSize) -> None:
        """Allow the job to divide this worker's step into the units of `script_step`.

        The run's configuration gets this step, and learns how the job ends. Nothing is communicated.
        """
        ends_by_steps = self._planner is not None and self._planner.epochs is None
        self.schedule.reconfigure(
            script_step=script_step,
            ends_by_data=self._planner is not None and not ends_by_steps,
            keeps_steps=ends_by_steps and not self.divides,
        )

    @property
    def divides(self) -> bool:
        """Whether the job divides the script's step. Its schedule and intervals are then one machine's.

        It does if the schedule is adaptive, and every worker that began the job has offered a step of several units.
        """
        return self.schedule.config.is_scaled and smallest(self._initial_script_steps.values()).units > 1

    def share_of(self, script_step: StepSize) -> Fraction:
        """Return the fraction of a worker's `script_step` that its next step has."""
        return Fraction(script_step.divided(self.schedule.parts_at(self.schedule.steps)).units, script_step.units)

    def after_restart(self, schedule: Schedule) -> None:
        """Continue with the `schedule` of a restarted run, and divide the script's step in it."""
        self.schedule = schedule
        self._start_division()

    def _start_division(self) -> None:
        """Offer this worker's step again, and call `start_division` on `schedule.auto`.

        That gets the number of workers that began the job and their smallest step. Nothing is communicated. Call this
        for a schedule that is new or was loaded.
        """
        self.offer_step(self.script_step)
        step = smallest(self._initial_script_steps.values()) if self.divides else INDIVISIBLE
        self.schedule.auto.start_division(max(len(self._initial_throughputs), 1), step)

    def plan_start(self) -> None:
        """Make the initial plan from `step` and the initial workers' throughputs, and deal the shards for it.

        It uses the throughputs that `start_planning` has gathered, without communication. It also restarts this
        worker's count of its own steps, the throughput meter and the division of the accumulation.

        Call this again after a checkpoint was loaded. It does nothing before `start_planning`.
        """
        if self._planner is None:
            return

        # Count and measure from this step on.
        self._own_steps = 0
        self._first_step = self.step
        self._meter = ThroughputMeter()
        self._is_alone = len(self._initial_throughputs) == 1
        self._start_division()

        planner = self._planner = self._planner.with_target_of(self.plan, self.reader.ledger.size)
        if self.divides and planner.epochs is not None:
            planner = planner.with_steps_alone(self.reader.ledger.size, self._first_throughput)
        reports = self._initial_reports(self.step)

        # The reader needs new shards only if the plan has changed the owners.
        ledger = planner.at_start(self._with_goal(self.reader.ledger), reports)
        if ledger.owners != self.reader.ledger.owners:
            self.reader.adopt(ledger)
        self._set_ledger(ledger)
        if self._arrived is not None:
            self._arrived = planner.at_start(self._with_goal(self._arrived), reports)

    def _initial_reports(self, step: int) -> dict[int, ThroughputReport]:
        """Return a report at `step` for each initial worker, with the share of the script's step that it now takes."""
        reports = {}
        for rank, throughput in self._initial_throughputs.items():
            share = self.share_of(self._initial_script_steps.get(rank, INDIVISIBLE))
            reports[rank] = self._report_at(step, int(throughput * share))
        return reports

    def continue_run(self, step: int, epoch: float, keeps_order: bool) -> None:
        """Advance the ledger to the `step` and `epoch` that a single machine has reached before this job.

        `plan_start` has to follow. `keeps_order` keeps that run's shuffling. Before `start_planning`, this does
        nothing. A stream raises `CheckpointError`, or starts from its beginning if mismatches are accepted.
        """
        if self._planner is None:
            return
        if isinstance(self._size, ShardCount):
            if not accepts_mismatch():
                raise CheckpointError(
                    f"the checkpoint of step {step} has no position in the shared stream, so the job would repeat its "
                    f"first samples: begin a new training from the checkpoint's weights, or set {ALLOW_MISMATCH}=1 to "
                    "read the stream from its beginning"
                )
            return

        ledger = msgspec.structs.replace(self.reader.ledger, keeps_order=keeps_order)
        ledger = self._planner.continuing(ledger, step, epoch, is_shuffled=not isinstance(self._size, BatchCount))
        self.reader = self.reader.new(ledger, self._kv.rank)

    def is_too_late_to_join(self) -> bool:
        """Return whether this joiner would make the job repeat samples if it entered after the round of `table`.

        It is never too late once a worker that the plan relies on has been lost, or in a job that ends by steps.
        """
        if self._planner is None or self._planner.epochs is None:
            return False

        # Before the first round, the table is empty, and the initial plan holds.
        ranks = np.flatnonzero(self._is_complete(self.table)).tolist()
        reports = dict(zip(ranks, self._reports_in(self.table), strict=True))
        reports = reports or self._initial_reports(self.schedule.steps)
        if self._kv.rank in reports or not reports.keys() <= set(self._kv.workers):
            return False

        # A joiner takes the lowest vacant slot, so the lower ranks that the plan lacks are joining too.
        furthest = max(reports.values(), key=lambda report: report.step)
        own_report = furthest._replace(throughput=self._divided_throughput)
        reports = dict.fromkeys(range(self._kv.rank + 1), own_report) | reports

        ledger = self._after(msgspec.structs.replace(self.reader.ledger, version=0), self.table)
        return would_repeat(self._planner, ledger, reports)

    def count_samples(self, count: int) -> None:
        """Add a step of `count` samples to this worker's counters, and update the tally that it reports.

        The tally is cleared at the plan's last step, and before that only its `is_at_limit` is refreshed. The reader
        does not advance. Call this before the schedule counts the step.
        """
        participation = self._kv.participation
        step = self.schedule.next_step(self.schedule.steps)
        participation.samples += count
        self._unsent += count
        self._own_steps += 1

        # The tally is reported to the scheduler only while the job is short of its last step.
        if self.plan is not None and step >= self.plan.end:
            participation.tally = None
        elif participation.tally is not None:  # The script may exit before the next round.
            participation.tally = msgspec.structs.replace(participation.tally, is_at_limit=self._is_at_limit(step))

    def time_step(self, now: float) -> None:
        """Record a step's samples and duration in the throughput meter, if the job has a planner.

        Call this once the script has trained the step, and before the schedule counts it.
        """
        if self._planner is not None:
            whole = self.script_step
            part = whole.divided(self.schedule.parts_at(self.schedule.steps))
            kind = StepKind(
                samples=self._divided_throughput / self._planner.period,
                is_alone=self._is_alone,
                parts=whole.units / part.units,
                batch_share=part.batch_units / whole.batch_units,
                is_smallest=part.units == 1,
            )
            self._meter.note_step(self.schedule.steps, kind, self.schedule.time.seconds_in_step(now), now)

    def time_finish(self, now: float) -> None:
        """Record the end of training in the throughput meter, and put its reading into the store's `participation`."""
        self._meter.note_finish(self._trained, now)
        self._kv.participation.throughput = self._meter.read()

    def _is_at_limit(self, step: int) -> bool:
        """Return whether one of the `limits` would explain it if the script ended its loop at `step`.

        A limit does so if it equals `step` or this process's own steps, counted from 0 or from its first step. It also
        does if the job has resumed at or beyond it, and has since taken at most one step per epoch. The result is
        always False for a job that does not end by epochs.
        """
        if self._planner is None or self._planner.epochs is None:
            return False
        if self._own_steps <= self._planner.epochs and any(limit <= self._first_step for limit in self.limits):
            return True  # The script has resumed beyond its limit, and leaves each pass at once.

        # The script's loop may count this process's steps, from 0 or from the first step, or follow the job's step
        # count.
        return not self.limits.isdisjoint((self._own_steps, self._first_step + self._own_steps, step))

    def tally(self) -> Tally | None:
        """Return how much the job has trained, compared with its target, or None if it has no plan.

        The unit is steps, or samples or batches in a job that ends by epochs. At the last step, the tally is complete
        only after `finish`.
        """
        ledger = self.reader.ledger
        if self._planner is None or ledger.plan is None:
            return None

        step = self.schedule.steps
        end = ledger.plan.end
        if self._planner.epochs is None:
            trained = step - self._idle_steps
            return Tally("steps", end, trained, max(end - trained, 0), is_stopped=step < end)

        unit: Literal["samples", "batches"] = "batches" if isinstance(self._size, BatchCount) else "samples"
        asked = ledger.plan.end_samples
        trained = self._trained_so_far()

        # A partial epoch asks for an amount, not for particular samples. The last plan cannot foresee a joiner's
        # repeats.
        missed = max(sum(map(ledger.missing, ledger.shards, ledger.cursors, strict=True)), asked - trained)
        repeated = max(plan.remaining(ledger, self._planner.epochs) - missed, 0)
        is_stopped = step < end
        return Tally(unit, asked, trained, missed, is_stopped, repeated, is_stopped and self._is_at_limit(step))

    def samples_per_step(self) -> float:
        """Return the samples per step of all workers together, as of the last round, or 0 without a plan."""
        return 0.0 if self.plan is None or self._planner is None else self.plan.throughput / self._planner.period

    def before_round(self) -> NDArray:
        """Fill this worker's row with its cursors and the shards that it keeps, and return the table to push.

        With a plan, the row also has that plan and this worker's `ThroughputReport`. A worker gives up all its shards
        if it is on standby, or if keeping them would delay the end of the job.
        """
        self._arrived = None
        reader = self.reader
        ledger = self.reader.ledger
        row = self.own[self._kv.rank]
        if self._planner is None or ledger.plan is None:
            row[: self._ledger_columns] = reader.row(self.schedule.max_delay / self._last_length())
            return self.own

        # Choose the shards to keep, for the samples that this worker trains on until the result arrives.
        report = self._report()
        delay_samples = math.ceil(len(self._steps_in_flight(report)) * self._divided_throughput / self._planner.period)
        report = report._replace(until_new_shards=report.prefetched + delay_samples)

        # A throughput of 0 means standby.
        if not report.throughput:
            cells = reader.releasing_row()
        elif ledger.goal is None:
            cells = reader.row(max(self.schedule.max_delay, report.straggler_delay) / self._last_length())
        else:
            fair_share = math.ceil(len(ledger.shards) * report.throughput / ledger.plan.throughput)
            cells = reader.row_for_goal(delay_samples, fair_share)
            report = report._replace(until_complete=reader.until_complete())
            if self._planner.delays_the_end(ledger, report):
                cells = reader.releasing_row()
                report = report._replace(until_complete=0)

        # The samples since the last round are now in flight. They count as trained once the result arrives.
        self._in_flight = self._in_flight + self._unsent
        self._unsent = 0
        self._reported = report = report._replace(
            trained_before=self._trained_so_far(), trained=self._in_flight, keeps_order=ledger.keeps_order
        )
        row[:] = [*cells, *plan.row(ledger.plan, report)]
        return self.own

    def after_round(self) -> None:
        """Update the job's sample and idle-step counts from the round's reports, and adopt the resulting ledger.

        Close to the job's end, this also keeps the balancer's steps and the division of the accumulation as they are.
        """
        super().after_round()
        if reports := self._reports_in(self.table):
            trained_before = max(report.trained_before for report in reports)
            self._trained = trained_before + sum(report.trained for report in reports)
            self._is_alone = len(reports) == 1
            if self._in_flight:
                self._meter.note_round(trained_before)
                self._kv.participation.throughput = self._meter.read()

            # A round in which no worker has trained or will train was completed by workers on standby alone.
            step = max(report.step for report in reports)
            if self._last_round is not None and not any(report.trained or report.throughput for report in reports):
                self._idle_steps += step - self._last_round
            self._last_round = step

        self._in_flight = 0
        self._adopt(self._next_ledger())
        self._arrived = None

        # If the job ends before the next plan could arrive, the workers' steps per round must not change.
        balancer = self.schedule.balancer
        new_plan = self.plan
        reported = self._reported
        self._reported = None
        if balancer and new_plan and reported and new_plan.end <= reported.next_plan_at:
            balancer.keep_previous_steps()
        self._keep_parts_near_the_end()

    def _keep_parts_near_the_end(self) -> None:
        """Keep the division of the accumulation unchanged if the job would end within a round of a change.

        Only the round after a change gives a plan that accounts for it, and the job must not end before that.
        """
        auto = self.schedule.auto
        plan = self.plan
        if self.schedule.config.is_scaled and plan is not None:
            # The division changes at the step `pivot`, so convert the steps after it, unless that makes them more.
            agreement = auto.agreement
            step_ratio = agreement.parts_after / agreement.parts_before
            steps_left = (plan.end - agreement.pivot) * min(step_ratio, 1)
            if steps_left <= agreement.length_after:
                auto.keep_parts()

    def after_abort(self) -> None:
        """Resume drawing from all shards that this worker owns, including those that its aborted row gave up."""
        self.reader.adopt(self.reader.ledger)

    def after_reset(self) -> None:
        """Forget the samples that no round has counted, so that they are drawn again.

        This resets the reader's cursors to the ledger's, zeroes the unsent and in-flight counts, and notes the discard
        in the throughput meter.
        """
        self._unsent = self._in_flight = 0
        self._meter.note_discard()
        self.reader.discard_progress()

    def state(self, round_arrived: bool) -> str:
        """Return the ledger and this worker's reader as JSON, with the next ledger too if `round_arrived`."""
        saved = SavedPosition.of(self.reader.ledger, self.reader)
        if round_arrived:
            saved.arrived = self._next_ledger()
        return saved.encode()

    def load_state(self, state: str | None) -> None:
        """Restore the reader and the ledger from `state`, or else from the ledger in the store's checkpoint.

        Other data than the checkpoint's starts from its beginning. Another seed for as many samples, or a change from
        samples to batches within an epoch, raises `CheckpointError` unless `--resume` or `ALLOW_MISMATCH` accepts it.
        The shards are dealt again if the number of workers has changed. A saved reader is used only by its own rank.
        """
        kv = self._kv
        current = self.reader.ledger
        self._trained = self._unsent = self._in_flight = self._idle_steps = 0
        self._last_round = None
        self._meter = ThroughputMeter()

        # Fit the saved ledger to this job's data and workers.
        saved = decode_position(state or kv.checkpoints.library_state.ledger)
        is_meant = kv.checkpoints.is_named or accepts_mismatch()
        if saved is not None and self._counted_samples(saved.ledger):
            ledger = saved.arrived or saved.ledger
            if sum(ledger.cursors) > ledger.epoch * ledger.size and not is_meant:
                raise CheckpointError(
                    "the checkpoint counts samples, but this job counts batches, so it cannot tell which samples of "
                    f"the current epoch are left: use the earlier loader, or set {ALLOW_MISMATCH}=1 to continue at the "
                    "same fraction of the epoch"
                )
            saved = SavedPosition.of(ledger.resized(current.size))
        if saved is None or _data_of(saved.ledger) != _data_of(current):
            data = f"{current.size} samples and seed {current.seed}"
            if isinstance(current, StreamLedger):
                data = f"a stream of {current.size} shards with these file names and seeds"
            elif saved is not None and _data_of(saved.ledger)[:2] == _data_of(current)[:2] and not is_meant:
                raise CheckpointError(
                    f"the checkpoint's data was shuffled with the seed {saved.ledger.seed}, not {current.seed}, so the "
                    f"job cannot tell which samples are left: use that seed, or set {ALLOW_MISMATCH}=1 to start the "
                    "data and its epochs from the beginning"
                )
            inform("the data and its epochs start from the beginning: the checkpoint has no state for %s", data)
            saved = SavedPosition.of(current.new(current.size, current.seed, kv.num_slots))
        if saved.ledger.workers != kv.num_slots:
            saved = SavedPosition.of((saved.arrived or saved.ledger).dealt_evenly(kv.num_slots))

        # Another rank's reader is of no use here, so a new one starts from the newest ledger.
        if saved.reader is not None and saved.reader.rank == kv.rank:
            self.reader = saved.reader
        else:
            self.reader = self.reader.new(saved.arrived or saved.ledger, kv.rank)
        self._arrived = saved.arrived
        self._set_ledger(self.reader.ledger)

    def _counted_samples(self, saved: Ledger) -> bool:
        """Return whether `saved` counts this dataset by samples, although this job counts it by batches.

        gradkv 0.4 wrote such ledgers, since it shuffled a Trainer's order.
        """
        size = self._size
        if not isinstance(size, BatchCount) or size == size.samples:
            return False
        return _data_of(saved) == (Ledger, size.samples, self.reader.ledger.seed)

    def _trained_so_far(self) -> int:
        """Return the samples that the job has trained on: the reported count, or the cursors' sum if that is more.

        A stream's cursors are not counts, so it uses only the reported count.
        """
        ledger = self.reader.ledger
        return self._trained if isinstance(ledger, StreamLedger) else max(self._trained, sum(ledger.cursors))

    def _reports_in(self, table: NDArray) -> list[ThroughputReport]:
        """Return the `ThroughputReport` of each row of `table` that has arrived completely."""
        return [plan.report_in(row) for row in self._complete_rows(table)]

    def _complete_rows(self, table: NDArray) -> list[list[int]]:
        """Return the rows of `table` that have arrived completely."""
        return list(table[self._is_complete(table)].tolist())

    def _is_complete(self, table: NDArray) -> NDArray:
        """Return for each rank whether its row of `table` has arrived completely."""
        # No cell of the ledger that was sent is 0.
        return np.asarray(table[:, : self._ledger_columns].all(axis=1))

    @property
    def _divided_throughput(self) -> int:
        """This worker's samples in the planner's period, with the share of the script's step that the next step has."""
        return int(self._throughput * self.share_of(self.script_step))

    def _report(self) -> ThroughputReport:
        """Return this worker's `ThroughputReport` for the round that begins.

        With `balance`, the throughput is scaled by the worker's share of the round's steps, and the report includes its
        rounding and the straggler's delay.
        """
        schedule = self.schedule
        prefetched = len(self.reader.drawn)
        throughput = self._divided_throughput
        if schedule.balancer is None:
            return self._report_at(self.step, throughput, prefetched)

        # A straggler takes only its own steps of the round's `length`.
        own_steps = schedule.own_steps
        length = schedule.length
        report = self._report_at(schedule.steps, math.ceil(throughput * own_steps / length), prefetched)
        result_at = max(self._steps_in_flight(report), default=report.step)
        return report._replace(
            straggler_delay=result_at - report.step,
            rounded_up_by=report.throughput * length - throughput * own_steps,
            denominator=length,
        )

    def _steps_in_flight(self, report: ThroughputReport) -> list[int]:
        """Return the step counts that this worker may reach before it has the result of the round of `report`.

        They follow `report.step`, which is not included, until its `delay` has passed. All of them precede the next
        round.
        """
        steps = [report.step]
        next_round = self.schedule.grid.next_start(report.step)

        # Follow this worker's steps, which may skip counts, until the delay has passed or the next round begins.
        while steps[-1] < report.step + report.delay and (step := self.schedule.next_step(steps[-1])) < next_round:
            steps.append(step)
        return steps[1:]

    def _report_at(self, step: int, throughput: int, prefetched: int = 0) -> ThroughputReport:
        """Return a `ThroughputReport` of these values for a round at `step`, with the schedule's maximum delay.

        Its `next_plan_at` is the start of the next round plus that round's maximum delay. The other fields keep their
        defaults.
        """
        next_round = self.schedule.grid.next_start(step)
        next_plan_at = next_round + self.schedule.max_delay_at(next_round)
        return ThroughputReport(step, throughput, self.schedule.max_delay_at(step), next_plan_at, prefetched)

    def _last_length(self) -> int:
        """Return the length of the round whose steps are being sent."""
        return self.schedule.grid.length(self.schedule.steps - 1)

    def _with_goal(self, ledger: Ledger) -> Ledger:
        """Return `ledger` with the `Goal` of the planner's whole epochs, or with none unless the job ends by epochs.

        No shard tapers for a single worker, an eighth of them taper for whole batches, and otherwise all do.
        """
        if self._planner is None or self._planner.epochs is None:
            return msgspec.structs.replace(ledger, goal=None)

        tapering = SHARDS
        if ledger.workers == 1:
            tapering = 0
        elif isinstance(self._size, BatchCount):  # The order of the batches may matter.
            tapering = SHARDS // 8
        return msgspec.structs.replace(ledger, goal=Goal(math.floor(self._planner.epochs), tapering))

    def _adopt(self, ledger: Ledger) -> None:
        """Have the reader continue with `ledger`, and publish it with `_set_ledger`."""
        self.reader.adopt(ledger)
        self._set_ledger(ledger)

    def _set_ledger(self, ledger: Ledger) -> None:
        """Make `ledger` the current one, and pass it on to the schedule, the checkpoints and the reported tally.

        The reader's shards and cursors do not change.
        """
        self.reader.ledger = ledger

        # The schedule needs to know where the job and its epochs end, since no straggler may skip those steps.
        if self._planner is not None and ledger.plan is not None:
            milestones = Milestones(ledger.plan.end)
            if self._planner.epochs is not None:
                milestones = Milestones(ledger.plan.end, ledger.ends_epoch, ledger.plan.intervals_at)
            self.schedule.reconfigure(milestones=milestones)

        self._kv.checkpoints.library_state.ledger = SavedPosition.of(ledger).encode()
        tally = self.tally()
        self._kv.participation.tally = tally if tally is not None and tally.is_stopped else None

    def _next_ledger(self) -> Ledger:
        """Return the ledger that follows the last round: the one restored from a checkpoint, or else from `table`."""
        if self._arrived is not None:
            return self._arrived
        return self._after(self.reader.ledger, self.table)

    def _after(self, ledger: Ledger, table: NDArray) -> Ledger:
        """Return the ledger that follows `ledger` after the round of `table`, with new owners and a new plan.

        An empty or old table moves no cursors.
        """
        # A joiner learns `keeps_order` from the other workers' reports.
        if any(report.keeps_order for report in self._reports_in(table)):
            ledger = msgspec.structs.replace(ledger, keeps_order=True)

        # It also learns the job's target from the plan of the worker that has come furthest.
        if self._planner is not None and (rows := self._complete_rows(table)):
            furthest = max(rows, key=lambda row: plan.report_in(row).step)
            self._planner = self._planner.with_target_of(plan.plan_in(furthest[self._ledger_columns :]), ledger.size)

        merged = self._with_goal(ledger).merged(table[:, : self._ledger_columns])
        if merged is None:
            return ledger
        if self._planner is None:
            return merged.ledger.dealt_by(merged.speeds, merged.free)
        return self._planner.after_round(merged, table[:, self._ledger_columns :].tolist())


def _data_of(ledger: Ledger) -> tuple[type, int, int]:
    """Return the values that identify a ledger's data: its type, size and seed."""
    return type(ledger), ledger.size, ledger.seed
