"""`sync_every="auto"`: how workers measure their rounds, and agree on what `length_rule` makes of that. Pure.

With each round, a worker sends the current `Agreement` and its `Costs`. The next agreement is a function of the
resulting table alone. So all workers reach the same one, and so does a worker that joins.

A decision never moves the next round, for which a checkpoint may be announced. It sets the length of the one after it.
"""

from __future__ import annotations

import math
from collections import deque
from statistics import median_low
from typing import Literal

import msgspec
import numpy as np

from kvstore.errors import CheckpointError
from kvstore.local_steps.balance import Balancer
from kvstore.local_steps.length_rule import Agreement, Costs, LengthRule
from kvstore.local_steps.overlap import MARGIN, STALENESS_DIVISOR
from kvstore.local_steps.time_split import Flight, LapTimer, TimeSplit
from kvstore.piggyback import Piggyback
from kvstore.store import KVStore
from kvstore.values.dtypes import NDArray
from kvstore.values.progress import SCHEDULE

_RECENT_ROUNDS = 3
_FIXED_POINT = 1000
"""Tables hold integers, so costs are sent in thousandths."""


class _Saved(msgspec.Struct):
    format: Literal[1]
    agreement: Agreement


class AutoLength(Piggyback):
    """Measures one worker's rounds, and follows the agreement. The owner keeps `job_step` at the step count.

    Attributes:
        steps: the delay that the slowest link needs. The owner limits it.
        costs: those of the last decision, by rank that trains; empty before the first.
        has_straggler: whether a worker had less than half of the highest speed then.
        balancer: that of `balance`. Its piggyback has to precede this one.
    """

    def __init__(self, rule: LengthRule, rank: int, workers: int, time: TimeSplit) -> None:
        super().__init__("length", (workers, len(Agreement._fields) + len(Costs._fields)))
        self.agreement = rule.first()
        self.may_split = rule.may_split
        self.job_step = 0
        self.costs: dict[int, Costs] = {}
        self.steps = self.agreement.after
        self.rule = rule
        self.has_straggler = False
        self.balancer: Balancer | None = None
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
        return self.agreement == self.rule.first() and self.job_step % self.agreement.after == 0

    def assume(self, length: int) -> None:
        """Use this length until rounds are measured. All ranks call it just before the first round."""
        self.agreement = self.agreement._replace(pivot=self.job_step, after=length)
        self.steps = length

    def user_state(self) -> dict[str, str]:
        return {SCHEDULE: msgspec.json.encode(_Saved(1, self.agreement)).decode()}

    def note_round(self, flight: Flight) -> None:
        self._flight = max(self._flight, flight)

    def forget_rounds(self) -> None:
        """The number of fragments has changed, so earlier rounds say nothing about the link."""
        self._recent.clear()
        self._flight = Flight()

    def fragments_at(self, step: int) -> int:
        return STALENESS_DIVISOR if 0 < self.agreement.split_at <= step else 1

    def before_round(self) -> NDArray:
        grid = self.agreement.grid
        pivot = grid.next_start(self.job_step)
        agreement = self.agreement._replace(pivot=pivot, before=grid.length(self.job_step), after=grid.length(pivot))
        costs = Costs()
        if grid.last_start(self.job_step) == self.job_step:  # else it is the extra round of `finish`
            costs = self._measure()
        if self.balancer is not None:
            costs = costs._replace(speed=self.balancer.speed)
        self.own[self._rank] = [*agreement, *(math.ceil(cost * _FIXED_POINT) for cost in costs)]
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
            pace = lap.own_steps / max(lap.training_seconds - background, 1e-9)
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
        width = len(Agreement._fields)
        rows = {rank: row for rank, row in enumerate(self.result.tolist()) if any(row)}
        if not rows:
            return
        # They differ only if a worker has missed a table. No worker has passed the latest pivot.
        self.agreement = max(Agreement._make(row[:width]) for row in rows.values())
        costs = [Costs._make(cell / _FIXED_POINT for cell in row[width:]) for row in rows.values()]
        self.steps = self.agreement.after
        training = [cost for cost in costs if not cost.stands_by]
        if training and all(cost.flight for cost in training):  # one that has just joined may be the straggler
            self.costs = {rank: cost for rank, cost in zip(rows, costs, strict=True) if not cost.stands_by}
            self.has_straggler = 2 * min(cost.speed for cost in costs) < max(cost.speed for cost in costs)
            if self.balancer is not None:
                self.balancer.exchange = self.rule.overlapped_exchange(training)
            self.agreement = self.rule.decide(self.agreement, costs)
            self.steps = math.ceil(MARGIN * max(cost.longest_flight for cost in costs))
