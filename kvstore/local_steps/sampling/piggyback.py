"""Connects a worker's `Reader` to the rounds and the checkpoints of `LocalSteps`."""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping
from fractions import Fraction
from typing import Literal

import msgspec

from kvstore.errors import CheckpointError
from kvstore.group.description import DATASET_LENGTH, STREAM_SHARDS
from kvstore.local_steps.auto_scale.division import batches_per_step
from kvstore.local_steps.sampling import plan
from kvstore.local_steps.sampling.ledger import MAX_WORKERS, SHARDS, BatchCount, Goal, Ledger
from kvstore.local_steps.sampling.plan import Planner, Report
from kvstore.local_steps.sampling.progress import Plan
from kvstore.local_steps.sampling.reader import Reader
from kvstore.local_steps.sampling.stream import ShardCount, StreamLedger, StreamReader
from kvstore.local_steps.timing.schedule import Schedule
from kvstore.piggyback import Piggyback
from kvstore.shared_types import SETTINGS_TOPIC
from kvstore.store import KVStore
from kvstore.validation import wrong_parameter
from kvstore.values.dtypes import NDArray
from kvstore.values.tally import Tally
from kvstore.values.throughput import ThroughputMeter
from kvstore.wording import remedy

log = logging.getLogger("kvstore")


class _Saved(msgspec.Struct, omit_defaults=True):
    """The format in checkpoints, as JSON. `arrived` is the ledger of a round that is not applied yet.

    In format 2 the ledgers have a plan. Format 3 is that of a stream. In format 4 they have a goal too.
    In format 5 they have `keeps_order`.
    """

    format: Literal[1, 2, 3, 4, 5]
    ledger: Ledger
    reader: Reader | None = None
    arrived: Ledger | None = None


class _SavedStream(_Saved):
    ledger: StreamLedger
    reader: StreamReader | None = None
    arrived: StreamLedger | None = None


class _Format(msgspec.Struct):
    format: int


def data_settings(size: int, seed: int) -> dict[str, int]:
    """Return the values that all processes must agree on, under the names that a mismatch reports."""
    if isinstance(size, ShardCount):
        return {
            STREAM_SHARDS: size,
            "checksum of seed, the stream's file names and its seeds, as in shuffle(seed=)": seed,
        }
    if isinstance(size, BatchCount):
        return {"len(loader)": int(size), "seed": seed}
    return {DATASET_LENGTH: size, "seed": seed}


class LedgerPiggyback(Piggyback):
    """Every checkpoint of the store has the ledger. `LocalSteps.state_dict` also has this worker's reader.

    Attributes:
        step: the step count at the next round, which the caller sets. Only the plan needs it.
        accumulation: the batches of this worker's step, if the job may divide them. Otherwise 1.
        repeats_goal: the job has resumed from a checkpoint that was to end where this run does.
        limits: the step counts at which the script may leave its loop, in the belief that it has seen all data.
    """

    def __init__(self, kv: KVStore, size: int, seed: int, schedule: Schedule) -> None:
        """All ranks call it with the same `size` and `seed`.

        For a stream, `size` is a `ShardCount`.
        """
        kv.group.check_settings("the shared data", data_settings(size, seed))
        if kv.num_workers > MAX_WORKERS:
            allowed = f"at most {MAX_WORKERS} workers: lower -n or --max-workers"
            raise wrong_parameter("share_data or ElasticSampler", "num_workers", kv.num_workers, allowed)
        is_stream = isinstance(size, ShardCount)
        if is_stream and size < 2 * kv.num_workers:
            allowed = (
                f"at least {2 * kv.num_workers}, two for each worker that the job may have: split the data into more "
                "files, or lower --max-workers"
            ) + remedy(
                script=". reshard() and to_iterable_dataset(num_shards=...) make more shards. In datasets 5.0, "
                "shuffle() merges shards unless it gets max_buffer_input_shards=1",
                command=", or turn streaming off",
            )
            raise wrong_parameter("share_data", "loader.dataset.num_shards", size, allowed)
        if isinstance(size, BatchCount) and size < 2 * kv.num_workers:
            allowed = (
                f"at least {2 * kv.num_workers} batches, two for each worker: lower the batch size or --max-workers"
            )
            raise wrong_parameter("share_data", "len(loader)", size, allowed)
        if size < 2 * kv.num_workers:
            allowed = (
                f"at least {2 * kv.num_workers} samples, two for each worker that the job may have: use more data, "
                "or lower --max-workers"
            )
            raise wrong_parameter("share_data or ElasticSampler", "len(dataset)", size, allowed)
        ledger_type, reader_type = (StreamLedger, StreamReader) if is_stream else (Ledger, Reader)
        self.reader = reader_type.new(ledger_type.new(int(size), seed, kv.num_workers), kv.rank)
        workers, self._ledger_columns = self.reader.ledger.table_shape
        super().__init__("sampler", (workers, self._ledger_columns + plan.COLUMNS))
        self._kv = kv
        self._size = size
        self.schedule = schedule
        self._arrived: Ledger | None = None
        self.step = 0
        self._planner: Planner | None = None
        self._throughput = 0
        self._reported: Report | None = None
        self._initial_throughputs: Mapping[int, int] = {}
        self.accumulation = 1
        self._initial_accumulations: Mapping[int, int] = {}
        self.repeats_goal = False
        self.limits: set[int] = set()
        self._own_steps = self._first_step = 0
        self._trained = 0
        """The job's samples as of the last round. Repeats from before a resume are not known."""
        self._last_round: int | None = None
        self._idle_steps = 0
        """Those of the rounds that only workers on standby have completed, because the others were lost."""
        self._unsent = self._in_flight = 0
        """This worker's samples that no round has counted yet."""
        self._meter = ThroughputMeter()
        self._is_alone = False

    @property
    def plan(self) -> Plan | None:
        return self.reader.ledger.plan

    def plan_job(
        self, epochs: float | None, steps: int | None, per_step: int | Fraction, accumulation: int, by_data: bool
    ) -> None:
        """`start_planning` from the current step, for a worker that trains on so many samples in each."""
        parts = self._size.parts if isinstance(self._size, BatchCount) else 1  # throughputs are whole numbers
        planner = Planner(epochs, steps, self.schedule.period * parts)
        self.step = self.schedule.steps
        self.start_planning(planner, int(per_step * planner.period), accumulation, by_data)

    def start_planning(self, planner: Planner, throughput: int, accumulation: int = 1, by_data: bool = False) -> None:
        """Have the ledger carry a plan. All ranks call it, before their first step.

        `throughput`: this worker's samples in the planner's `period`, with its whole accumulation. With `balance`, it
        may take fewer steps. `by_data`: the planner's `steps` stand for the first machine's data in so many.
        """
        kv = self._kv
        ends = {"epochs": planner.epochs, "steps": planner.steps}
        kv.group.check_settings("share_data", ends | {"divide_accumulation": by_data and planner.epochs is None})
        self._throughput, self._initial_throughputs = throughput, self._of_initial_workers(throughput, "batch sizes")
        if by_data and planner.epochs is None:
            planner = planner.for_data_of_steps(self.reader.ledger.size, self._first_throughput)
        self._planner = planner
        if self.schedule.diversity is not None:
            self._initial_accumulations = self._of_initial_workers(accumulation, "accumulations")
            self.offer(accumulation)
        if self.result.any():  # the job has completed rounds before this worker joined
            self._adopt(self._after(msgspec.structs.replace(self.reader.ledger, version=0), self.result))
            self._keep_parts_near_the_end()
            return
        if kv.checkpoints.resuming:
            saved = self.reader.ledger
            planner.check_not_passed(saved, self.step)
            self.repeats_goal = saved.plan is not None and planner.has_same_goal(saved.plan, saved)
        self.plan_start()

    def _of_initial_workers(self, own: int, topic: str) -> dict[int, int]:
        gathered = self._kv.group.all_gather(own, f"the workers' {topic}", int)
        # A worker that joins later has missed that call. The scheduler repeats agreed settings to it.
        agreed = self._kv.group.all_gather(sorted(gathered.items()), SETTINGS_TOPIC + topic, list[tuple[int, int]])
        return dict(agreed[agreed.root]) if agreed else {self._kv.rank: own}  # a replaced scheduler has no record

    @property
    def _first_throughput(self) -> int:
        return self._initial_throughputs[min(self._initial_throughputs)]

    def offer(self, accumulation: int) -> None:
        """Let the job divide so many batches of this worker's step. With 1, it keeps the script's accumulation."""
        self.accumulation = self.schedule.auto.accumulation = accumulation
        self.schedule.auto.keeps_steps = self._planner is not None and self._planner.epochs is None

    @property
    def divides(self) -> bool:
        """Whether the job has begun to divide its accumulation. Its schedule and intervals are then one machine's."""
        return self.schedule.adaptive is not None and min(self._initial_accumulations.values(), default=1) > 1

    def share_of_accumulation(self, accumulation: int | None = None) -> Fraction:
        """Return the share of a worker's accumulation, by default this one's, that the next step has."""
        accumulation = accumulation or self.accumulation
        return Fraction(batches_per_step(accumulation, self.schedule.parts_at(self.schedule.steps)), accumulation)

    def start_division(self) -> None:
        """Fit the parts to the workers that begin the job, for a schedule that is new or was loaded."""
        self.offer(self.accumulation)
        accumulation = min(self._initial_accumulations.values()) if self.divides else 1
        self.schedule.auto.start_division(max(len(self._initial_throughputs), 1), accumulation)

    def plan_start(self) -> None:
        """Plan the steps until the first round, from `step`. Call it again after a checkpoint was loaded."""
        if self._planner is None:
            return
        self._own_steps, self._first_step = 0, self.step
        self._meter, self._is_alone = ThroughputMeter(), len(self._initial_throughputs) == 1
        self.start_division()
        planner = self._planner
        reports = {}
        if self.divides:
            planner = planner.counting_as(self.reader.ledger.size, self._first_throughput)
        for rank, throughput in self._initial_throughputs.items():
            share = self.share_of_accumulation(self._initial_accumulations.get(rank, 1))
            reports[rank] = self._report_at(self.step, int(throughput * share))
        ledger = planner.at_start(self._with_goal(self.reader.ledger), reports)
        if ledger.owners != self.reader.ledger.owners:
            self.reader.adopt(ledger)
        self._set_ledger(ledger)
        if self._arrived is not None:
            self._arrived = planner.at_start(self._with_goal(self._arrived), reports)

    def continue_run(self, step: int, epoch: float, keeps_order: bool) -> None:
        """Count the samples that one machine has trained on before this job. `plan_start` has to follow."""
        if self._planner is None:
            return
        if isinstance(self._size, ShardCount):
            log.warning("the stream starts from its beginning: the checkpoint has no position in it")
            return
        ledger = msgspec.structs.replace(self.reader.ledger, keeps_order=keeps_order)
        ledger = self._planner.continuing(ledger, step, epoch, is_shuffled=not isinstance(self._size, BatchCount))
        self.reader = self.reader.new(ledger, self._kv.rank)

    def count_samples(self, count: int) -> None:
        """Add a step's samples to this worker's reports. Call it before the step is counted."""
        participation = self._kv.participation
        step = self.schedule.next_step(self.schedule.steps)
        participation.samples += count
        self._unsent += count
        self._own_steps += 1
        if self.plan is not None and step >= self.plan.end:
            participation.tally = None
        elif participation.tally is not None:  # the script may exit before the next round
            participation.tally = msgspec.structs.replace(participation.tally, is_at_limit=self._is_at_limit(step))

    def time_step(self, now: float) -> None:
        """Call it once the script has trained a step, before the step is counted."""
        if self._planner is not None:
            samples = self._divided_throughput / self._planner.period
            seconds = self.schedule.time.seconds_in_step(now)
            self._meter.note_step(self.schedule.steps, samples, seconds, self._is_alone, now)

    def time_finish(self, now: float) -> None:
        self._meter.note_finish(self._trained, now)
        self._kv.participation.throughput = self._meter.read()

    def _is_at_limit(self, step: int) -> bool:
        """Whether one of the `limits` would explain it if the script ended its loop at this step."""
        if self._planner is None or self._planner.epochs is None:
            return False
        if self._own_steps <= self._planner.epochs and any(limit <= self._first_step for limit in self.limits):
            return True  # it has resumed beyond its limit, and leaves each pass at once
        return not self.limits.isdisjoint((self._own_steps, self._first_step + self._own_steps, step))

    def tally(self) -> Tally | None:
        """None unless the script has said when the job ends. At the last step, it is complete only after `finish`."""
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
        # A partial epoch asks for an amount, not for certain samples. The last plan cannot foresee a joiner's repeats.
        missed = max(sum(map(ledger.missing, ledger.shards, ledger.cursors)), asked - trained)
        repeated = max(plan.remaining(ledger, self._planner.epochs) - missed, 0)
        is_stopped = step < end
        return Tally(unit, asked, trained, missed, is_stopped, repeated, is_stopped and self._is_at_limit(step))

    def samples_per_step(self) -> float:
        """Return the job's, as of the last round."""
        return 0.0 if self.plan is None or self._planner is None else self.plan.throughput / self._planner.period

    def before_round(self) -> NDArray:
        self._arrived = None
        reader = self.reader
        ledger = self.reader.ledger
        row = self.own[self._kv.rank]
        if self._planner is None or ledger.plan is None:
            row[: self._ledger_columns] = reader.row(self.schedule.max_delay / self._last_length())
            return self.own
        report = self._report()
        in_flight = math.ceil(len(self._steps_in_flight(report)) * self._divided_throughput / self._planner.period)
        report = report._replace(until_new_shards=report.prefetched + in_flight)
        if not report.throughput:
            cells = reader.releasing_row()
        elif ledger.goal is None:
            cells = reader.row(max(self.schedule.max_delay, report.straggler_delay) / self._last_length())
        else:
            fair_share = math.ceil(len(ledger.shards) * report.throughput / ledger.plan.throughput)
            cells = reader.row_for_goal(in_flight, fair_share)
            report = report._replace(until_complete=reader.until_complete())
            if self._planner.delays_the_end(ledger, report):
                cells = reader.releasing_row()
                report = report._replace(until_complete=0)
        self._in_flight = self._in_flight + self._unsent
        self._unsent = 0
        self._reported = report = report._replace(
            trained_before=self._trained_so_far(), trained=self._in_flight, keeps_order=ledger.keeps_order
        )
        row[:] = [*cells, *plan.row(ledger.plan, report)]
        return self.own

    def after_round(self) -> None:
        super().after_round()
        if reports := self._reports_in(self.table):
            trained_before = max(one.trained_before for one in reports)
            self._trained = trained_before + sum(one.trained for one in reports)
            self._is_alone = len(reports) == 1
            if self._in_flight:
                self._meter.note_round(trained_before)
                self._kv.participation.throughput = self._meter.read()
            step = max(one.step for one in reports)
            if self._last_round is not None and not any(one.trained or one.throughput for one in reports):
                self._idle_steps += step - self._last_round
            self._last_round = step
        self._in_flight = 0
        self._adopt(self._next_ledger())
        self._arrived = None
        balancer = self.schedule.balancer
        new_plan = self.plan
        reported = self._reported
        self._reported = None
        if balancer and new_plan and reported and new_plan.end <= reported.next_plan_at:
            balancer.keep_previous_steps()
        self._keep_parts_near_the_end()

    def _keep_parts_near_the_end(self) -> None:
        """Only the round after a change of the parts gives a plan that knows of it. The job must not end before."""
        auto = self.schedule.adaptive
        plan = self.plan
        if auto is not None and plan is not None:
            agreement = auto.agreement
            steps_left = (plan.end - agreement.pivot) * min(agreement.parts_after / agreement.parts_before, 1)
            if steps_left <= agreement.after:
                auto.keep_parts()

    def after_abort(self) -> None:
        self.reader.adopt(self.reader.ledger)

    def after_reset(self) -> None:
        self._unsent = self._in_flight = 0
        self._meter.note_discard()
        self.reader.discard_progress()

    def state(self, round_arrived: bool) -> str:
        saved = _saved(self.reader.ledger, self.reader)
        if round_arrived:
            saved.arrived = self._next_ledger()
        return _encode(saved)

    def load_state(self, state: str | None) -> None:
        kv = self._kv
        own = self.reader.ledger
        self._trained = self._unsent = self._in_flight = self._idle_steps = 0
        self._last_round, self._meter = None, ThroughputMeter()
        saved = _decode(state or kv.checkpoints.library_state.ledger)
        if saved is not None and self._counted_samples(saved.ledger):
            log.warning(
                "the checkpoint counts samples, and this job batches: its current epoch may repeat or omit some"
            )
            saved = _saved((saved.arrived or saved.ledger).resized(own.size))
        if saved is None or _data_of(saved.ledger) != _data_of(own):
            data = f"{own.size} samples and seed {own.seed}"
            if isinstance(own, StreamLedger):
                data = f"a stream of {own.size} shards with these file names and seeds"
            log.warning("the data and its epochs start from the beginning: the checkpoint has no state for %s", data)
            saved = _saved(own.new(own.size, own.seed, kv.num_workers))
        if saved.ledger.workers != kv.num_workers:
            saved = _saved((saved.arrived or saved.ledger).dealt_evenly(kv.num_workers))
        if saved.reader is not None and saved.reader.rank == kv.rank:
            self.reader = saved.reader
            self._arrived = saved.arrived
        else:
            self.reader = self.reader.new(saved.arrived or saved.ledger, kv.rank)
            self._arrived = saved.arrived
        self._set_ledger(self.reader.ledger)

    def _counted_samples(self, saved: Ledger) -> bool:
        """Whether the ledger is that of the samples in this job's batches. gradkv 0.4 shuffled a Trainer's order."""
        size = self._size
        if not isinstance(size, BatchCount) or size == size.samples:
            return False
        return _data_of(saved) == (Ledger, size.samples, self.reader.ledger.seed)

    def _trained_so_far(self) -> int:
        ledger = self.reader.ledger
        return self._trained if isinstance(ledger, StreamLedger) else max(self._trained, sum(ledger.cursors))

    def _reports_in(self, table: NDArray) -> list[Report]:
        return [plan.report_in(row) for row in table[table[:, : self._ledger_columns].all(axis=1)].tolist()]

    @property
    def _divided_throughput(self) -> int:
        return int(self._throughput * self.share_of_accumulation())

    def _report(self) -> Report:
        schedule = self.schedule
        prefetched = len(self.reader.drawn)
        throughput = self._divided_throughput
        if schedule.balancer is None:
            return self._report_at(self.step, throughput, prefetched)
        own = schedule.own_steps
        length = schedule.length
        report = self._report_at(schedule.steps, math.ceil(throughput * own / length), prefetched)
        result_at = max(self._steps_in_flight(report), default=report.step)
        return report._replace(
            straggler_delay=result_at - report.step,
            rounded_up_by=report.throughput * length - throughput * own,
            denominator=length,
        )

    def _steps_in_flight(self, report: Report) -> list[int]:
        """Return the step counts that this worker may reach before it has the result of this report's round."""
        steps = [report.step]
        next_round = self.schedule.grid.next_start(report.step)
        while steps[-1] < report.step + report.delay and (step := self.schedule.next_step(steps[-1])) < next_round:
            steps.append(step)
        return steps[1:]

    def _report_at(self, step: int, throughput: int, prefetched: int = 0) -> Report:
        next_round = self.schedule.grid.next_start(step)
        next_plan_at = next_round + self.schedule.max_delay_at(next_round)
        return Report(step, throughput, self.schedule.max_delay_at(step), next_plan_at, prefetched)

    def _last_length(self) -> int:
        """Return the length of the round whose steps are being sent."""
        return self.schedule.grid.length(self.schedule.steps - 1)

    def _with_goal(self, ledger: Ledger) -> Ledger:
        if self._planner is None or self._planner.epochs is None:
            return msgspec.structs.replace(ledger, goal=None)
        tapering = SHARDS
        if ledger.workers == 1:
            tapering = 0
        elif isinstance(self._size, BatchCount):  # their order may matter
            tapering = SHARDS // 8
        return msgspec.structs.replace(ledger, goal=Goal(math.floor(self._planner.epochs), tapering))

    def _adopt(self, ledger: Ledger) -> None:
        self.reader.adopt(ledger)
        self._set_ledger(ledger)

    def _set_ledger(self, ledger: Ledger) -> None:
        self.reader.ledger = ledger
        balancer = self.schedule.balancer
        if balancer is not None and self._planner is not None and ledger.plan is not None:
            balancer.end = ledger.plan.end
            if self._planner.epochs is not None:
                balancer.ends_epoch = ledger.ends_epoch
                balancer.intervals_at = ledger.plan.intervals_at
        self._kv.checkpoints.library_state.ledger = _encode(_saved(ledger))
        tally = self.tally()
        self._kv.participation.tally = tally if tally is not None and tally.is_stopped else None

    def _next_ledger(self) -> Ledger:
        if self._arrived is not None:
            return self._arrived
        return self._after(self.reader.ledger, self.table)

    def _after(self, ledger: Ledger, table: NDArray) -> Ledger:
        """Return the ledger that results from this table, with its plan."""
        if any(report.keeps_order for report in self._reports_in(table)):
            ledger = msgspec.structs.replace(ledger, keeps_order=True)
        merged = self._with_goal(ledger).merged(table[:, : self._ledger_columns])
        if merged is None:
            return ledger
        if self._planner is None:
            return merged.ledger.dealt_by(merged.speeds, merged.free)
        return self._planner.after_round(merged, table[:, self._ledger_columns :].tolist())


def _data_of(ledger: Ledger) -> tuple[type, int, int]:
    return type(ledger), ledger.size, ledger.seed


def _saved(ledger: Ledger, reader: Reader | None = None) -> _Saved:
    if isinstance(ledger, StreamLedger):
        return _Saved(3, ledger, reader)
    if ledger.keeps_order:
        return _Saved(5, ledger, reader)
    if ledger.goal is not None:
        return _Saved(4, ledger, reader)
    if ledger.plan is None:
        return _Saved(1, ledger, reader)
    return _Saved(2, ledger, reader)


def _encode(saved: _Saved) -> str:
    return msgspec.json.encode(saved).decode()


def _decode(text: str) -> _Saved | None:
    if not text:
        return None
    try:
        if msgspec.json.decode(text, type=_Format).format == 3:
            return msgspec.json.decode(text, type=_SavedStream)
        return msgspec.json.decode(text, type=_Saved)
    except msgspec.DecodeError as error:
        raise CheckpointError(f"the checkpoint's position in the data cannot be read: {error}") from error
