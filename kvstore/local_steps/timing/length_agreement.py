"""Workers measure their rounds, and agree on what `auto_length_rule` and `division` decide. Pure.

With each round, a worker sends a `_Row`: the current `Agreement`, its batches and its `Costs`. The next agreement is a
function of that round's tables alone. So all workers reach the same one, and so does a worker that joins.

A decision never moves the next round, for which a checkpoint may be announced. It sets the length and the parts of the
one after it. Costs are sent in steps of the script's whole accumulation, so they stay valid when the parts change.
"""

from __future__ import annotations

import copy
import math
from collections import deque
from collections.abc import Collection
from dataclasses import replace
from statistics import median_low
from typing import Annotated, Literal, NamedTuple

import msgspec
import numpy as np

from kvstore.errors import CheckpointError
from kvstore.local_steps.auto_scale.diversity import COORDINATES, Diversity
from kvstore.local_steps.auto_scale.division import GAIN_VERSION, next_division
from kvstore.local_steps.auto_scale.gain import next_gain, persistence
from kvstore.local_steps.auto_scale.machine_count import AutoScale
from kvstore.local_steps.auto_scale.rule import scaling_for
from kvstore.local_steps.rounds.assignment import Split
from kvstore.local_steps.time_split import Flight, LapTimer, TimeSplit
from kvstore.local_steps.timing.auto_length_rule import FIXED_POINT, STALENESS_DIVISOR, Agreement, Costs, LengthRule
from kvstore.local_steps.timing.balance import Balancer
from kvstore.piggyback import Piggyback
from kvstore.store import KVStore
from kvstore.values.dtypes import NDArray
from kvstore.values.progress import SCHEDULE

MARGIN = 1.5
"""Rounds vary with packet loss, and waiting for one costs more than a few steps of staleness."""
_RECENT_ROUNDS = 3
_MIN_LINK_SHARE = 0.5
"""A link is to blame for a transfer's time if, even at its best recent rate, it needs most of that time."""
_USUAL_BETA1 = 900
"""In thousandths, for a script that does not show its optimizer."""


class _Row(NamedTuple):
    """One worker's cells of the table."""

    agreement: Agreement
    accumulation: int = 0
    """The batches that the job may divide. 0 in the row that brings a checkpoint's agreement."""
    has_new_parts: int = 0
    """1 if the round's steps had other parts. Its diversity would change the parts a second time for one reason."""
    rate: int = 0
    beta1: int = 0
    """The script's values in the round's last step: as in `Agreement.rate`, and in thousandths."""
    costs: Costs = Costs()

    def cells(self) -> list[int]:
        # Two flags share a cell, since the table's width is part of its key in checkpoints.
        *costs, has_faster_link = (math.ceil(cost * FIXED_POINT) for cost in self.costs)
        flags = self.has_new_parts + 2 * bool(has_faster_link)
        return [*self.agreement, self.accumulation, flags, self.rate, self.beta1, *costs]

    @classmethod
    def of(cls, cells: list[int]) -> _Row:
        accumulation, flags, rate, beta1, *cost_cells = cells[len(Agreement._fields) :]
        agreement = Agreement._make(cells[: len(Agreement._fields)])
        has_faster_link, has_new_parts = divmod(flags, 2)
        costs = Costs._make([*(cost / FIXED_POINT for cost in cost_cells), has_faster_link])
        return cls(agreement, accumulation, has_new_parts, rate, beta1, costs)


class _Saved(msgspec.Struct):
    """In format 1 the agreement ends with `backoff`, in 2 with `most_parts`, and in 3 with `fragment_seed`."""

    format: Literal[1, 2, 3, 4]
    agreement: Agreement
    direction: Annotated[bytes, msgspec.Meta(min_length=COORDINATES, max_length=COORDINATES)] | None = None
    """That of `Diversity`."""


def _decoded(text: str) -> _Saved:
    try:
        return msgspec.json.decode(text, type=_Saved)
    except msgspec.DecodeError as error:
        raise CheckpointError(f"the checkpoint's state of sync_every='auto' cannot be read: {error}") from error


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
        super().__init__("length", (workers, len(_Row(self.agreement).cells())))
        self.may_split = rule.may_split
        self.job_step = 0
        self.costs: dict[int, Costs] = {}
        self.steps = self.agreement.after
        self.rule = rule
        self.has_straggler = False
        self.balancer: Balancer | None = None
        self.auto_scale: AutoScale | None = None
        self.diversity: Diversity | None = None
        self.accumulation = 1
        self.accumulations: dict[int, int] = {}
        self.keeps_steps = False
        self.split = Split()
        self._rate = 0
        self._beta1 = _USUAL_BETA1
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
        table[0] = _Row(agreement).cells()
        return table

    def _restore(self, text: str) -> Agreement:
        saved = _decoded(text)
        self._set_direction(saved.direction)
        return self.rule.resumed(saved.agreement)

    def _set_direction(self, direction: bytes | None) -> None:
        if self.diversity is not None:
            self.diversity.direction = direction or b""

    def _encoded(self) -> str:
        """Only a job that repeats bit for bit needs the direction. Others keep their gain for one more round."""
        direction = self.diversity.direction if self.diversity and self._has_fixed_rounds else None
        return msgspec.json.encode(_Saved(4, self.agreement, direction or None)).decode()

    @property
    def is_at_first_round(self) -> bool:
        """Also after a restart, or a checkpoint without an agreement."""
        return self.agreement.grid == self.rule.first().grid and self.job_step % self.agreement.after == 0

    def assume(self, length: int) -> None:
        """Use this length until rounds are measured. All ranks call it just before the first round."""
        self.agreement = self.agreement._replace(pivot=self.job_step, after=length)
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
        return is_scaled and self.diversity is not None and bool(self.agreement.rule_version)

    @property
    def may_raise_gain(self) -> bool:
        return self.follows_diversity and self.agreement.rule_version >= GAIN_VERSION and not self.keeps_steps

    def note_optimizer(self, rate: float, beta1: float) -> None:
        """Take the script's values in a step. Without them a warm-up could pass for a low rate, so none is raised."""
        if 0 < rate < FIXED_POINT and self.may_raise_gain:
            self._rate = int(np.float32(rate).view(np.int32))
        if 0 <= beta1 < 1:
            self._beta1 = int(beta1 * FIXED_POINT)

    def start_division(self, machines: int, accumulation: int) -> None:
        """Fit the parts to the workers that begin or resume the job, before their first step."""
        current = self.agreement.division
        agreement = self.agreement.with_division(next_division(current, machines, accumulation))
        if agreement != self.agreement:
            self.agreement = agreement._replace(parts_before=agreement.parts_after)

    def keep_parts(self) -> None:
        """Undo the last round's change of the parts, and of the length. That would shrink again in every round."""
        agreement = self.agreement
        length = self.rule.allowed(agreement.after * agreement.parts_before / agreement.parts_after)
        self.agreement = agreement._replace(parts_after=agreement.parts_before, after=length)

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
        agreement = self.agreement._replace(pivot=pivot, before=grid.length(self.job_step), after=grid.length(pivot))
        agreement = agreement._replace(parts_before=parts)
        if not agreement.split_at:
            agreement = agreement._replace(fragment_seed=self.split.seed)
        accumulation = self.accumulation if self.follows_diversity else 1
        has_new_parts = parts != self.agreement.parts_at(grid.last_start(self.job_step) - 1)
        costs = Costs()
        if grid.last_start(self.job_step) == self.job_step:  # else it is the extra round of `finish`
            costs = self._measure()._replace(fragment_share=self.split.largest_share)
        if self.balancer is not None:
            costs = costs._replace(speed=self.balancer.speed)
        self.own[self._rank] = _Row(agreement, accumulation, has_new_parts, self._rate, self._beta1, costs).cells()
        self._rate = 0  # it may go on standby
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
        rows = {rank: _Row.of(cells) for rank, cells in enumerate(self.result.tolist()) if any(cells)}
        if not rows:
            return
        if self._has_loaded and not any(row.accumulation for row in rows.values()):
            # A loaded round pulls the initial table again, which would undo `start_division`.
            rows = {0: _Row(self._loaded_decision or self.agreement)}
            self._loaded_decision = None
        # They differ only if a worker has missed a table. No worker has passed the latest pivot.
        self.agreement = sent = max(row.agreement for row in rows.values())
        self.accumulations = {rank: row.accumulation for rank, row in rows.items() if row.accumulation}
        if self.accumulations:
            self._follow_updates(rows.values())
            self._divide(min(self.accumulations.values()), has_changed=any(row.has_new_parts for row in rows.values()))
        ratio = self.agreement.division.parts / self.rule.parts
        self.costs = {rank: cost.in_steps_of(ratio) for rank, cost in self.costs.items()}  # until joiners have measured
        self.rule = replace(self.rule, parts=self.agreement.division.parts)
        costs = [row.costs.in_steps_of(self.rule.parts) for row in rows.values()]
        self.steps = self.agreement.after
        training = [cost for cost in costs if not cost.stands_by]
        if training and all(cost.flight for cost in training):  # one that has just joined may be the straggler
            self.costs = {rank: cost for rank, cost in zip(rows, costs, strict=True) if not cost.stands_by}
            self.has_straggler = 2 * min(cost.speed for cost in costs) < max(cost.speed for cost in costs)
            if self.balancer is not None and self.rule.pinned is None:
                self.balancer.exchange = self.rule.overlapped_exchange(training)
            self.agreement = self.rule.decide(self.agreement, costs)
            self.steps = math.ceil(MARGIN * max(cost.longest_flight for cost in costs))
        # A worker that misses this table, after a timeout, gets the next one within a third of the current length.
        self.agreement = self.agreement._replace(after=max(self.agreement.after, self.rule.allowed(sent.after / 2)))

    def _follow_updates(self, rows: Collection[_Row]) -> None:
        """Set the next gain."""
        agreement = self.agreement
        if self.auto_scale is None or self.diversity is None or agreement.rule_version < GAIN_VERSION:
            return
        machines = self.auto_scale.machines
        parts = agreement.parts_before / FIXED_POINT
        diversity = self.diversity.value(machines)
        cosine = self.diversity.cosine()
        gain = agreement.gain / FIXED_POINT
        rate, beta1 = max((row.rate, row.beta1 / FIXED_POINT) for row in rows)
        if diversity is not None and cosine is not None:
            applied = scaling_for(machines, agreement.before, diversity, parts, has_gained=bool(agreement.has_gained))
            persists = persistence(cosine, beta1**applied.beta1_power, agreement.before)
            gain = next_gain(gain, machines, parts, diversity, persists, may_raise=0 < rate <= agreement.rate)
        elif diversity is not None:  # a short run cannot wait for a second round
            gain = max(gain, next_gain(gain, machines, parts, diversity, persists=0, may_raise=False))
        rounded = round(gain * FIXED_POINT)
        has_gained = int(agreement.has_gained or rounded > FIXED_POINT)
        self.agreement = agreement._replace(gain=rounded, rate=rate, has_gained=has_gained)
        self.diversity.keep_direction()

    def _divide(self, accumulation: int, has_changed: bool) -> None:
        """Set the next parts, and a length that takes as much time with them."""
        if self.auto_scale is None or self.diversity is None:
            return
        agreement = self.agreement
        machines = self.auto_scale.machines
        diversity = self.diversity.value(machines)
        if diversity is not None:
            agreement = agreement._replace(diversity=round(diversity * FIXED_POINT))
        diversity = None if has_changed else diversity
        division = next_division(agreement.division, machines, accumulation, diversity, agreement.rule_version)
        agreement = agreement.with_division(division)
        length = agreement.after * agreement.parts_after / self.agreement.parts_after
        self.agreement = agreement._replace(after=self.rule.allowed(length))
