"""`SampleReader`: tracks one worker's samples, which it draws from its shards, trains on in that order, and reports.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache

import msgspec

from kvstore.local_steps.sampling.ledger import SUPPLY_ROUNDS, Ledger
from kvstore.local_steps.sampling.order import shuffled

type Sample = tuple[int, int]
"""A shard, and a value of its cursor."""
type Order = Callable[[int], Sequence[int]]
"""Returns an epoch's permutation of the dataset."""


class SampleReader(msgspec.Struct):
    """One worker's position in a shared dataset: the samples that it has drawn and trained on since the ledger.

    All fields are saved in checkpoints.

    Attributes:
        cursors: The ledger's cursors, advanced by the samples that this worker has trained on since.
        drawn: The samples that it has drawn but not trained on yet, in order.
        ahead: The samples that it has trained on, but that a gap separates from their shard's cursor.
        next: The cursor of the next draw, for each shard that it may draw from.
        skip: The samples that were drawn before `next` was last set, and so must not be drawn again.
        current: The shard that it is drawing from.
        speed: The number of samples that it has trained on since its last row.
    """

    ledger: Ledger
    rank: int
    cursors: list[int] = []
    drawn: list[Sample] = []
    ahead: set[Sample] = set()
    next: dict[int, int] = {}
    skip: set[Sample] = set()
    current: int | None = None
    speed: int = 0

    @classmethod
    def new(cls, ledger: Ledger, rank: int) -> SampleReader:
        """Return a reader for `rank` that starts at the ledger's cursors."""
        reader = cls(ledger, rank)
        reader.discard_progress()
        return reader

    def index(self, place: int, framework_order: Order | None = None) -> int:
        """Return the shuffled dataset index of the sample `drawn[place]`, drawing more samples if necessary.

        If the ledger has `keeps_order`, `framework_order` replaces the built-in permutation.
        """
        self.draw_until(place + 1)
        ledger = self.ledger
        (shard, cursor) = self.drawn[place]

        # The shards interleave in the epoch's permutation: shard s has the positions s, s + shards, s + 2 * shards, ...
        epoch, offset = divmod(cursor, ledger.length(shard))
        position = offset * len(ledger.shards) + shard
        if ledger.keeps_order and framework_order is not None:
            return int(framework_order(epoch)[position])
        return shuffled(position, ledger.size, ledger.seed, epoch)

    def position(self, place: int) -> tuple[int, int]:
        """Return the epoch of the sample `drawn[place]` and its unshuffled position, drawing more if necessary."""
        self.draw_until(place + 1)
        shard, cursor = self.drawn[place]
        epoch, offset = divmod(cursor, self.ledger.length(shard))
        return epoch, self.ledger.start(shard) + offset

    def draw_until(self, count: int) -> None:
        """Draw samples until `drawn` has `count` of them.

        The most urgent shard is read to the end of its stage before the next is chosen. Samples in `skip` are passed
        over.
        """
        while len(self.drawn) < count:
            shard = self.current = min(self.next, key=self._urgency) if self.current is None else self.current
            sample = shard, self.next[shard]
            self.next[shard] += 1

            # After the last sample of a stage, the most urgent shard is chosen again.
            if self.ledger.remaining(*sample) == 1:
                self.current = None
            if sample not in self.skip:
                self.drawn.append(sample)

    def skip_ahead(self, count: int) -> dict[int, int]:
        """Advance `next` as `count` draws of a new reader would, and return it.

        The samples are not recorded, so the time depends on the stages that are passed, and not on `count`.
        """
        while count and self.next:
            shard = min(self.next, key=self._urgency)
            taken = min(self.ledger.remaining(shard, self.next[shard]), count)
            self.next[shard] += taken
            count -= taken
        return self.next

    def train(self, count: int) -> None:
        """Record a step on the first `count` drawn samples: remove them from `drawn`, and add `count` to `speed`.

        A shard's cursor advances only over consecutive samples. A sample beyond a gap waits in `ahead`.
        """
        # A cursor moves only over consecutive samples, so each sample waits in `ahead` until the gap before it closes.
        for shard, cursor in self.drawn[:count]:
            if cursor >= self.cursors[shard]:
                self.ahead.add((shard, cursor))
                self._close_gap(shard)
        del self.drawn[:count]
        self.speed += count

    def row(self, share_in_flight: float) -> list[int]:
        """Return this worker's row of the round's table, and stop drawing from the shards that it gives up.

        It keeps the shards that it has prefetched from, and enough for the steps before the next `adopt`. Those steps
        are the fraction `share_in_flight` of a round.
        """
        # A shard is busy while it has samples that are drawn, or that are trained but not yet behind its cursor.
        busy = {shard for shard, _ in (*self.drawn, *self.ahead)} & self.next.keys()
        by_urgency = sorted(self.next, key=self._urgency)
        kept = busy.union(self._needed_in_flight(by_urgency, share_in_flight)) or set(by_urgency[:1])

        # A worker that would keep too many shards gives up half of them.
        if len(kept) == len(self.next) and not self._may_keep_all():
            busy_first = sorted(by_urgency, key=lambda shard: shard not in busy)
            kept = set(busy_first[: (len(kept) + 1) // 2])
            if len(busy) < len(self.next) or not self._has_exhausted_shards():
                kept |= busy  # The next owner would repeat the samples that this worker has prefetched.
        return self._row_keeping(kept)

    def row_for_goal(self, in_flight: int, fair_share: int) -> list[int]:
        """Return this worker's row for a ledger with a goal, and stop drawing from the shards that it gives up.

        It keeps the shards that it has prefetched from, and enough for the `in_flight` samples that it draws before the
        next `adopt`. It keeps more than `fair_share` shards only if it would otherwise draw beyond the goal.
        """
        ledger = self.ledger
        busy = {shard for shard, _ in (*self.drawn, *self.ahead)}

        # Keep the busy shards first, then the most urgent. `supply` counts the samples of the kept shards that are not
        # busy, and `until_goal` those that all kept shards lack to the goal.
        kept: set[int] = set()
        supply = until_goal = 0
        for shard in sorted(self.next, key=lambda shard: (shard not in busy, self._urgency(shard))):
            has_enough = supply >= in_flight and shard not in busy
            has_its_share = len(kept) >= fair_share and until_goal >= in_flight + len(self.drawn)
            if kept and (has_enough or has_its_share):
                break
            kept.add(shard)
            until_goal += ledger.missing(shard, self.cursors[shard])
            if shard not in busy:
                supply += ledger.remaining(shard, self.next[shard])
        return self._row_keeping(kept)

    def until_complete(self) -> int:
        """Return how many more samples this worker trains on until the shards that it keeps reach the goal.

        Prefetched samples count, and borrowed shards do not have to reach the goal.
        """
        ledger = self.ledger
        own_shards = {shard for shard in self.next if ledger.owners[shard] == self.rank}
        if undrawn := sum(ledger.missing(shard, self.next[shard]) for shard in own_shards):
            return len(self.drawn) + undrawn

        # All that the goal needs is drawn already, so find the place of the last such sample in `drawn`.
        places = (
            count for count, sample in enumerate(self.drawn, 1) if sample[0] in own_shards and ledger.missing(*sample)
        )
        return max(places, default=0)

    def _row_keeping(self, kept: set[int]) -> list[int]:
        """Restrict drawing to the `kept` shards, reset `speed`, and return the row with this worker's demand.

        The demand is the former `speed` plus the number of prefetched samples divided by `SUPPLY_ROUNDS`.
        """
        self.next = {shard: self.next[shard] for shard in sorted(kept)}
        self.current = None

        # The worker's supply has to cover the prefetched samples too, or it would run ahead into later epochs.
        demand = self.speed + len(self.drawn) // SUPPLY_ROUNDS
        self.speed = 0
        return self.ledger.row(self.cursors, kept, demand)

    def releasing_row(self) -> list[int]:
        """Return a row that keeps no shard, and reset `speed`.

        The worker continues to draw from its shards until `adopt`, so their next owners may repeat those samples.
        """
        speed = self.speed
        self.speed = 0
        return self.ledger.row(self.cursors, (), speed)

    def adopt(self, ledger: Ledger) -> None:
        """Continue with `ledger`: merge its cursors with this worker's, and draw from the shards that it now owns.

        Samples that are already drawn are not drawn again. With a goal, a worker that owns no shard borrows from the
        others.
        """
        # Other workers may have advanced the cursors, which can close gaps before this worker's trained samples.
        self.ledger = ledger
        self.cursors = list(map(max, self.cursors, ledger.cursors, strict=True))
        self.ahead = {(shard, cursor) for shard, cursor in self.ahead if cursor >= self.cursors[shard]}
        for shard in {shard for shard, _ in self.ahead}:
            self._close_gap(shard)

        shards = [shard for shard, owner in enumerate(ledger.owners) if owner == self.rank]
        if not shards and ledger.goal is not None:
            # No step waits for a round. So borrow the shards that their owners will read last. These draws count too.
            by_urgency = sorted(ledger.shards, key=lambda shard: ledger.urgency(shard, ledger.cursors[shard]))
            shards = by_urgency[len(by_urgency) // 2 :]

        # Continue each shard at its first sample that is neither drawn nor trained.
        self.next = {shard: self.cursors[shard] for shard in shards}
        self.current = None
        self.skip = {*self.drawn, *self.ahead}
        for shard in self.next:
            while (shard, self.next[shard]) in self.skip:
                self.next[shard] += 1

    def discard_progress(self) -> None:
        """Reset the cursors to the ledger's, so that the samples that no round has counted are drawn again.

        Prefetched samples are still trained on.
        """
        self.cursors = list(self.ledger.cursors)
        self.ahead = set()
        self.adopt(self.ledger)

    def _needed_in_flight(self, by_urgency: Sequence[int], share_in_flight: float) -> Sequence[int]:
        """Return the first shards of `by_urgency` that together last for `share_in_flight` of a round.

        A round takes `speed` samples, and each shard supplies those from its next draw to the end of its stage.
        """
        needed = []
        supply = 0
        for shard in by_urgency:
            if supply >= share_in_flight * self.speed:
                break
            needed.append(shard)
            supply += self.ledger.remaining(shard, self.next[shard])
        return needed

    def _may_keep_all(self) -> bool:
        """Return whether this worker may keep all its shards, because it has at most an even share of them.

        With a tiny dataset, all workers would otherwise keep all shards, and those of absent ranks would stay unread.
        """
        return len(self.next) <= len(self.ledger.shards) // self.ledger.workers

    def _has_exhausted_shards(self) -> bool:
        """Return whether this worker has drawn each of its shards into a later epoch than the ledger's cursor.

        All of its shards may then stay busy forever.
        """
        ledger = self.ledger
        return all(
            cursor // ledger.length(shard) > ledger.cursors[shard] // ledger.length(shard)
            for shard, cursor in self.next.items()
        )

    def _close_gap(self, shard: int) -> None:
        """Advance the cursor of `shard` over the consecutive samples in `ahead`, and remove them from that set."""
        while (sample := (shard, self.cursors[shard])) in self.ahead:
            self.ahead.remove(sample)
            self.cursors[shard] += 1

    def _urgency(self, shard: int) -> tuple[int, int, int]:
        """Return the ledger's sort key for `shard` at its next draw. Borrowed shards break ties in a per-rank order."""
        ledger = self.ledger
        if ledger.owners[shard] == self.rank:
            return ledger.urgency(shard, self.next[shard])
        stage, order, _ = ledger.urgency(shard, self.next[shard])
        return stage, order, _borrowing_order(len(self.cursors), self.rank)[shard]


@cache
def _borrowing_order(shards: int, rank: int) -> Sequence[int]:
    """Return each shard's place in a permutation seeded by `rank`, since several ranks may borrow at once."""
    return [shuffled(shard, shards, rank, 0) for shard in range(shards)]
