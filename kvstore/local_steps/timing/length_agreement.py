"""`AutoLength`: one worker's side of the job's agreement on the length of rounds, the parts and the gain. Pure.

With each round, a worker sends its current `Agreement` and a `WorkerReport` with its measured costs. The next agreement
is a function of that round's tables alone (`decision.next_agreement`). So all workers reach the same agreement, and so
does a worker that has just joined.
"""

from __future__ import annotations

import copy
import math
from collections import deque
from dataclasses import replace
from statistics import median_low

import numpy as np

from kvstore.local_steps.auto_scale.diversity import Diversity
from kvstore.local_steps.auto_scale.division import next_division
from kvstore.local_steps.auto_scale.machine_count import AutoScale
from kvstore.local_steps.auto_scale.versions import rule_of_version
from kvstore.local_steps.rounds.assignment import Split
from kvstore.local_steps.time_split import Flight, LapTimer, TimeSplit
from kvstore.local_steps.timing.agreement import Agreement, convert_steps
from kvstore.local_steps.timing.agreement_formats import (
    NO_REPORT,
    decode_checkpoint,
    decode_row,
    encode_checkpoint,
    encode_row,
)
from kvstore.local_steps.timing.auto_length_rule import STALENESS_DIVISOR, Costs, LengthRule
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

MARGIN = 1.5
"""Rounds vary with packet loss, and waiting for one costs more than a few steps of staleness."""
_RECENT_ROUNDS = 3
_MIN_LINK_SHARE = 0.5
"""A link is to blame for a transfer's time if, even at its best recent rate, it needs most of that time."""
_MAX_LEARNING_RATE = 1000
"""A learning rate from this value on is treated as unknown."""


class AutoLength(Piggyback):
    """Measures one worker's rounds, and follows the agreement. The owner keeps `job_step` at the step count.

    Attributes:
        steps: the delay that the slowest link needs. The owner limits it.
        costs: those of the last decision, by rank that trains; empty before the first.
        has_straggler: whether a worker had less than half of the highest speed then.
        balancer, auto_scale, diversity: piggybacks that have to precede this one, if the job has them.
        accumulation: the batches of this worker's step, if the job may divide them. Otherwise 1.
        accumulations: that number of each worker in the last round, by rank.
        keeps_steps: the job takes the script's number of steps on any number of machines, so it lacks none.
        split: how this worker would split its arrays into fragments.
    """

    def __init__(self, rule: LengthRule, rank: int, workers: int, time: TimeSplit) -> None:
        self.agreement = rule.first()
        super().__init__("length", (workers, len(encode_row(self.agreement))))
        self.may_split = rule.may_split
        self.job_step = 0
        self.costs: dict[int, Costs] = {}
        self.steps = self.agreement.length_after
        self.rule = rule
        self.has_straggler = False
        self.balancer: Balancer | None = None
        self.auto_scale: AutoScale | None = None
        self.diversity: Diversity | None = None
        self.accumulation = 1
        self.accumulations: dict[int, int] = {}
        self.keeps_steps = False
        self.split = Split()
        self._learning_rate = 0.0
        self._beta1 = USUAL_BETA1
        self._rank = rank
        self._laps = LapTimer(time)
        self._flight = Flight()
        self._recent: deque[Costs] = deque(maxlen=_RECENT_ROUNDS)
        self._backgrounds: deque[float] = deque(maxlen=_RECENT_ROUNDS)
        self._has_loaded = False
        self._loaded_decision: Agreement | None = None
        """What the round has decided that was in flight when the loaded state was saved."""

    @property
    def is_saved(self) -> bool:
        """Whether checkpoints hold the agreement. A fixed length without the diversity has nothing to continue."""
        return self.rule.pinned is None or self.diversity is not None

    def initial_table(self, kv: KVStore) -> NDArray:
        """A checkpoint's agreement goes through the servers, so that workers without that checkpoint get it too."""
        agreement = self.rule.first()
        self._set_direction(None)
        if self.is_saved and (text := kv.checkpoints.library_state.round_length):
            agreement = self._restore(text)
        self._has_loaded = False
        table = np.zeros_like(self.table)
        table[0] = encode_row(agreement)
        return table

    def _restore(self, text: str) -> Agreement:
        agreement, direction = decode_checkpoint(text)
        self._set_direction(direction)
        return self.rule.resumed(agreement)

    def _set_direction(self, direction: bytes | None) -> None:
        if self.diversity is not None:
            self.diversity.direction = direction or b""

    def _encoded(self) -> str:
        """Only a job that repeats bit for bit needs the direction. Others keep their gain for one more round."""
        direction = self.diversity.direction if self.diversity and self._has_fixed_rounds else None
        return encode_checkpoint(self.agreement, direction)

    @property
    def is_at_first_round(self) -> bool:
        """Also after a restart, or a checkpoint without an agreement."""
        return self.agreement.grid == self.rule.first().grid and self.job_step % self.agreement.length_after == 0

    def assume(self, length: int) -> None:
        """Use this length until rounds are measured. All ranks call it just before the first round."""
        self.agreement = replace(self.agreement, pivot=self.job_step, length_after=length)
        self.steps = length

    def user_state(self) -> dict[str, str]:
        return {SCHEDULE: self._encoded()} if self.is_saved else {}

    def state(self, round_arrived: bool) -> str | None:
        """The user state lacks the decision of a round in flight, which a pinned job needs to repeat bit for bit."""
        if not (round_arrived and self._has_fixed_rounds) or self.auto_scale is None or self.diversity is None:
            return None
        later = copy.copy(self)
        later.auto_scale, later.diversity = copy.copy(self.auto_scale), copy.copy(self.diversity)
        for piggyback in (later.auto_scale, later.diversity, later):
            piggyback.after_round()
        return later._encoded()

    def load_state(self, state: str | None) -> None:
        self._has_loaded = True
        self._loaded_decision = self._restore(state) if state and self._has_fixed_rounds else None

    @property
    def _has_fixed_rounds(self) -> bool:
        """Only then is it harmless if another worker lacks its `state`."""
        return self.rule.pinned is not None and not self.rule.may_split

    @property
    def follows_diversity(self) -> bool:
        is_scaled = self.auto_scale is not None and not self.auto_scale.obstacle
        return (
            is_scaled and self.diversity is not None and rule_of_version(self.agreement.rule_version).follows_diversity
        )

    @property
    def may_raise_gain(self) -> bool:
        return self.follows_diversity and rule_of_version(self.agreement.rule_version).has_gain and not self.keeps_steps

    def note_optimizer(self, rate: float, beta1: float) -> None:
        """Take the script's values in a step. Without them a warm-up could pass for a low rate, so none is raised."""
        if 0 < rate < _MAX_LEARNING_RATE and self.may_raise_gain:
            self._learning_rate = float(rate)
        if 0 <= beta1 < 1:
            self._beta1 = float(beta1)

    def start_division(self, machines: int, accumulation: int) -> None:
        """Fit the parts to the workers that begin or resume the job, before their first step."""
        current = self.agreement.division
        agreement = self.agreement.with_division(next_division(current, machines, accumulation))
        if agreement != self.agreement:
            self.agreement = replace(agreement, parts_before=agreement.parts_after)

    def keep_parts(self) -> None:
        """Undo the last round's change of the parts, and of the length. That would shrink again in every round."""
        agreement = self.agreement
        length = convert_steps(
            agreement.length_after, from_parts=agreement.parts_after, to_parts=agreement.parts_before
        )
        self.agreement = replace(agreement, parts_after=agreement.parts_before, length_after=self.rule.allowed(length))

    def note_round(self, flight: Flight) -> None:
        self._flight = max(self._flight, flight)

    def forget_rounds(self) -> None:
        """The number of fragments has changed, so earlier rounds say nothing about the link."""
        self._set_direction(None)  # it has other coordinates
        self._recent.clear()
        self.costs = {}
        self._flight = Flight()

    def fragments_at(self, step: int) -> int:
        return STALENESS_DIVISOR if 0 < self.agreement.split_at <= step else 1

    def before_round(self) -> NDArray:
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
        if not agreement.split_at:
            agreement = replace(agreement, fragment_seed=self.split.seed)
        costs = Costs()
        if grid.last_start(self.job_step) == self.job_step:  # else it is the extra round of `finish`
            costs = self._measure()._replace(fragment_share=self.split.largest_share)
        if self.balancer is not None:
            costs = costs._replace(speed=self.balancer.speed)
        report = WorkerReport(
            accumulation=self.accumulation if self.follows_diversity else 1,
            has_new_parts=parts != self.agreement.parts_at(grid.last_start(self.job_step) - 1),
            learning_rate=self._learning_rate,
            beta1=self._beta1,
            costs=costs,
        )
        self.own[self._rank] = encode_row(agreement, report)
        self._learning_rate = 0.0  # it may go on standby
        return self.own

    def _measure(self) -> Costs:
        lap = self._laps.take()
        flight = self._flight
        self._flight = Flight()
        if not lap.own_steps:
            # The others' recent flights include their wait for this worker, so no decision may rest on those.
            is_settled = self.balancer is None or self.balancer.standby_rounds >= _RECENT_ROUNDS
            return Costs(stands_by=is_settled)
        if flight.seconds and lap.training_seconds > 0:
            self._backgrounds.append(lap.background_seconds)
            background = min(self._backgrounds)  # steps vary for other reasons too
            pace = lap.undivided_steps / max(lap.training_seconds - background, 1e-9)
            if self.balancer is not None:  # steps are those of the fastest worker
                pace = self.balancer.fastest_pace(pace)
            transfer = flight.seconds - flight.idle_seconds
            overhead = lap.blocked_seconds - lap.waited_seconds
            costs = Costs(
                flight=pace * flight.seconds,
                transfer=pace * transfer,
                overhead=pace * overhead,
                flight_seconds=flight.seconds,
                background=pace * background,
                upload=pace * flight.push_seconds,
                has_faster_link=flight.link_seconds < _MIN_LINK_SHARE * transfer,
            )
            self._recent.append(costs)
        if len(self._recent) < 2:  # the first round is slower: it opens connections and loads kernels
            return Costs()
        # The median ignores a single round that met an evaluation, a checkpoint or an outage.
        typical = Costs._make(median_low(values) for values in zip(*self._recent, strict=True))
        return typical._replace(
            transfer=max(cost.transfer for cost in self._recent),
            longest_flight=max(cost.flight for cost in self._recent),
            background=self._recent[-1].background,
        )

    def after_round(self) -> None:
        super().after_round()
        rows = {rank: decode_row(cells) for rank, cells in enumerate(self.result.tolist()) if any(cells)}
        if not rows:
            return

        # The workers' agreements differ only if one has missed a table. The latest pivot sorts last, and no worker has
        # passed it yet.
        current = max((agreement for agreement, _ in rows.values()), key=Agreement.to_integers)
        workers = {rank: report for rank, (_, report) in rows.items()}
        self.accumulations = {rank: report.accumulation for rank, report in workers.items() if report.accumulation}
        if self._has_loaded and not self.accumulations:
            # A loaded round pulls the initial table again, which would undo `start_division`.
            current = self._loaded_decision or self.agreement
            workers = {0: NO_REPORT}
            self._loaded_decision = None

        reports = RoundReports(workers=workers, updates=self._update_statistics())
        self.agreement = next_agreement(current, reports, self.rule)

        if self.diversity is not None and reports.updates and rule_of_version(current.rule_version).has_gain:
            self.diversity.keep_direction()
        self._adopt_costs(reports)

    def _update_statistics(self) -> UpdateStatistics | None:
        """Return the last round's number of machines, diversity and cosine, or None if they were not measured."""
        if self.auto_scale is None or self.diversity is None or not self.accumulations:
            return None
        machines = self.auto_scale.machines
        return UpdateStatistics(
            machines=machines, diversity=self.diversity.value(machines), cosine=self.diversity.cosine()
        )

    def _adopt_costs(self, reports: RoundReports) -> None:
        """Update the delay, the costs for the advice and the balancer's exchange time, after a new agreement."""
        parts = self.agreement.parts_after
        ratio = parts / self.rule.parts
        self.rule = replace(self.rule, parts=parts)

        # Until all workers have measured, as after a join, keep the earlier costs and use the longest delay.
        costs = reports.costs_in_steps(parts)
        if costs is None:
            self.costs = {rank: cost.in_steps_of(ratio) for rank, cost in self.costs.items()}
            self.steps = self.agreement.length_after
            return

        self.costs = {rank: cost for rank, cost in costs.items() if not cost.stands_by}
        self.steps = math.ceil(MARGIN * max(cost.longest_flight for cost in costs.values()))
        speeds = [cost.speed for cost in costs.values()]
        self.has_straggler = 2 * min(speeds) < max(speeds)
        if self.balancer is not None and self.rule.pinned is None:
            self.balancer.exchange = self.rule.overlapped_exchange(list(self.costs.values()))
