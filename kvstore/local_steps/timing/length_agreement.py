"""`AgreementPiggyback`: one worker's side of the job's agreement on the length of rounds, the parts and the gain.

With each round, a worker sends its current `Agreement` and a `WorkerReport` with its measured costs. The next agreement
is a function of that round's tables alone (`decision.next_agreement`). So all workers reach the same agreement, and so
does a worker that has just joined.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import copy
import math
from collections import deque
from dataclasses import replace
from statistics import median_low

import numpy as np

from kvstore.local_steps.auto_scale.direction import Direction
from kvstore.local_steps.auto_scale.division import INDIVISIBLE, StepSize, parts_for
from kvstore.local_steps.auto_scale.machine_count import MachineCounter
from kvstore.local_steps.rounds.assignment import Split
from kvstore.local_steps.time_split import LapTimer, RoundTiming, TimeSplit
from kvstore.local_steps.timing.agreement import Agreement, quantize
from kvstore.local_steps.timing.agreement_formats import (
    NO_REPORT,
    decode_checkpoint,
    decode_row,
    encode_checkpoint,
    encode_row,
)
from kvstore.local_steps.timing.auto_length_rule import STALENESS_DIVISOR, LengthRule, RoundCosts
from kvstore.local_steps.timing.balance import Balancer
from kvstore.local_steps.timing.decision import (
    USUAL_BETA1,
    RoundReports,
    UpdateStatistics,
    WorkerReport,
    next_agreement,
)
from kvstore.piggyback import Piggyback
from kvstore.store import KVStore
from kvstore.values.dtypes import NDArray
from kvstore.values.progress import SCHEDULE

DELAY_MARGIN = 1.5
"""The delay is this many times the longest recent exchange.

Exchanges vary with packet loss, and waiting for one costs more than a few steps of staleness.
"""
_RECENT_ROUNDS = 3
"""The number of rounds from which a worker's typical costs are computed."""
_MAX_LEARNING_RATE = 1000
"""A learning rate from this value on is treated as unknown."""


class AgreementPiggyback(Piggyback):
    """The piggyback that measures what rounds cost one worker, and keeps its copy of the job's `Agreement`.

    Attributes:
        agreement: The current length of rounds, parts and gain.
        job_step: The job's step count, which the owner keeps up to date.
        needed_delay: The delay, in steps, that the slowest link needs. The owner limits it.
        costs: The costs behind the last decision, for each rank that trains. Empty before the first decision.
        balancer, auto_scale, direction: The piggybacks that have to be updated before this one, if the job has them.
        script_step: The script's step on this worker, as far as the job may divide it.
        ends_by_data: Whether the job ends after an amount of shared data, so that more machines may take fewer steps.
        keeps_steps: Whether each machine takes all of the script's steps, undivided. The job then has no missing steps
            to compensate for.
        split: How this worker would split its arrays into fragments.
    """

    def __init__(self, rule: LengthRule, rank: int, workers: int, time: TimeSplit) -> None:
        """Start from the rule's first agreement, with a table of one row for each of the `workers`.

        The other piggybacks are not linked yet; the schedule sets them. `time` supplies this worker's measurements.
        """
        self.agreement = rule.first()
        super().__init__("length", (workers, len(encode_row(self.agreement))))

        self.may_split = rule.may_split
        self.job_step = 0
        self.costs: dict[int, RoundCosts] = {}
        self.needed_delay = self.agreement.length_after
        self.rule = rule
        self.balancer: Balancer | None = None

        self.auto_scale: MachineCounter | None = None
        self.direction: Direction | None = None
        self.script_step = INDIVISIBLE
        self.ends_by_data = False
        self.keeps_steps = False
        self.split = Split()

        # This worker's measurements, for its next report.
        self._learning_rate = 0.0
        self._beta1 = USUAL_BETA1
        self._rank = rank
        self._laps = LapTimer(time)
        self._flight = RoundTiming()  # The longest exchange since the last measurement.
        self._recent: deque[RoundCosts] = deque(maxlen=_RECENT_ROUNDS)
        self._backgrounds: deque[float] = deque(maxlen=_RECENT_ROUNDS)  # The recent seconds of background work.
        self._has_loaded = False  # Whether `load_state` was called since `initial_table`.
        self._loaded_decision: Agreement | None = None
        """The agreement that resulted from the round that was in flight when the loaded state was saved."""

    @property
    def is_saved(self) -> bool:
        """Whether checkpoints hold the agreement: they do if the length adapts, or `auto_scale` is on."""
        return self.rule.pinned is None or self.direction is not None

    def initial_table(self, kv: KVStore) -> NDArray:
        """Return the table that starts the job, with the checkpoint's agreement if there is one, or else the first one.

        The agreement is in row 0 of a new array, and all other rows are 0. This also restores the last update's
        direction from the checkpoint, or clears it.

        The agreement goes through the servers, so that workers without that checkpoint get it too.
        """
        agreement = self.rule.first()
        self._set_direction(None)
        if self.is_saved and (text := kv.checkpoints.library_state.round_length):
            agreement = self._restore(text)
        self._has_loaded = False

        # The servers sum the tables, so the agreement needs only one row.
        table = np.zeros_like(self.table)
        table[0] = encode_row(agreement)
        return table

    def _restore(self, text: str) -> Agreement:
        """Restore the direction from a checkpoint's text, and return its agreement, adapted to this job's settings."""
        agreement, direction = decode_checkpoint(text)
        self._set_direction(direction)
        return self.rule.resumed(agreement)

    def _set_direction(self, direction: bytes | None) -> None:
        """Set the mean update with which the next round's is compared, or forget it if `direction` is None."""
        if self.direction is not None:
            self.direction.last = direction or b""

    def _encoded(self) -> str:
        """Return the text that a checkpoint holds for the current agreement.

        It includes the direction of the last update only in a job with fixed rounds, which repeats bit for bit. Other
        jobs keep their gain for one more round after a resume.
        """
        direction = self.direction.last if self.direction and self._has_fixed_rounds else None
        return encode_checkpoint(self.agreement, direction)

    @property
    def is_at_first_round(self) -> bool:
        """Whether a round is due and no length has been chosen yet.

        That holds at the start of a job, after a restart, and after a checkpoint without an agreement.
        """
        return self.agreement.grid == self.rule.first().grid and self.job_step % self.agreement.length_after == 0

    def assume(self, length: int) -> None:
        """Use rounds of `length` steps from the current step on, until their costs are measured.

        This moves the pivot of this worker's agreement to `job_step`, and sets `needed_delay` to `length`, without
        communication. All ranks call it just before the first round.
        """
        self.agreement = replace(self.agreement, pivot=self.job_step, length_after=length)
        self.needed_delay = length

    def user_state(self) -> dict[str, str]:
        """Return the agreement as an entry for the store's checkpoints, or nothing if it need not be saved."""
        return {SCHEDULE: self._encoded()} if self.is_saved else {}

    def state(self, round_arrived: bool) -> str | None:
        """Return the checkpoint text of the agreement that the round in flight will produce, or None.

        `user_state` lacks that decision. Only a job with fixed rounds needs it, to repeat bit for bit.
        """
        if not (round_arrived and self._has_fixed_rounds) or self.auto_scale is None or self.direction is None:
            return None

        # Process the arrived tables on copies, so that this worker's own state does not advance early.
        later = copy.copy(self)
        later.auto_scale = copy.copy(self.auto_scale)
        later.direction = copy.copy(self.direction)
        for piggyback in (later.auto_scale, later.direction, later):
            piggyback.after_round()
        return later._encoded()

    def load_state(self, state: str | None) -> None:
        """Continue from a result of `state`. Its agreement takes effect when the loaded round completes.

        The last update's direction is restored at once. The text is ignored unless the job has fixed rounds.
        """
        self._has_loaded = True
        self._loaded_decision = self._restore(state) if state and self._has_fixed_rounds else None

    @property
    def _has_fixed_rounds(self) -> bool:
        """Whether neither the length nor the fragments can change. Only then may another worker lack its `state`."""
        return self.rule.pinned is not None and not self.rule.may_split

    @property
    def is_scaled(self) -> bool:
        """Whether `auto_scale` is on, and nothing prevents it."""
        return self.auto_scale is not None and not self.auto_scale.obstacle

    def note_optimizer(self, rate: float, beta1: float) -> None:
        """Record the script's learning rate and beta1 in this step, for the next report.

        Implausible values are ignored, and so is the rate if the job `keeps_steps`. Without a reported rate the gain
        never exceeds 1, because a warm-up could pass for a low rate.
        """
        if 0 < rate < _MAX_LEARNING_RATE and not self.keeps_steps:
            self._learning_rate = float(rate)
        if 0 <= beta1 < 1:
            self._beta1 = float(beta1)

    def start_division(self, machines: int, step: StepSize) -> None:
        """Fit the parts to the workers that begin or resume the job, before their first step.

        `parts_for` chooses them from the number of `machines` and their smallest `step`. A new division applies at
        once, and not only from the pivot.
        """
        parts = quantize(parts_for(machines, step))

        # No step has been taken yet, so a new division applies at once, and not only from the pivot.
        if parts != self.agreement.parts_after:
            self.agreement = replace(self.agreement, parts_before=parts, parts_after=parts)

    def keep_parts(self) -> None:
        """Undo the last decision's change of the parts."""
        self.agreement = replace(self.agreement, parts_after=self.agreement.parts_before)

    def note_round(self, flight: RoundTiming) -> None:
        """Record the times of a completed exchange. Of several fragments' exchanges, the longest counts."""
        self._flight = max(self._flight, flight)

    def forget_rounds(self) -> None:
        """Discard the measurements of earlier rounds, after the number of fragments has changed.

        These are this worker's recent costs and exchange time, the job's `costs`, and the last update's direction.
        The agreement stays.
        """
        self._set_direction(None)  # The first fragment now has other coordinates.
        self._recent.clear()
        self.costs = {}
        self._flight = RoundTiming()

    def fragments_at(self, step: int) -> int:
        """Return the model's agreed number of fragments at this step count: 3 after a split, and otherwise 1."""
        return STALENESS_DIVISOR if 0 < self.agreement.split_at <= step else 1

    def before_round(self) -> NDArray:
        """Return the table with this worker's row: the agreement, moved on to the next round, and its report."""
        # Move the pivot to the start of the next round. The decision applies from there on.
        grid = self.agreement.grid
        parts = self.agreement.parts_at(self.job_step)
        pivot = grid.next_start(self.job_step)
        agreement = replace(
            self.agreement,
            pivot=pivot,
            length_before=grid.length(self.job_step),
            length_after=grid.length(pivot),
            parts_before=parts,
        )

        # Until the model is split, propose the seed that would make this worker's fragments even.
        if not agreement.split_at:
            agreement = replace(agreement, fragment_seed=self.split.seed)

        # The extra round of `finish` is off the grid, and says nothing about the costs of a regular round.
        costs = RoundCosts()
        if grid.last_start(self.job_step) == self.job_step:
            costs = self._measure()._replace(fragment_share=self.split.largest_share)
        if self.balancer is not None:
            costs = costs._replace(speed=self.balancer.speed)

        report = WorkerReport(
            step=self.script_step if self.is_scaled else INDIVISIBLE,
            learning_rate=self._learning_rate,
            beta1=self._beta1,
            costs=costs,
        )
        self.own[self._rank] = encode_row(agreement, report)
        self._learning_rate = 0.0  # The worker may go on standby, and must not repeat a stale rate.
        return self.own

    def _measure(self) -> RoundCosts:
        """Measure the round that has just ended, and return this worker's typical costs over the recent rounds.

        The costs are in steps of the fastest worker. They are all 0 until two rounds have been measured, and
        on standby.
        """
        lap = self._laps.take()
        flight = self._flight
        self._flight = RoundTiming()

        if not lap.own_steps:
            # The others' recent exchanges include their wait for this worker, so no decision may rest on those.
            is_settled = self.balancer is None or self.balancer.standby_rounds >= _RECENT_ROUNDS
            return RoundCosts(stands_by=is_settled)

        # Convert seconds to steps, at the pace that training has without the exchange's background work.
        if flight.seconds and lap.training_seconds > 0:
            self._backgrounds.append(lap.background_seconds)
            background = min(self._backgrounds)  # Steps also vary for other reasons.
            pace = lap.undivided_steps / max(lap.training_seconds - background, 1e-9)
            if self.balancer is not None:
                pace = self.balancer.fastest_pace(pace)
            pace *= lap.own_steps / lap.undivided_steps  # The balancer counts whole steps, but a round counts parts.

            transfer = flight.seconds - flight.idle_seconds
            overhead = lap.blocked_seconds - lap.waited_seconds
            costs = RoundCosts(
                flight=pace * flight.seconds,
                transfer=pace * transfer,
                overhead=pace * overhead,
                flight_seconds=flight.seconds,
                background=pace * background,
                upload=pace * flight.push_seconds,
            )
            self._recent.append(costs)

        # The first round is slower than later ones, because it opens connections and loads kernels.
        if len(self._recent) < 2:
            return RoundCosts()

        # The median ignores a single round that met an evaluation, a checkpoint or an outage.
        typical = RoundCosts._make(median_low(values) for values in zip(*self._recent, strict=True))
        return typical._replace(
            transfer=max(cost.transfer for cost in self._recent),
            longest_flight=max(cost.flight for cost in self._recent),
            background=self._recent[-1].background,
        )

    def after_round(self) -> None:
        """Read all workers' rows from the completed round's table, and advance to the next agreement.

        `next_agreement` starts from the latest agreement in those rows. This also updates `costs` and `needed_delay`.
        An empty table leaves them all unchanged.
        """
        super().after_round()

        # The row of an absent worker is all zeros.
        rows = {rank: decode_row(cells) for rank, cells in enumerate(self.result.tolist()) if any(cells)}
        if not rows:
            return

        # The workers' agreements differ only if one has missed a table. The latest pivot sorts last, and no worker has
        # passed it yet.
        current = max((agreement for agreement, _ in rows.values()), key=Agreement.to_integers)
        worker_reports = {rank: report for rank, (_, report) in rows.items()}
        has_reports = any(report.step.units for report in worker_reports.values())  # The initial table has none.
        if self._has_loaded and not has_reports:
            # A loaded round pulls the initial table again, which would undo `start_division`.
            current = self._loaded_decision or self.agreement
            worker_reports = {0: NO_REPORT}
            self._loaded_decision = None

        reports = RoundReports(workers=worker_reports, updates=self._update_statistics() if has_reports else None)
        self.agreement = next_agreement(current, reports, self.rule)

        # The next round's cosine needs this round's mean update.
        if self.direction is not None and reports.updates:
            self.direction.keep_direction()
        self._adopt_costs(reports)

    def _update_statistics(self) -> UpdateStatistics | None:
        """Return the last round's number of machines and its cosine, or None if they were not measured."""
        if self.auto_scale is None or self.direction is None:
            return None
        return UpdateStatistics(machines=self.auto_scale.machines, cosine=self.direction.cosine())

    def _adopt_costs(self, reports: RoundReports) -> None:
        """Update the delay, the costs for the advice and the balancer's exchange time, after a new agreement.

        The rule takes the new parts, and `needed_delay` becomes `DELAY_MARGIN` times the longest recent exchange. Until
        all workers have measured, the earlier costs stay, and the delay is the longest allowed.
        """
        self.rule = replace(self.rule, parts=self.agreement.parts_after)

        # Until all workers have measured, as after a join, keep the earlier costs and use the longest delay.
        costs = reports.measured_costs()
        if costs is None:
            self.needed_delay = self.agreement.length_after
            return

        self.costs = {rank: cost for rank, cost in costs.items() if not cost.stands_by}
        self.needed_delay = math.ceil(DELAY_MARGIN * max(cost.longest_flight for cost in costs.values()))
        if self.balancer is not None and self.rule.pinned is None:
            self.balancer.exchange = self.rule.overlapped_exchange(list(self.costs.values()))
