"""`sync_every="auto"`: the shortest round that the link and the CPU can hide. Pure.

With each round, a worker sends the current `Agreement` and its `Costs`. The next agreement is a function of the
resulting table alone. So all workers reach the same one, and so does a worker that joins.

A decision never moves the next round, for which a checkpoint may be announced. It sets the length of the one after it.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import median_low
from typing import Literal, NamedTuple

import msgspec
import numpy as np

from kvstore.errors import CheckpointError
from kvstore.local_steps.balance import Balancer
from kvstore.local_steps.grid import Grid
from kvstore.local_steps.overlap import LEAST_SECONDS_TO_SPLIT, MARGIN, STALENESS_DIVISOR
from kvstore.local_steps.speeds import Speeds, round_for_stragglers
from kvstore.local_steps.time_split import Flight, LapTimer, TimeSplit
from kvstore.piggyback import Piggyback
from kvstore.store import KVStore
from kvstore.values.dtypes import NDArray
from kvstore.values.progress import SCHEDULE

FIRST_LENGTH = 6
"""Short, so that a job has its measurements early. On a slow link these first rounds block."""
FIRST_BALANCED_LENGTH = 3
"""No speeds are known in the first round, so all workers wait for each step of a straggler."""
BLOCKED_SHARE = 0.09
"""The most of the time that rounds may take from training."""
HEADROOM = 1.25
"""A new length is this many times the shortest possible one, so that jitter does not change it again."""
WORTH_SHRINKING = 0.7
"""Rounds become shorter only if this share of their length would do."""
_RECENT_ROUNDS = 3
_FIXED_POINT = 1000
"""Tables hold integers, so costs are sent in thousandths."""


class Agreement(NamedTuple):
    """The first three fields are a `Grid`. Checkpoints store all of them in this order."""

    pivot: int
    before: int
    after: int
    split_at: int = 0
    """The step from which the model is split into fragments, or 0."""
    has_shrunk: int = 0
    """1 if the last change has shortened the rounds."""
    slack_rounds: int = 0
    """For how many rounds in a row shorter ones would have done."""
    backoff: int = 1
    """The `slack_rounds` after which rounds shrink. It quadruples whenever that had to be undone."""

    @property
    def grid(self) -> Grid:
        return Grid(self.pivot, self.before, self.after)


class _Saved(msgspec.Struct):
    format: Literal[1]
    agreement: Agreement


class Costs(NamedTuple):
    """What a round costs one worker, in steps. The times are 0 until it has measured two rounds."""

    flight: float = 0.0
    """From the push to the result, for the slowest fragment. It includes the wait for stragglers."""
    transfer: float = 0.0
    """The part of `flight` in which this worker sent or received. It is the recent maximum: rounds shrink by it."""
    overhead: float = 0.0
    """The training thread's own work, such as copies of the weights and of the optimizer's state."""
    flight_seconds: float = 0.0
    longest_flight: float = 0.0
    speed: float = 0.0
    """Its entry in the table of `balance`, or 0."""
    stands_by: float = 0.0
    """1 if it has taken no step, by which it could measure the times."""


@dataclass(frozen=True)
class LengthRule:
    """`overlaps`: rounds have a delay. `fragments`: their number, unless the rule splits the model."""

    overlaps: bool = True
    fragments: int = 1
    may_split: bool = False
    first_length: int = FIRST_LENGTH

    def first(self) -> Agreement:
        return Agreement(*Grid.regular(self._allowed(self.first_length)))

    def decide(self, current: Agreement, costs: Sequence[Costs]) -> Agreement:
        """Return the agreement after a round in which the workers have reported these costs."""
        speeds = [cost.speed for cost in costs]
        costs = [cost for cost in costs if not cost.stands_by]
        # The last worker to push waits for nobody. Longer rounds would not hide the others' wait for that straggler.
        flight = min(cost.flight for cost in costs)
        overhead = max(cost.overhead for cost in costs)
        needed = self._needed(flight, overhead)
        fragments = STALENESS_DIVISOR if current.split_at else self.fragments
        balanced = Speeds.of(speeds, self.overlapped_exchange(costs), fragments)
        for_stragglers = round_for_stragglers(balanced, needed, lambda time: self._allowed(HEADROOM * time))
        if for_stragglers > current.after:
            is_slow = min(cost.flight_seconds for cost in costs) >= STALENESS_DIVISOR * LEAST_SECONDS_TO_SPLIT
            with_fragments = self._needed(flight / STALENESS_DIVISOR, overhead)
            would_help = is_slow and with_fragments <= needed / 2 and for_stragglers == needed
            if self.may_split and not current.split_at and would_help:
                current, needed = current._replace(split_at=current.pivot), with_fragments
            else:
                needed = for_stragglers
            length = max(self._allowed(HEADROOM * needed), current.after)
            backoff = 4 * current.backoff if current.has_shrunk else current.backoff
            return current._replace(after=length, has_shrunk=0, slack_rounds=0, backoff=backoff)

        # While rounds are hidden, the last worker to push may be the one with the best link. So all links count here.
        transfer = max(flight, *(cost.transfer for cost in costs))
        enough = self._allowed(HEADROOM * max(self._needed(transfer, overhead), for_stragglers))
        if enough > WORTH_SHRINKING * current.after:
            return current._replace(slack_rounds=0)
        if current.slack_rounds + 1 < current.backoff:
            return current._replace(slack_rounds=current.slack_rounds + 1)
        # A worker that misses this table, after a timeout, gets the next one within a third of the current length.
        length = max(enough, self._allowed(current.after / 2))
        return current._replace(after=length, has_shrunk=1, slack_rounds=0)

    def overlapped_exchange(self, costs: Sequence[Costs]) -> float:
        """Return `Speeds.exchange`."""
        return min(cost.flight for cost in costs) if self.overlaps else 0.0

    def is_too_long(self, length: int, flight: float, overhead: float) -> bool:
        """Whether the link and the CPU would allow much shorter rounds."""
        return self._allowed(HEADROOM * self._needed(flight, overhead)) <= WORTH_SHRINKING * length

    def is_cpu_bound(self, flight: float, overhead: float) -> bool:
        return self._needed(0.0, overhead) > self._needed(flight, 0.0)

    def _needed(self, flight: float, overhead: float) -> float:
        """Return the shortest round that hides these costs."""
        training_per_blocked_step = (1 - BLOCKED_SHARE) / BLOCKED_SHARE
        if not self.overlaps:
            return training_per_blocked_step * (overhead + self.fragments * flight)
        return max(training_per_blocked_step * overhead, max(STALENESS_DIVISOR, self.fragments) * flight)

    def _allowed(self, steps: float) -> int:
        """Round up to a length of which the longest delay is a whole number of steps."""
        steps = max(steps, self.fragments)
        return STALENESS_DIVISOR * math.ceil(steps / STALENESS_DIVISOR)

    def resumed(self, saved: Agreement) -> Agreement:
        """Return a checkpoint's agreement for a job whose settings may differ."""
        split_at = saved.split_at if self.may_split else 0
        return saved._replace(before=self._allowed(saved.before), after=self._allowed(saved.after), split_at=split_at)


class AutoLength(Piggyback):
    """Measures one worker's rounds, and follows the agreement. The owner keeps `job_step` at the step count.

    Attributes:
        steps: the delay that the slowest link needs. The owner limits it.
        costs: those of the last decision, by worker that trains; empty before the first.
        has_straggler: whether a worker had less than half of the highest speed then.
        balancer: that of `balance`. Its piggyback has to precede this one.
    """

    def __init__(self, rule: LengthRule, rank: int, workers: int, time: TimeSplit) -> None:
        super().__init__("length", (workers, len(Agreement._fields) + len(Costs._fields)))
        self.agreement = rule.first()
        self.may_split = rule.may_split
        self.job_step = 0
        self.costs: list[Costs] = []
        self.steps = self.agreement.after
        self.rule = rule
        self.has_straggler = False
        self.balancer: Balancer | None = None
        self._rank = rank
        self._laps = LapTimer(time)
        self._flight = Flight()
        self._recent: deque[Costs] = deque(maxlen=_RECENT_ROUNDS)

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

    def shorten_first_round(self, kv: KVStore) -> None:
        """All ranks call it, before the job's first step."""
        self.rule = replace(self.rule, first_length=FIRST_BALANCED_LENGTH)
        self.define(kv)
        self.after_round()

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
            pace = lap.own_steps / lap.training_seconds
            if self.balancer is not None:  # steps are those of the fastest worker
                pace /= self.balancer.relative_speed
            transfer = flight.seconds - flight.idle_seconds
            overhead = lap.blocked_seconds - lap.waited_seconds
            self._recent.append(Costs(pace * flight.seconds, pace * transfer, pace * overhead, flight.seconds))
        if len(self._recent) < 2:  # the first round is slower: it opens connections and loads kernels
            return Costs()
        # The median ignores a single round that met an evaluation, a checkpoint or an outage.
        typical = Costs._make(median_low(values) for values in zip(*self._recent, strict=True))
        return typical._replace(
            transfer=max(cost.transfer for cost in self._recent),
            longest_flight=max(cost.flight for cost in self._recent),
        )

    def after_round(self) -> None:
        super().after_round()
        width = len(Agreement._fields)
        rows = [row for row in self.result.tolist() if any(row)]
        if not rows:
            return
        # They differ only if a worker has missed a table. Any choice will do that all workers make.
        self.agreement = min(Agreement._make(row[:width]) for row in rows)
        costs = [Costs._make(cell / _FIXED_POINT for cell in row[width:]) for row in rows]
        self.steps = self.agreement.after
        training = [cost for cost in costs if not cost.stands_by]
        if training and all(cost.flight for cost in training):  # one that has just joined may be the straggler
            self.costs = training
            self.has_straggler = 2 * min(cost.speed for cost in costs) < max(cost.speed for cost in costs)
            if self.balancer is not None:
                self.balancer.exchange = self.rule.overlapped_exchange(training)
            self.agreement = self.rule.decide(self.agreement, costs)
            self.steps = math.ceil(MARGIN * max(cost.longest_flight for cost in costs))
