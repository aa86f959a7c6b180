"""`sync_every="auto"`: workers measure their rounds, and agree on what `auto_length_rule` and `division` decide. Pure.

With each round, a worker sends the current `Agreement`, its accumulation and its `Costs`. The next agreement is a
function of that round's tables alone. So all workers reach the same one, and so does a worker that joins.

A decision never moves the next round, for which a checkpoint may be announced. It sets the length and the parts of the
one after it. Costs are sent in steps of the script's whole accumulation, so they stay valid when the parts change.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import replace
from statistics import median_low
from typing import Literal

import msgspec
import numpy as np

from kvstore.errors import CheckpointError
from kvstore.local_steps.auto_scale.diversity import Diversity
from kvstore.local_steps.auto_scale.division import next_division
from kvstore.local_steps.auto_scale.machine_count import AutoScale
from kvstore.local_steps.time_split import Flight, LapTimer, TimeSplit
from kvstore.local_steps.timing.auto_delay import MARGIN, STALENESS_DIVISOR
from kvstore.local_steps.timing.auto_length_rule import FIXED_POINT, Agreement, Costs, LengthRule
from kvstore.local_steps.timing.balance import Balancer
from kvstore.piggyback import Piggyback
from kvstore.store import KVStore
from kvstore.values.dtypes import NDArray
from kvstore.values.progress import SCHEDULE

_RECENT_ROUNDS = 3
_ACCUMULATION = len(Agreement._fields)
"""That column of the table."""


class _Saved(msgspec.Struct):
    """In format 1 the agreement ends with `backoff`."""

    format: Literal[1, 2]
    agreement: Agreement


class AutoLength(Piggyback):
    """Measures one worker's rounds, and follows the agreement. The owner keeps `job_step` at the step count.

    Attributes:
        steps: the delay that the slowest link needs. The owner limits it.
        costs: those of the last decision, by rank that trains; empty before the first.
        has_straggler: whether a worker had less than half of the highest speed then.
        balancer, auto_scale, diversity: piggybacks that have to precede this one, if the job has them.
        accumulation: the batches of this worker's step, if the job may divide them. Otherwise 1.
    """

    def __init__(self, rule: LengthRule, rank: int, workers: int, time: TimeSplit) -> None:
        super().__init__("length", (workers, _ACCUMULATION + 1 + len(Costs._fields)))
        self.agreement = rule.first()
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
        self._rank = rank
        self._laps = LapTimer(time)
        self._flight = Flight()
        self._recent: deque[Costs] = deque(maxlen=_RECENT_ROUNDS)
        self._backgrounds: deque[float] = deque(maxlen=_RECENT_ROUNDS)

    def initial_table(self, kv: KVStore) -> NDArray:
        """A checkpoint's agreement goes through the servers, so that workers without that checkpoint get it too."""
        agreement = self.rule.first()
        if text := kv.checkpoints.user_state.get(SCHEDULE):
            try:
                agreement = self.rule.resumed(msgspec.json.decode(str(text), type=_Saved).agreement)
            except msgspec.DecodeError as error:
                raise CheckpointError(f"the checkpoint's state of sync_every='auto' cannot be read: {error}") from error
        table = np.zeros_like(self.table)
        table[0, : len(agreement)] = agreement
        return table

    @property
    def is_at_first_round(self) -> bool:
        """Also after a restart, or a checkpoint without an agreement."""
        return self.agreement.grid == self.rule.first().grid and self.job_step % self.agreement.after == 0

    def assume(self, length: int) -> None:
        """Use this length until rounds are measured. All ranks call it just before the first round."""
        self.agreement = self.agreement._replace(pivot=self.job_step, after=length)
        self.steps = length

    def user_state(self) -> dict[str, str]:
        return {SCHEDULE: msgspec.json.encode(_Saved(2, self.agreement)).decode()}

    @property
    def follows_diversity(self) -> bool:
        is_scaled = self.auto_scale is not None and not self.auto_scale.obstacle
        return is_scaled and self.diversity is not None and bool(self.agreement.follows_diversity)

    def start_division(self, machines: int, accumulation: int) -> None:
        """Fit the parts to the workers that begin or resume the job, before their first step."""
        current = self.agreement.division
        agreement = self.agreement.with_division(next_division(current, machines, accumulation))
        if agreement != self.agreement:
            self.agreement = agreement._replace(parts_before=agreement.parts_after)

    def keep_parts(self) -> None:
        """Undo the last round's change of the parts."""
        self.agreement = self.agreement._replace(parts_after=self.agreement.parts_before)

    def note_round(self, flight: Flight) -> None:
        self._flight = max(self._flight, flight)

    def forget_rounds(self) -> None:
        """The number of fragments has changed, so earlier rounds say nothing about the link."""
        self._recent.clear()
        self._flight = Flight()

    def fragments_at(self, step: int) -> int:
        return STALENESS_DIVISOR if 0 < self.agreement.split_at <= step else 1

    def before_round(self) -> NDArray:
        grid, parts = self.agreement.grid, self.agreement.parts_at(self.job_step)
        pivot = grid.next_start(self.job_step)
        agreement = self.agreement._replace(pivot=pivot, before=grid.length(self.job_step), after=grid.length(pivot))
        agreement = agreement._replace(parts_before=parts)
        # A negative one says that the round's diversity is that of other parts.
        accumulation = self.accumulation if self.follows_diversity else 1
        if parts != self.agreement.parts_at(grid.last_start(self.job_step) - 1):
            accumulation = -accumulation
        costs = Costs()
        if grid.last_start(self.job_step) == self.job_step:  # else it is the extra round of `finish`
            costs = self._measure()
        if self.balancer is not None:
            costs = costs._replace(speed=self.balancer.speed)
        self.own[self._rank] = [*agreement, accumulation, *(math.ceil(cost * FIXED_POINT) for cost in costs)]
        return self.own

    def _measure(self) -> Costs:
        lap = self._laps.take()
        flight, self._flight = self._flight, Flight()
        if not lap.own_steps:
            # The others' recent flights include their wait for this worker, so no decision may rest on those.
            is_settled = self.balancer is None or self.balancer.standby_rounds >= _RECENT_ROUNDS
            return Costs(stands_by=is_settled)
        if flight.seconds and lap.training_seconds > 0:
            self._backgrounds.append(lap.background_seconds)
            background = min(self._backgrounds)  # steps vary for other reasons too
            pace = lap.undivided_steps / max(lap.training_seconds - background, 1e-9)
            if self.balancer is not None:  # steps are those of the fastest worker
                pace /= self.balancer.relative_speed
            transfer = flight.seconds - flight.idle_seconds
            overhead = lap.blocked_seconds - lap.waited_seconds
            costs = Costs(
                flight=pace * flight.seconds,
                transfer=pace * transfer,
                overhead=pace * overhead,
                flight_seconds=flight.seconds,
                background=pace * background,
                upload=pace * flight.push_seconds,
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
        rows = {rank: row for rank, row in enumerate(self.result.tolist()) if any(row)}
        if not rows:
            return
        # They differ only if a worker has missed a table. No worker has passed the latest pivot.
        self.agreement = sent = max(Agreement._make(row[:_ACCUMULATION]) for row in rows.values())
        if accumulations := [row[_ACCUMULATION] for row in rows.values() if row[_ACCUMULATION]]:  # else a checkpoint's
            self._divide(min(map(abs, accumulations)), has_changed=min(accumulations) < 0)
        costs = [Costs._make(cell / FIXED_POINT for cell in row[_ACCUMULATION + 1 :]) for row in rows.values()]
        self.rule = replace(self.rule, parts=self.agreement.division.parts)
        costs = [cost.in_steps_of(self.rule.parts) for cost in costs]
        self.steps = self.agreement.after
        training = [cost for cost in costs if not cost.stands_by]
        if training and all(cost.flight for cost in training):  # one that has just joined may be the straggler
            self.costs = {rank: cost for rank, cost in zip(rows, costs, strict=True) if not cost.stands_by}
            self.has_straggler = 2 * min(cost.speed for cost in costs) < max(cost.speed for cost in costs)
            if self.balancer is not None:
                self.balancer.exchange = self.rule.overlapped_exchange(training)
            self.agreement = self.rule.decide(self.agreement, costs)
            self.steps = math.ceil(MARGIN * max(cost.longest_flight for cost in costs))
        # A worker that misses this table, after a timeout, gets the next one within a third of the current length.
        self.agreement = self.agreement._replace(after=max(self.agreement.after, self.rule.allowed(sent.after / 2)))

    def _divide(self, accumulation: int, has_changed: bool) -> None:
        """Set the next parts, and a length that takes as much time with them."""
        if self.auto_scale is None or self.diversity is None:
            return
        agreement, machines = self.agreement, self.auto_scale.machines
        diversity = self.diversity.value(machines)
        if diversity is not None:
            agreement = agreement._replace(diversity=round(diversity * FIXED_POINT))
        division = next_division(agreement.division, machines, accumulation, None if has_changed else diversity)
        agreement = agreement.with_division(division)
        length = agreement.after * agreement.parts_after / self.agreement.parts_after
        self.agreement = agreement._replace(after=self.rule.allowed(length))
