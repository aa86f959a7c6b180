"""The rule that chooses the length of rounds: the shortest that takes little time from training.

A fixed `sync_every` is a special case of the same rule, in which only that length is allowed.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import median_high
from typing import Annotated, NamedTuple

from kvstore.local_steps.columns import thousandths
from kvstore.local_steps.timing.agreement import Agreement
from kvstore.local_steps.timing.speeds import Speeds, round_for_stragglers

STALENESS_DIVISOR = 3
"""The delay is at most the round's length divided by this number. A split model has this many fragments.

A result that is a third of `sync_every` late costs little accuracy. One that is a whole round late costs much.
"""
MIN_SECONDS_TO_SPLIT = 2.0
"""The seconds per exchange that a split must hide, since each fragment pays for round trips and TCP's slow start."""
BLOCKED_SHARE = 0.09
"""The largest share of the time for which rounds may block training."""
LOST_SHARE = 0.18
"""The largest share of the time that rounds may cost, including their background work.

That work is measured as a difference of step times, whose noise must not lengthen the rounds.
"""
MAX_WAIT_STEPS = 0.3
"""The wait for each result, in steps, that is tolerated because it costs less than the next longer round would."""
HEADROOM = 1.25
"""A new length is this many times the shortest possible one, so that jitter does not change it again."""
TIGHT_LENGTH = 9
"""The longest round that gets no headroom, in steps of the script's whole accumulation."""
WORTH_SHRINKING = 0.7
"""Rounds become shorter only if this share of their length would suffice."""
SECONDS_PER_PARAMETER = 70e-9
"""The assumed time of an exchange before any is measured. Much of it is CPU time, which a fast link needs too."""
LINK_SECONDS_PER_PARAMETER = 28e-9
"""The time that each remote worker adds to an exchange, if the first machine's link has 100 Mbit/s."""

type _Cost = Annotated[float, thousandths(math.ceil)]
"""A table holds costs in thousandths. They are rounded up, since 0 would mean unmeasured."""


class RoundCosts(NamedTuple):
    """The times that a round costs one worker, in steps. They are 0 until the worker has measured two rounds."""

    flight: _Cost = 0.0
    """The time from the push to the result, for the slowest fragment. It includes the wait for stragglers."""
    transfer: _Cost = 0.0
    """The part of `flight` in which this worker sent or received. It is the recent maximum, which limits shrinking."""
    overhead: _Cost = 0.0
    """The work of the training thread itself, such as copying the weights and the optimizer's state."""
    flight_seconds: _Cost = 0.0
    """`flight` in seconds."""
    longest_flight: _Cost = 0.0
    """The maximum of `flight` over the recent rounds."""
    speed: _Cost = 0.0
    """The worker's entry in the table of `balance`, or 0 if the job does not balance."""
    stands_by: _Cost = 0.0
    """1 if the worker is on standby, and so has taken no step in which it could measure the times."""
    background: _Cost = 0.0
    """The time by which steps were slower during the exchange, whose encoding and merging compete for the CPU."""
    upload: _Cost = 0.0
    """The part of `flight` until the servers had this worker's push."""
    fragment_share: _Cost = 0.0
    """The share of the model that the largest fragment of a split would have, or 0 if that is unknown."""


class JobLoad(NamedTuple):
    """The times that a round costs the job as a whole, in steps. `RoundCosts` describes the fields."""

    flight: float = 0.0
    overhead: float = 0.0
    background: float = 0.0

    @classmethod
    def of(cls, costs: Sequence[RoundCosts]) -> JobLoad:
        """Combine the workers' costs: the shortest flight, the longest overhead and the median background work."""
        # The last worker to push waits for nobody. Longer rounds would not hide the others' wait for that straggler.
        flight = min(cost.flight for cost in costs)
        return cls(flight, max(cost.overhead for cost in costs), median_high(cost.background for cost in costs))


def longest_delay(length: int) -> int:
    """Return the most steps that `delay="auto"` overlaps with a round of this length."""
    return round(length / STALENESS_DIVISOR)


def assumed_transfer(parameters: int, workers: int) -> float:
    """Return the seconds for which an exchange occupies the first machine's link, assuming 100 Mbit/s.

    That is `LINK_SECONDS_PER_PARAMETER` for each parameter and each worker but the first, and so 0 for one worker.
    """
    return LINK_SECONDS_PER_PARAMETER * parameters * (workers - 1)


@dataclass(frozen=True)
class LengthRule:
    """Chooses the length of a job's rounds from their costs, within the job's settings.

    Attributes:
        overlaps: Whether rounds have a delay, so that training continues during an exchange.
        fragments: The number of fragments, unless this rule splits the model.
        may_split: Whether this rule may split the model into fragments.
        parts: The number of steps into which the script's accumulation is divided.
        pinned: A fixed `sync_every`, which is then the only allowed length.
    """

    overlaps: bool = True
    fragments: int = 1
    may_split: bool = False
    parts: float = 1.0
    pinned: int | None = None

    def first(self) -> Agreement:
        """Return a new job's agreement.

        Its rounds are as short as allowed, since speeds and costs are still unknown.
        """
        length = self.round_up_length(1)
        return Agreement(pivot=0, length_before=length, length_after=length)

    def estimate(self, parameters: int, step_seconds: float, workers: int = 2) -> int:
        """Return the length of a round for a model of this size, from assumed instead of measured costs.

        The exchange is assumed to take `SECONDS_PER_PARAMETER` per parameter, or `assumed_transfer` if that is longer.
        One fragment's share of it, in steps of `step_seconds`, goes to `length_for`.
        """
        seconds = max(SECONDS_PER_PARAMETER * parameters, assumed_transfer(parameters, workers))
        return self.length_for(JobLoad(flight=seconds / self.fragments / step_seconds))

    def length_for(self, load: JobLoad) -> int:
        """Return the length, with headroom, that a job without stragglers chooses for this load."""
        return self._with_headroom(self._needed(load, self.fragments))

    def decide(self, current: Agreement, costs: Sequence[RoundCosts]) -> Agreement:
        """Return `current` with the length and the split that the workers' reported costs call for.

        Rounds grow at once if they are too short. They shrink only if a much shorter length would have sufficed for
        `backoff` rounds in a row. With a pinned length, only the split can change.
        """
        # A worker on standby has a speed, but has measured no costs.
        speeds = [cost.speed for cost in costs]
        costs = [cost for cost in costs if not cost.stands_by]
        load = JobLoad.of(costs)
        if self.pinned is not None:
            return replace(current, split_at=current.pivot) if self._needs_split(current, min(costs)) else current

        # Find the length that the link and the CPU need, and lengthen it if that lets a straggler take part.
        fragments = STALENESS_DIVISOR if current.split_at else self.fragments
        needed = self._needed(load, fragments)
        balanced = Speeds.of(speeds, self.overlapped_exchange(costs), fragments)
        with_stragglers = round_for_stragglers(balanced, needed, self._with_headroom)

        # Split the model if that hides much of the exchange, and allows much shorter rounds.
        if self.may_split and not current.split_at and with_stragglers == needed:
            largest_share = max(1 / STALENESS_DIVISOR, *(cost.fragment_share for cost in costs))
            saved_seconds = (1 - largest_share) * min(cost.flight_seconds for cost in costs)
            split_load = load._replace(flight=largest_share * load.flight)
            length = self._with_headroom(self._needed(split_load, STALENESS_DIVISOR))
            if saved_seconds >= MIN_SECONDS_TO_SPLIT and length <= WORTH_SHRINKING * self._with_headroom(needed):
                return replace(current, split_at=current.pivot, length_after=length, has_shrunk=False, slack_rounds=0)

        # Lengthen rounds that are too short. If this undoes a shortening, wait longer before the next one.
        if with_stragglers > current.length_after:
            length = self._with_headroom(with_stragglers)
            backoff = 4 * current.backoff if current.has_shrunk else current.backoff
            return replace(current, length_after=length, has_shrunk=False, slack_rounds=0, backoff=backoff)

        # Consider shorter rounds. While rounds are hidden, the last worker to push may be the one with the best link,
        # so all links count here.
        transfer = max(load.flight, *(cost.transfer for cost in costs))
        enough = self._with_headroom(max(self._needed(load._replace(flight=transfer), fragments), with_stragglers))
        if enough > WORTH_SHRINKING * current.length_after:
            return replace(current, slack_rounds=0)
        if current.slack_rounds + 1 < current.backoff:
            return replace(current, slack_rounds=current.slack_rounds + 1)
        return replace(current, length_after=enough, has_shrunk=True, slack_rounds=0)

    def _needs_split(self, current: Agreement, fastest: RoundCosts) -> bool:
        """Return whether a job with a pinned length should split its model, since an exchange outlasts the delay.

        Only fragments can hide such an exchange. The delay must also last at least `MIN_SECONDS_TO_SPLIT`.
        """
        delay = longest_delay(current.length_after)

        # The second comparison converts the delay to seconds, by the ratio of `flight_seconds` to `flight`.
        would_help = delay < fastest.flight <= delay * fastest.flight_seconds / MIN_SECONDS_TO_SPLIT
        return self.may_split and not current.split_at and would_help and current.length_after >= 2 * STALENESS_DIVISOR

    def overlapped_exchange(self, costs: Sequence[RoundCosts]) -> float:
        """Return the steps for which an exchange overlaps with training: the shortest flight, or 0 without a delay."""
        return min(cost.flight for cost in costs) if self.overlaps else 0.0

    def _needed(self, load: JobLoad, fragments: int) -> float:
        """Return the shortest round, in steps, that hides the exchange and limits the blocked and lost time."""
        # A round has one exchange for each fragment, and the delay of each covers up to a third of the round.
        exchanges = fragments * load.flight
        overlapped_share = min(fragments / STALENESS_DIVISOR, 1.0) if self.overlaps else 0.0

        def shortest(work: float, share: float) -> float:
            """Return the shortest round of which `work` steps, plus any wait for the result, take at most `share`."""
            # Training also waits for the part of the exchanges that the delay does not cover.
            allowance = share / (1 - share)
            return max(work / allowance, (work + exchanges) / (allowance + overlapped_share))

        # The first bound lets the delay, a third of the round, cover an exchange except for a tolerated wait.
        return max(
            max(STALENESS_DIVISOR, fragments) * (load.flight - MAX_WAIT_STEPS),
            shortest(load.overhead, BLOCKED_SHARE),
            shortest(load.overhead + load.background, LOST_SHARE),
        )

    def _with_headroom(self, needed: float) -> int:
        """Return an allowed length of at least `needed` steps, with `HEADROOM` against jitter.

        Short rounds get no headroom, since the next allowed length would be up to twice as long.
        """
        shortest = self.round_up_length(needed)
        return shortest if shortest <= TIGHT_LENGTH * self.parts else self.round_up_length(HEADROOM * needed)

    def round_up_length(self, steps: float) -> int:
        """Round `steps` up to a multiple of 3, so that the longest delay is whole steps.

        The result is at least the number of fragments. If the length is pinned, that length is returned instead.
        """
        steps = max(steps, self.fragments)
        return self.pinned or STALENESS_DIVISOR * math.ceil(steps / STALENESS_DIVISOR)

    def resumed(self, saved: Agreement) -> Agreement:
        """Return a checkpoint's agreement, adapted to the length and the fragments that this job's settings allow.

        Both lengths pass through `round_up_length`, and the split is dropped unless `may_split`. If the saved rounds do
        not fit a pinned length, the pivot and the split are reset to 0.
        """
        if self.pinned is not None and (
            saved.pivot % self.pinned or {saved.length_before, saved.length_after} != {self.pinned}
        ):
            # Scripts count on rounds at the multiples of a fixed length, which the saved pivot would shift.
            saved = replace(saved, pivot=0, split_at=0)
        split_at = saved.split_at if self.may_split else 0
        return replace(
            saved,
            length_before=self.round_up_length(saved.length_before),
            length_after=self.round_up_length(saved.length_after),
            split_at=split_at,
        )
