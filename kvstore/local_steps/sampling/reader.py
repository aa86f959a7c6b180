"""One worker's samples: drawn from its shards, then trained on in that order, then counted by a round. Pure."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache
from typing import TypeAlias

import msgspec

from kvstore.local_steps.sampling.ledger import MARGIN, Ledger
from kvstore.local_steps.sampling.order import shuffled

Sample: TypeAlias = tuple[int, int]
"""A shard, and a value of its cursor."""
Order: TypeAlias = Callable[[int], Sequence[int]]
"""Returns an epoch's permutation of the dataset."""


class Reader(msgspec.Struct):
    """All fields are saved in checkpoints.

    Attributes:
        cursors: the ledger's, plus the samples that this worker has trained on since.
        drawn: the samples that it has not trained on yet, in their order.
        ahead: those that it has trained on, but that a gap separates from the cursor.
        next: for each shard that it may draw from, the cursor of the next draw.
        skip: the samples that were drawn before `next` was last set, and so must not be drawn again.
        current: the shard that it is drawing from.
        speed: how many samples it has trained on since its last row.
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
    def new(cls, ledger: Ledger, rank: int) -> Reader:
        reader = cls(ledger, rank)
        reader.discard_progress()
        return reader

    def index(self, place: int, framework_order: Order | None = None) -> int:
        """Return the dataset's index of the sample at this place of `drawn`, drawing as many as that takes."""
        self.draw_until(place + 1)
        ledger, (shard, cursor) = self.ledger, self.drawn[place]
        epoch, offset = divmod(cursor, ledger.length(shard))
        position = offset * len(ledger.shards) + shard
        if ledger.keeps_order and framework_order is not None:
            return int(framework_order(epoch)[position])
        return shuffled(position, ledger.size, ledger.seed, epoch)

    def position(self, place: int) -> tuple[int, int]:
        """As `index`, but unshuffled: return the epoch, and the position in it."""
        self.draw_until(place + 1)
        shard, cursor = self.drawn[place]
        epoch, offset = divmod(cursor, self.ledger.length(shard))
        return epoch, self.ledger.start(shard) + offset

    def draw_until(self, count: int) -> None:
        while len(self.drawn) < count:
            shard = self.current = min(self.next, key=self._urgency) if self.current is None else self.current
            sample = shard, self.next[shard]
            self.next[shard] += 1
            if self.ledger.remaining(*sample) == 1:
                self.current = None
            if sample not in self.skip:
                self.drawn.append(sample)

    def train(self, count: int) -> None:
        """Note a step on the first `count` drawn samples."""
        for shard, cursor in self.drawn[:count]:
            if cursor >= self.cursors[shard]:
                self.ahead.add((shard, cursor))
                self._close_gap(shard)
        del self.drawn[:count]
        self.speed += count

    def row(self, share_in_flight: float) -> list[int]:
        """Return this worker's row, and stop drawing from the shards that it gives up.

        It keeps enough for the steps that it takes before `adopt`, which are this share of a round.
        """
        busy = {shard for shard, _ in (*self.drawn, *self.ahead)} & self.next.keys()
        by_urgency = sorted(self.next, key=self._urgency)
        kept = busy.union(self._needed_in_flight(by_urgency, share_in_flight)) or set(by_urgency[:1])
        if len(kept) == len(self.next) and not self._may_keep_all():
            kept = set(sorted(by_urgency, key=lambda shard: shard not in busy)[: (len(kept) + 1) // 2])
            if len(busy) < len(self.next) or not self._has_exhausted_shards():
                kept |= busy  # the next owner would repeat what this worker has prefetched
        return self._row_keeping(kept)

    def row_for_goal(self, in_flight: int, fair_share: int) -> list[int]:
        """As `row`, for a ledger with a goal. This worker draws up to `in_flight` samples before `adopt`.

        It keeps more than its `fair_share` of the shards only if it would otherwise draw beyond the goal.
        """
        ledger = self.ledger
        busy = {shard for shard, _ in (*self.drawn, *self.ahead)}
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
        """Return how many samples this worker will have trained on when the shards that it keeps reach the goal."""
        ledger = self.ledger
        own = {shard for shard in self.next if ledger.owners[shard] == self.rank}
        if undrawn := sum(ledger.missing(shard, self.next[shard]) for shard in own):
            return len(self.drawn) + undrawn
        counts = (count for count, sample in enumerate(self.drawn, 1) if sample[0] in own and ledger.missing(*sample))
        return max(counts, default=0)

    def _row_keeping(self, kept: set[int]) -> list[int]:
        self.next = {shard: self.next[shard] for shard in sorted(kept)}
        self.current = None
        # Its supply has to cover the prefetched samples too, or it would run ahead into later epochs.
        demand = self.speed + len(self.drawn) // MARGIN
        self.speed = 0
        return self.ledger.row(self.cursors, kept, demand)

    def releasing_row(self) -> list[int]:
        """Return a row that keeps no shard. Their next owners may repeat what this worker trains on until `adopt`."""
        speed = self.speed
        self.speed = 0
        return self.ledger.row(self.cursors, (), speed)

    def adopt(self, ledger: Ledger) -> None:
        """Continue with the ledger after a round."""
        self.ledger, self.cursors = ledger, list(map(max, self.cursors, ledger.cursors))
        self.ahead = {(shard, cursor) for shard, cursor in self.ahead if cursor >= self.cursors[shard]}
        for shard in {shard for shard, _ in self.ahead}:
            self._close_gap(shard)
        shards = [shard for shard, owner in enumerate(ledger.owners) if owner == self.rank]
        if not shards and ledger.goal is not None:
            # No step waits for a round. It borrows the shards that their owners will read last, and its draws count.
            by_urgency = sorted(ledger.shards, key=lambda shard: ledger.urgency(shard, ledger.cursors[shard]))
            shards = by_urgency[len(by_urgency) // 2 :]
        self.next = {shard: self.cursors[shard] for shard in shards}
        self.current, self.skip = None, {*self.drawn, *self.ahead}
        for shard in self.next:
            while (shard, self.next[shard]) in self.skip:
                self.next[shard] += 1

    def discard_progress(self) -> None:
        """Draw the samples again that no round has counted. Prefetched ones are still trained on."""
        self.cursors = list(self.ledger.cursors)
        self.ahead = set()
        self.adopt(self.ledger)

    def _needed_in_flight(self, by_urgency: Sequence[int], share_in_flight: float) -> Sequence[int]:
        needed = []
        supply = 0
        for shard in by_urgency:
            if supply >= share_in_flight * self.speed:
                break
            needed.append(shard)
            supply += self.ledger.remaining(shard, self.next[shard])
        return needed

    def _may_keep_all(self) -> bool:
        """With a tiny dataset all workers would keep all shards, and those of absent ranks would stay unread."""
        return len(self.next) <= len(self.ledger.shards) // self.ledger.workers

    def _has_exhausted_shards(self) -> bool:
        """Whether it has drawn each of its shards to the end since the last round. Then all may stay busy forever."""
        ledger = self.ledger
        return all(
            cursor // ledger.length(shard) > ledger.cursors[shard] // ledger.length(shard)
            for shard, cursor in self.next.items()
        )

    def _close_gap(self, shard: int) -> None:
        while (sample := (shard, self.cursors[shard])) in self.ahead:
            self.ahead.remove(sample)
            self.cursors[shard] += 1

    def _urgency(self, shard: int) -> tuple[int, int, int]:
        ledger = self.ledger
        if ledger.owners[shard] == self.rank:
            return ledger.urgency(shard, self.next[shard])
        stage, order, _ = ledger.urgency(shard, self.next[shard])
        return stage, order, _borrowing_order(len(self.cursors), self.rank)[shard]


@cache
def _borrowing_order(shards: int, rank: int) -> Sequence[int]:
    """Return each shard's place in an order of this rank's own, since several ranks may borrow at once."""
    return [shuffled(shard, shards, rank, 0) for shard in range(shards)]
