"""Decides when a round of a synchronous key is complete, and which pushes count in it.

A round is complete when it awaits no worker (`Quorum.awaited`):

    a worker that                                           is awaited
    has pushed the round, or has refused to                 no
    takes part in the key's rounds                          yes, from its entry round on
    is gone, in a job without `min_workers`                 yes, in vain: pulls fail (`gone_for_good`)
    is gone, in a job with `min_workers`                    no, until its replacement enters (`vacate`, `enter`)
    has missed the round deadline, which makes it *late*    no, until it enters again (`drop_late`)
    is gone or late, if too few workers would be left       yes

A checkpoint also completes a round that lacks only workers that are out of the rounds (`excuse_absent`). In a job
without `min_workers`, pulls of that round still fail.

A complete round is then applied or aborted (`Attendance.verdict`):

    a push that                                             has this effect
    was refused, by its worker or by the server             the round is aborted
    is a non-finite pseudo-gradient                         it is left out; if too few are finite, the round is aborted
    dwarfs more than half of the round's pseudo-gradients   it is left out
    is empty, and no machine's sum contains its gradient    the round is aborted; with `min_workers` it is left out

Servers need not agree on which workers were late: each chunk has one server, and all workers copy that server's result.
They do agree on outliers, because every chunk of a round carries the same magnitudes.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

from kvstore.errors import KVStoreError
from kvstore.network.messages import Gone
from kvstore.runtime.roster import RosterCopy
from kvstore.shared_types import Key, Role
from kvstore.values.magnitude import MIN_WORKERS, Magnitude

NOT_ENTERED = math.inf
"""The entry round of a worker that takes no part in a key's rounds."""


class PendingRound(NamedTuple):
    """A chunk's next round, which has at least one push. `settled` has the ranks that it does not wait for."""

    key: Key
    chunk: int
    number: int
    settled: set[int]


class Quorum:
    """Tracks, for each key of one server, which workers its rounds wait for.

    Attributes:
        roster: Says which workers are in the job.
        min_workers: The fewest workers with which the job continues, or 0 if every round needs every worker.
        deadline: How many seconds a round of `LocalSteps` stays open, or None for no limit.
    """

    def __init__(self, num_workers: int, roster: RosterCopy) -> None:
        self.num_workers = num_workers
        self.roster = roster
        self.min_workers = 0
        self.deadline: float | None = None
        self._entry_rounds: dict[Key, dict[int, float]] = {}
        """By key and rank, the first round that awaits the worker. Workers that were always present are not listed."""
        self._late: dict[Key, set[int]] = {}
        """By key, the live workers that have been withdrawn from its rounds."""
        self._open_since: dict[tuple[Key, int, int], float] = {}
        """By key, chunk and round, the time at which `drop_late` first saw the round open."""

    @property
    def _minimum(self) -> int:
        """The fewest workers with which rounds continue: `min_workers`, but at least 1."""
        return max(self.min_workers, 1)

    def completeness(self, keys: Sequence[Key], numbers: Sequence[int], ranks: Collection[int]) -> set[bool]:
        """Return the set of answers to whether each of these rounds is complete with the pushes of `ranks`.

        `numbers` has one round number for each of `keys`. The set has both True and False if only some rounds are
        complete.
        """
        # If every worker has pushed, or all workers have always taken part, counting the pushes is enough.
        if len(ranks) == self.num_workers or not any(map(self._entry_rounds.get, keys)):
            return {len(ranks) == self.num_workers}
        return {not self.awaited(key, number, ranks) for key, number in zip(keys, numbers, strict=True)}

    def is_complete(self, key: Key, number: int, attendance: Attendance | None) -> bool:
        """Return whether round `number` of `key` awaits no worker. `attendance` is None if it has no push yet."""
        if self._entry_rounds.get(key) or (attendance is not None and (attendance.refused or attendance.absent)):
            return not self.awaited(key, number, () if attendance is None else attendance.settled)

        # Fast path: while all workers take part, counting the pushes is enough.
        return attendance is not None and len(attendance.ranks) == self.num_workers

    def awaited(self, key: Key, number: int, settled: Collection[int]) -> list[int]:
        """Return the ranks that round `number` of `key` still waits for. The round is complete if there are none.

        `settled` has the ranks whose push has arrived or will not come. A worker is not awaited before its entry round,
        unless too few workers would be left without it.
        """
        missing = [rank for rank in range(self.num_workers) if rank not in settled]
        entry_rounds = self._entry_rounds.get(key)
        if not missing or not entry_rounds:
            return missing

        # With too few workers in the rounds, wait also for those that have not entered.
        not_entered = sum(entry_round == NOT_ENTERED for entry_round in entry_rounds.values())
        if self.num_workers - not_entered < self._minimum:
            return missing

        awaited = [rank for rank in missing if number >= entry_rounds.get(rank, 0)]
        if not awaited and not settled:  # The pushes of late workers may be the only ones of this round.
            return sorted(self._late.get(key, ()))
        return awaited

    def drop_late(self, pending: Iterable[PendingRound], keys: Collection[Key], now: float) -> list[int]:
        """Withdraw from all `keys` the workers that keep a round open beyond the deadline, and return their ranks.

        A round's time counts from the first call that lists it in `pending`. No worker is dropped from a round that
        fewer than `min_workers` active workers have pushed.
        """
        if self.deadline is None:
            return []

        dropped = []
        open_since = {}
        for key, chunk, number, settled in pending:
            opened_at = self._open_since.get((key, chunk, number), now)
            open_since[key, chunk, number] = opened_at
            if now - opened_at < self.deadline:
                continue

            # Drop workers only if enough of the others have pushed. A late worker is withdrawn from all keys at once.
            active = self._active(key)
            if len(settled & active) < self._minimum:
                continue
            late = [rank for rank in self.awaited(key, number, settled) if rank in active]
            for rank in late:
                for other_key in keys:
                    self.withdraw(rank, other_key)
            dropped += late

        # This also forgets the rounds that are no longer pending.
        self._open_since = open_since
        return dropped

    def gone_for_good(self) -> dict[int, Gone]:
        """Return, by rank, the workers that have left or were lost, and that rounds would wait for in vain.

        The result is empty in a job with `min_workers`, where a replacement may still come.
        """
        if self.min_workers or self.roster.is_unchanged:
            return {}
        return {gone.rank: gone for gone in self.roster.gone(Role.WORKER)}

    def has_absent_workers(self) -> bool:
        """Return whether the roster lists any rank as out of the rounds."""
        return not all(self.roster.worker(rank).in_rounds for rank in range(self.num_workers))

    def excuse_absent(self, attendance: Attendance) -> None:
        """Complete a round by marking its missing workers as absent, if all of them are out of the rounds.

        This applies however few workers are left.
        """
        missing = frozenset(range(self.num_workers)) - attendance.settled
        if not any(self.roster.worker(rank).in_rounds for rank in missing):
            attendance.absent |= missing

    # --- who takes part in a key's rounds -----------------------------------------------------------------------------

    def add_key(self, key: Key) -> None:
        """Start tracking `key`, unless it is known. With `min_workers`, its rounds do not await absent workers."""
        if key in self._entry_rounds:
            return

        self._entry_rounds[key] = {}
        if self.min_workers:
            for rank in range(self.num_workers):
                if not self.roster.worker(rank).in_rounds:
                    self._entry_rounds[key][rank] = NOT_ENTERED

    def vacate(self, rank: int) -> None:
        """Record that the process with `rank` is gone. With `min_workers`, no round awaits that rank any more.

        In every job, the rank stops counting as late.

        Its replacement enters each key just before its first push.
        """
        for late in self._late.values():
            late.discard(rank)
        if self.min_workers:
            for entry_rounds in self._entry_rounds.values():
                entry_rounds[rank] = NOT_ENTERED

    def enter(self, rank: int, key: Key, after: int) -> None:
        """Make the rounds of `key` after round `after` wait for `rank`, which is a replacement or a late worker.

        The rank no longer counts as late for this key.
        """
        self._entry_rounds[key][rank] = after + 1
        self._late.get(key, set()).discard(rank)

    def withdraw(self, rank: int, key: Key) -> None:
        """Mark a live worker as late: the rounds of `key` do not wait for it until it enters again.

        Nothing happens if the key is unknown, or if the rank already takes no part in its rounds.
        """
        entry_rounds = self._entry_rounds.get(key)
        if entry_rounds is not None and entry_rounds.get(rank) != NOT_ENTERED:
            entry_rounds[rank] = NOT_ENTERED
            self._late.setdefault(key, set()).add(rank)

    @property
    def has_late_workers(self) -> bool:
        """Whether any live worker is withdrawn from a key's rounds, for example after missing the deadline."""
        return any(self._late.values())

    def is_late(self, rank: int, key: Key) -> bool:
        """Return whether `rank` is alive but withdrawn from the rounds of `key`, and has not entered them again."""
        return rank in self._late.get(key, ())

    def has_enough_workers(self, key: Key) -> bool:
        """Return whether at least `min_workers` live workers, and at least one, take part in the rounds of `key`."""
        return len(self._active(key)) >= self._minimum

    def _active(self, key: Key) -> set[int]:
        """Return the ranks of the live workers that take part in the rounds of `key`."""
        entry_rounds = self._entry_rounds.get(key, {})
        entered = [rank for rank in range(self.num_workers) if entry_rounds.get(rank) != NOT_ENTERED]
        return {rank for rank in entered if self.roster.worker(rank).gone is None}


class RoundVerdict(NamedTuple):
    """The outcome of a complete round: the `error` that aborts it, or else the ranks whose pushes are `left_out`."""

    error: KVStoreError | None = None
    left_out: frozenset[int] = frozenset()


class Attendance:
    """The record of which workers have pushed one round of one chunk. Its subclass `Aggregate` adds the values.

    Attributes:
        ranks: The workers that have pushed.
        refused: By rank, the error of each push that was refused.
        absent: The workers that the round completes without.
        missing_gradients: The number of pushes minus the number of gradients that they contain. In a complete round it
            is 0 unless a worker was lost during the sum within its machine. It is negative if that worker's gradient
            has arrived, but not its push.
        screen: The outlier detector with the pushes' magnitudes, if they carry any.
    """

    def __init__(self) -> None:
        self.ranks: set[int] = set()
        self.refused: dict[int, KVStoreError] = {}
        self.absent: frozenset[int] = frozenset()
        self.missing_gradients = 0
        self.screen: OutlierDetector | None = None

    @property
    def settled(self) -> set[int]:
        """The ranks that the round does not wait for: they have pushed, were refused, or are absent."""
        return self.ranks | self.refused.keys() | self.absent

    def is_settled(self, rank: int) -> bool:
        """Return whether the round no longer waits for `rank`: it has pushed, was refused, or is absent."""
        return rank in self.ranks or rank in self.refused or rank in self.absent

    @property
    def gradients(self) -> int:
        """How many workers' gradients the pushes contain: the number of pushes minus `missing_gradients`."""
        return len(self.ranks) - self.missing_gradients

    @property
    def error(self) -> KVStoreError | None:
        """The error of the lowest refused rank, which aborts the round, or None. It is known before completion."""
        if not self.refused:
            return None
        return self.refused[min(self.refused)]

    def add_magnitude(self, rank: int, magnitude: Magnitude, num_workers: int) -> None:
        """Record the magnitude of the pseudo-gradient of `rank`, for outlier detection."""
        self._screen(num_workers).add(rank, magnitude)

    def add_non_finite(self, rank: int, error: KVStoreError, num_workers: int) -> None:
        """Record that `rank` has withheld a non-finite pseudo-gradient, and mark it as absent.

        `verdict` decides whether `error` aborts the round.
        """
        self._screen(num_workers).add_non_finite(rank, error)
        self.absent |= {rank}

    def _screen(self, num_workers: int) -> OutlierDetector:
        """Return the round's outlier detector, creating it on first use."""
        if self.screen is None:
            self.screen = OutlierDetector(num_workers)
        return self.screen

    def verdict(self, key: Key, number: int, tolerates_loss: bool) -> RoundVerdict:
        """Decide whether the complete round is aborted, and otherwise which faulty pushes it leaves out.

        It is aborted if a push was refused, if too many pushes are non-finite, or if the sum within a machine was
        interrupted. The last is tolerated with `tolerates_loss`, which says that the job continues without lost
        workers.
        """
        if self.refused:
            return RoundVerdict(self.error)
        if self.screen is not None and self.screen.error is not None:
            return RoundVerdict(self.screen.error)

        # Without `tolerates_loss`, workers are absent only from a round that a checkpoint completes with the gradients
        # at hand.
        if self.missing_gradients and not (tolerates_loss or self.absent):
            text = (
                f"round {number} of key {key!r} is aborted on all ranks: it has the gradients of {self.gradients} "
                f"workers instead of {len(self.ranks)}, because the sum within a machine was interrupted"
            )
            return RoundVerdict(KVStoreError(text, key=key))

        if self.screen is not None:
            return RoundVerdict(left_out=self.screen.faulty())
        return RoundVerdict()


class OutlierDetector:
    """Finds the outliers among the pseudo-gradients of one round, in a job of at most `workers` workers.

    A push is an outlier if it dwarfs more than half of the finite, nonzero pushes, which amounts to a comparison with
    the median. Workers without progress have no vote, so that they cannot outvote a worker that trains.
    """

    def __init__(self, workers: int) -> None:
        self._workers = workers
        self._finite: dict[int, Magnitude] = {}
        self._non_finite: dict[int, KVStoreError] = {}

    def add(self, rank: int, magnitude: Magnitude) -> None:
        """Record the magnitude of the finite pseudo-gradient of `rank`, replacing any earlier one."""
        self._finite[rank] = magnitude

    def add_non_finite(self, rank: int, error: KVStoreError) -> None:
        """Record that the pseudo-gradient of `rank` is non-finite, replacing any magnitude that it has reported."""
        self._finite.pop(rank, None)
        self._non_finite[rank] = error

    def is_safe(self, rank: int) -> bool:
        """Return whether the push of `rank` cannot become an outlier, whatever the missing workers push.

        It is safe if it has no magnitude or a norm of 0, or if at least half of the job's workers have finite, nonzero
        pushes that it does not dwarf.

        Until then, the push must not be added to the sum.
        """
        magnitude = self._finite.get(rank)
        if magnitude is None or not magnitude.norm:
            return True

        # If at least half of all workers have pushes that this one does not dwarf, it can never dwarf a majority.
        return 2 * sum(not magnitude.dwarfs(other) for other in self._voters()) >= self._workers

    @property
    def error(self) -> KVStoreError | None:
        """The error that aborts the complete round because of non-finite pushes, or None if they can be left out.

        It is the error of the lowest such rank.

        They abort it if they outnumber the finite pushes, or if the round has fewer than `MIN_WORKERS` pushes.
        """
        finite = len(self._finite)
        non_finite = len(self._non_finite)
        if non_finite and (finite + non_finite < MIN_WORKERS or non_finite > finite):
            return self._non_finite[min(self._non_finite)]
        return None

    def faulty(self) -> frozenset[int]:
        """Return the ranks that the complete round leaves out: the outliers, and those with non-finite pushes.

        An outlier dwarfs more than half of the finite, nonzero pushes.
        """
        # Only a push that exceeds the smallest norm by its factor can dwarf any other, so only those are compared with
        # all.
        voters = list(self._voters())
        smallest = min((voter.norm for voter in voters), default=0.0)
        suspects = {
            rank: magnitude for rank, magnitude in self._finite.items() if magnitude.norm > magnitude.factor * smallest
        }
        outliers = {
            rank for rank, magnitude in suspects.items() if 2 * sum(map(magnitude.dwarfs, voters)) > len(voters)
        }
        return frozenset(outliers | self._non_finite.keys())

    def _voters(self) -> Iterator[Magnitude]:
        """Return an iterator over the magnitudes of the finite, nonzero pushes, with which a push is compared."""
        return (magnitude for magnitude in self._finite.values() if magnitude.norm)
