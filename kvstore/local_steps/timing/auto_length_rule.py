"""The rule for the rounds' length: the shortest that takes little time from training, or a pinned one. Pure."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import median_high
from typing import NamedTuple

from kvstore.local_steps.auto_scale.versions import RULE_VERSION
from kvstore.local_steps.timing.agreement import Agreement
from kvstore.local_steps.timing.speeds import Speeds, round_for_stragglers

STALENESS_DIVISOR = 3
"""A result that is a third of `sync_every` late costs little accuracy, and one that is a whole round late much."""
LEAST_SECONDS_TO_SPLIT = 2.0
"""Each fragment pays for round trips and TCP's slow start again, so a split has to hide at least this long."""
BLOCKED_SHARE = 0.09
"""The most of the time for which rounds may block training."""
LOST_SHARE = 0.18
"""The same together with background work. That is a difference of step times, whose noise must not lengthen rounds."""
LONGEST_WAIT = 0.3
"""In steps. Waiting so long for each result costs less than the next longer round would."""
HEADROOM = 1.25
"""A new length is this many times the shortest possible one, so that jitter does not change it again."""
TIGHT_LENGTH = 9
"""The longest round without that headroom, in steps of the script's whole accumulation."""
WORTH_SHRINKING = 0.7
"""Rounds become shorter only if this share of their length would do."""
SECONDS_PER_PARAMETER = 70e-9
"""What the first exchanges are assumed to take. Much of it is CPU time, which a faster link needs too."""
LINK_SECONDS_PER_PARAMETER = 28e-9
"""What each remote worker adds to an exchange, if the first machine has 100 Mbit/s."""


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
    background: float = 0.0
    """How much longer its steps took during the exchange, whose encoding and merging compete for the CPU."""
    upload: float = 0.0
    """The part of `flight` until the servers had its push."""
    fragment_share: float = 0.0
    """The share of the model that the largest fragment of a split would have, or 0 if that is unknown."""
    has_faster_link: float = 0.0
    """1 if its link, at its best recent rate, explains little of its transfer. Only the advice reads it."""

    def in_steps_of(self, parts: float) -> Costs:
        """Return these costs in steps that are so many times shorter."""
        times = ("flight", "transfer", "overhead", "longest_flight", "background", "upload")
        return self._replace(**{name: parts * getattr(self, name) for name in times})


class Load(NamedTuple):
    """What a round costs the job, in steps. The fields are those of `Costs`."""

    flight: float = 0.0
    overhead: float = 0.0
    background: float = 0.0

    @classmethod
    def of(cls, costs: Sequence[Costs]) -> Load:
        # The last worker to push waits for nobody. Longer rounds would not hide the others' wait for that straggler.
        flight = min(cost.flight for cost in costs)
        return cls(flight, max(cost.overhead for cost in costs), median_high(cost.background for cost in costs))


def longest_delay(length: int) -> int:
    """Return the most steps that `delay="auto"` overlaps with a round of this length."""
    return round(length / STALENESS_DIVISOR)


def assumed_transfer(parameters: int, workers: int) -> float:
    """Return the seconds for which an exchange occupies the first machine's link, if that is an ordinary one."""
    return LINK_SECONDS_PER_PARAMETER * parameters * (workers - 1)


@dataclass(frozen=True)
class LengthRule:
    """`overlaps`: rounds have a delay. `fragments`: their number, unless the rule splits the model.

    `parts`: so many steps divide the script's accumulation. `pinned`: a fixed `sync_every`, the only allowed length.
    """

    overlaps: bool = True
    fragments: int = 1
    may_split: bool = False
    parts: float = 1.0
    pinned: int | None = None

    def first(self) -> Agreement:
        """The first round is as early as it can be, because speeds and costs are unknown until then."""
        length = self.allowed(1)
        return Agreement(pivot=0, length_before=length, length_after=length, rule_version=RULE_VERSION)

    def estimate(self, parameters: int, step_seconds: float, workers: int = 2) -> int:
        """Return the length for a model of this size, before any exchange."""
        seconds = max(SECONDS_PER_PARAMETER * parameters, assumed_transfer(parameters, workers))
        return self.length_for(Load(flight=seconds / self.fragments / step_seconds))

    def length_for(self, load: Load) -> int:
        """Return the length that a job without stragglers chooses."""
        return self._with_headroom(self._needed(load, self.fragments))

    def decide(self, current: Agreement, costs: Sequence[Costs]) -> Agreement:
        """Return the agreement after a round in which the workers have reported these costs."""
        speeds = [cost.speed for cost in costs]
        costs = [cost for cost in costs if not cost.stands_by]
        load = Load.of(costs)
        if self.pinned is not None:
            return replace(current, split_at=current.pivot) if self._needs_split(current, min(costs)) else current
        fragments = STALENESS_DIVISOR if current.split_at else self.fragments
        needed = self._needed(load, fragments)
        balanced = Speeds.of(speeds, self.overlapped_exchange(costs), fragments)
        for_stragglers = round_for_stragglers(balanced, needed, self._with_headroom)
        if self.may_split and not current.split_at and for_stragglers == needed:
            share = max(1 / STALENESS_DIVISOR, *(cost.fragment_share for cost in costs))
            saved_seconds = (1 - share) * min(cost.flight_seconds for cost in costs)
            length = self._with_headroom(self._needed(load._replace(flight=share * load.flight), STALENESS_DIVISOR))
            if saved_seconds >= LEAST_SECONDS_TO_SPLIT and length <= WORTH_SHRINKING * self._with_headroom(needed):
                return replace(current, split_at=current.pivot, length_after=length, has_shrunk=False, slack_rounds=0)
        if for_stragglers > current.length_after:
            length = self._with_headroom(for_stragglers)
            backoff = 4 * current.backoff if current.has_shrunk else current.backoff
            return replace(current, length_after=length, has_shrunk=False, slack_rounds=0, backoff=backoff)

        # While rounds are hidden, the last worker to push may be the one with the best link. So all links count here.
        transfer = max(load.flight, *(cost.transfer for cost in costs))
        enough = self._with_headroom(max(self._needed(load._replace(flight=transfer), fragments), for_stragglers))
        if enough > WORTH_SHRINKING * current.length_after:
            return replace(current, slack_rounds=0)
        if current.slack_rounds + 1 < current.backoff:
            return replace(current, slack_rounds=current.slack_rounds + 1)
        return replace(current, length_after=enough, has_shrunk=True, slack_rounds=0)

    def _needs_split(self, current: Agreement, fastest: Costs) -> bool:
        """Only fragments can hide an exchange that outlasts the delay of a pinned length."""
        delay = longest_delay(current.length_after)
        would_help = delay < fastest.flight <= delay * fastest.flight_seconds / LEAST_SECONDS_TO_SPLIT
        return self.may_split and not current.split_at and would_help and current.length_after >= 2 * STALENESS_DIVISOR

    def overlapped_exchange(self, costs: Sequence[Costs]) -> float:
        """Return `Speeds.exchange`."""
        return min(cost.flight for cost in costs) if self.overlaps else 0.0

    def is_too_long(self, length: int, load: Load) -> bool:
        """Whether the link and the CPU would allow much shorter rounds."""
        return self.length_for(load) <= WORTH_SHRINKING * length

    def is_cpu_bound(self, load: Load) -> bool:
        return self.length_for(load._replace(flight=0.0)) > self.length_for(Load(load.flight))

    def _needed(self, load: Load, fragments: int) -> float:
        """Return the shortest round that hides the exchange, and keeps the blocked and the lost share of the time."""
        exchanges = fragments * load.flight
        overlapped_share = min(fragments / STALENESS_DIVISOR, 1.0) if self.overlaps else 0.0

        def shortest(work: float, share: float) -> float:
            # Training also waits for that part of the exchanges which the delay does not cover.
            allowance = share / (1 - share)
            return max(work / allowance, (work + exchanges) / (allowance + overlapped_share))

        return max(
            max(STALENESS_DIVISOR, fragments) * (load.flight - LONGEST_WAIT),
            shortest(load.overhead, BLOCKED_SHARE),
            shortest(load.overhead + load.background, LOST_SHARE),
        )

    def _with_headroom(self, needed: float) -> int:
        """Short rounds get none, since the next longer length would be up to twice theirs."""
        shortest = self.allowed(needed)
        return shortest if shortest <= TIGHT_LENGTH * self.parts else self.allowed(HEADROOM * needed)

    def allowed(self, steps: float) -> int:
        """Round up to a length of which the longest delay is a whole number of steps."""
        steps = max(steps, self.fragments)
        return self.pinned or STALENESS_DIVISOR * math.ceil(steps / STALENESS_DIVISOR)

    def resumed(self, saved: Agreement) -> Agreement:
        """Return a checkpoint's agreement for a job whose settings may differ."""
        if self.pinned is not None and (
            saved.pivot % self.pinned or {saved.length_before, saved.length_after} != {self.pinned}
        ):
            # Scripts count on rounds at the multiples of a fixed length, which the saved pivot would shift.
            saved = replace(saved, pivot=0, split_at=0)
        split_at = saved.split_at if self.may_split else 0
        return replace(
            saved,
            length_before=self.allowed(saved.length_before),
            length_after=self.allowed(saved.length_after),
            split_at=split_at,
        )
