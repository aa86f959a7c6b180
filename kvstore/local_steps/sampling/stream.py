"""The ledger and the reader of a stream, whose shards have unknown lengths and can only be read in order.

Every shard has the virtual length `LENGTH`. A reader that finds the real end moves the cursor to the next multiple of
it, so the rows, the rounds and the checkpoints are those of any other dataset. Only the decisions that depend on
lengths differ: they count shards instead of samples.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math
import random
from collections import Counter
from collections.abc import Callable, Mapping, Sequence

from kvstore.errors import ConfigError
from kvstore.local_steps.sampling.ledger import Ledger
from kvstore.local_steps.sampling.reader import Sample, SampleReader

LENGTH = 2**30
"""The virtual number of samples of every shard in each epoch."""
EMPTY = 2**47 - LENGTH
"""The cursor of a shard that has no samples: the last epoch that fits a row."""


class ShardCount(int):
    """The number of a stream's shards, which is passed as `size` in place of a number of samples."""


class StreamLedger(Ledger, frozen=True):
    """A `Ledger` for a stream, in which every shard has the virtual length `LENGTH`.

    `size` is the stream's number of shards. They are grouped if there are more of them than the ledger has.
    """

    @property
    def epoch(self) -> int:
        """The number of epochs that all shards have completed."""
        return min(self.cursors) // LENGTH

    def length(self, shard: int) -> int:
        """Return the virtual `LENGTH`, which is the same for all shards."""
        return LENGTH

    def progress(self, step: int) -> float:
        """Return the plan's samples at `step`, or 0 without a plan. A stream's cursors are not sample counts."""
        if self.plan is None:
            return 0
        return self.plan.samples_at(step)

    def epochs_at(self, step: int) -> float:
        """Return the complete epochs plus the fraction of shards that have completed the current one.

        The result does not depend on `step`.
        """
        epoch = self.epoch
        return epoch + sum(cursor // LENGTH > epoch for cursor in self.cursors) / len(self.cursors)

    def even_share(self, epoch: int) -> int:
        """Return the number of shards that have not completed `epoch`, divided among the reading ranks and rounded up.

        A rank counts as reading if it owns a shard whose cursor is in the middle of an epoch.
        """
        incomplete = sum(cursor // LENGTH <= epoch for cursor in self.cursors)
        reading = {owner for owner, cursor in zip(self.owners, self.cursors, strict=True) if cursor % LENGTH}
        return math.ceil(incomplete / max(len(reading), 1))

    def _deal(self, free: Sequence[int], speeds: Mapping[int, int]) -> list[int]:
        """Return the owner of each shard after assigning the `free` ones by count, since their lengths are unknown."""
        return _Dealer(self, free, speeds).deal()


class _Dealer:
    """Assigns a stream's free shards to the ranks.

    Any shard may end at once, so the present ranks get all that the absent ranks do not need. An absent rank needs some
    for its first round, and gets half of an even share. If that is less than one shard it gets none, since the shard
    could stay unread. Shards that are known to be empty are not assigned.
    """

    def __init__(self, ledger: StreamLedger, free: Sequence[int], speeds: Mapping[int, int]) -> None:
        """Count each rank's kept shards, order the `free` ones by urgency, and reserve some for their absent owners.

        No shard is assigned until `deal`, and `ledger` is not changed.
        """
        self._speeds = speeds
        self._owners = list(ledger.owners)
        self._absent = [rank for rank in range(ledger.workers) if rank not in speeds]
        self._epochs = [cursor // LENGTH for cursor in ledger.cursors]

        # The quota of an absent rank is half of an even share. A rank's supply is its number of shards in this epoch.
        with_samples = {shard for shard in ledger.shards if ledger.cursors[shard] < EMPTY}
        kept = with_samples.difference(free)
        self._quota = len(with_samples) // (2 * ledger.workers)
        self._has_shard = {ledger.owners[shard] for shard in kept}
        epoch = ledger.epoch
        self._supply = Counter(ledger.owners[shard] for shard in kept if self._epochs[shard] == epoch)

        self._free = sorted(with_samples - kept, key=lambda shard: ledger.urgency(shard, ledger.cursors[shard]))

        # An absent rank may be drawing already, so its most urgent shards are the last of their epoch to be taken.
        self._reserved: set[int] = set()
        for rank in self._absent:
            self._reserved.update([shard for shard in self._free if ledger.owners[shard] == rank][: self._quota])
        self._free.sort(key=lambda shard: (self._epochs[shard], shard in self._reserved))

    def deal(self) -> list[int]:
        """Assign the free shards, and return the owner of each shard.

        An absent rank keeps its reserved shards, and the other shards for absent ranks are spread evenly. Each
        remaining shard goes to the present rank in most need.
        """
        for_absent = self._for_absent()
        held_by_absent = Counter(self._owners[shard] for shard in for_absent & self._reserved)

        for shard in self._free:
            if shard not in for_absent:
                rank = self._owners[shard] = min(self._speeds, key=self._need)
                self._supply[rank] += 1
                self._has_shard.add(rank)
            elif shard not in self._reserved:
                rank = self._owners[shard] = min(self._absent, key=held_by_absent.__getitem__)
                held_by_absent[rank] += 1
        return self._owners

    def _for_absent(self) -> set[int]:
        """Return the free shards that are set aside for absent ranks.

        They are the last shards of the earliest epoch, or later ones if the present ranks would lack an even share.
        """
        count = self._quota * len(self._absent)
        in_earliest_epoch = sum(self._epochs[shard] == self._epochs[self._free[0]] for shard in self._free)
        for_present = 2 * self._quota * len(self._speeds)

        # Take `count` shards from the end of that range, but leave one for each present rank that has none.
        end = min(max(in_earliest_epoch, for_present + count), len(self._free))
        start = max(end - count, len(self._speeds.keys() - self._has_shard))
        return set(self._free[start:end])

    def _need(self, rank: int) -> tuple[int, bool, float, int]:
        """Return the sort key by which a present rank gets the next shard. The smallest key wins.

        Ranks with fewer than two shards come first, and then those with the fewest shards for their speed. Even the
        slowest rank needs a shard to read and one to continue with, or it would repeat the first.
        """
        supply = self._supply[rank]
        return min(supply, 2), rank in self._has_shard, supply / self._speeds[rank], rank


class StreamReader(SampleReader):
    """A `SampleReader` for a stream, which finds the ends of its shards while it draws with `read_until`.

    Attributes:
        ends: The cursors at which it has found a shard to end, until the ledger has passed them.
        ended: The number of shards that have ended since its last row.
        mixed: The shards that it alternates between. It keeps them and completes them first, because opening another
            shard in the middle is slow. They are chosen again whenever `current` is None. Saved state may lack them.
        padding: The next sample to draw while it has only empty shards. Its cursor is negative, so no round counts it.
    """

    ledger: StreamLedger
    ends: set[Sample] = set()  # noqa: RUF012  # msgspec copies it
    ended: int = 0
    mixed: list[int] = []  # noqa: RUF012
    padding: Sample | None = None

    def read_until(self, count: int, exists: Callable[[Sample], bool], width: int = 1) -> None:
        """Draw samples until `drawn` has `count` of them, alternating between up to `width` shards.

        `exists` is called in reading order, and returns False at the end of a shard. A worker without shards draws
        padding. Raises `ConfigError` if all shards of the stream are empty.
        """
        while len(self.drawn) < count:
            if not self.next:
                self.drawn.append(self._pad(exists))
                continue

            # `current` is reset when a shard ends or the shards change, and the mix is then chosen again.
            if self.current is None or not self.mixed:
                self.mixed = self._shards_to_mix(width)
            shard = self.current = self._pick()
            sample = shard, self.next[shard]
            if sample in self.skip:
                self.next[shard] += 1
            elif sample not in self.ends and exists(sample):
                self.drawn.append(sample)
                self.next[shard] += 1
            else:
                self._end(shard)

    def row(self, share_in_flight: float) -> list[int]:
        """Return the row as `SampleReader.row` does, and reset the count of ended shards."""
        row = super().row(share_in_flight)
        self.ended = 0
        return row

    def adopt(self, ledger: Ledger) -> None:
        """Adopt `ledger` as `SampleReader` does, forget the ends it has passed, and stop drawing from empty shards."""
        super().adopt(ledger)
        self.ends = {(shard, cursor) for shard, cursor in self.ends if cursor >= ledger.cursors[shard]}
        self.next = {shard: cursor for shard, cursor in self.next.items() if cursor < EMPTY}

    def _shards_to_mix(self, width: int) -> list[int]:
        """Return up to `width` of this worker's most urgent shards, all of one epoch, to alternate between.

        No other rank can take these shards, so their number is limited to an even share.
        """
        by_urgency = sorted(self.next, key=self._urgency)
        epoch = self.next[by_urgency[0]] // LENGTH
        width = min(width, self.ledger.even_share(epoch))

        # A worker that is an epoch ahead has to offer shards in exchange for the unread ones of absent ranks.
        if epoch > self.ledger.epoch:
            width = min(width, math.ceil(len(by_urgency) / 2))
        return [shard for shard in by_urgency[:width] if self.next[shard] // LENGTH == epoch]

    def _pick(self) -> int:
        """Return one of the `mixed` shards, chosen pseudo-randomly with their cursors as the seed.

        The shards do not take turns: each process of a replica takes every n-th sample, and could get all of them from
        one shard.
        """
        if len(self.mixed) == 1:
            return self.mixed[0]
        position = sum(self.next[shard] for shard in self.mixed)
        return random.Random(position).choice(self.mixed)

    def _end(self, shard: int) -> None:
        """Record that `shard` ends at its next draw, and move it to its next epoch, or drop it if it is empty.

        The shard leaves `mixed`, so that the next draw chooses a new mix, and it is counted in `ended`.
        """
        self.ends.add((shard, self.next[shard]))
        self._close_gap(shard)
        self.next[shard] = _after_end(self.next[shard])
        if self.next[shard] == EMPTY:
            del self.next[shard]
        self.mixed.remove(shard)
        self.current = None
        self.ended += 1

    def _pad(self, exists: Callable[[Sample], bool]) -> Sample:
        """Return the next padding sample, read from any shard that is not empty. No round counts it.

        This serves a worker that has no shards left, since no step may wait for the round that brings new ones. Raises
        `ConfigError` if all shards are empty.
        """
        shards = len(self.cursors)

        # Continue the last padding shard, and otherwise try each shard in turn from its beginning.
        shard, cursor = self.padding or (self.rank, -LENGTH)
        for _ in range(shards + 1):
            if self.cursors[shard] < EMPTY and exists((shard, cursor)):
                self.padding = shard, cursor + 1
                return shard, cursor
            shard = (shard + 1) % shards
            cursor = -LENGTH
        raise ConfigError("share_data: all shards of the stream are empty: check its files and filters")

    def _needed_in_flight(self, by_urgency: Sequence[int], share_in_flight: float) -> Sequence[int]:
        """Return the shards to keep during a round: the mixed ones and, with a delay, some of the most urgent."""
        mixed = [shard for shard in self.mixed if shard in self.next]
        if not share_in_flight:
            return mixed

        # The next shards may be short or empty, so keep at least half of those that are unread in this epoch.
        epoch = self.ledger.epoch
        unread = sum(cursor // LENGTH == epoch for cursor in self.next.values())
        needed = max(1 + math.ceil(share_in_flight * (self.ended + 1)), unread // 2)

        # This worker's shards may be the long ones, so other ranks must be able to take one.
        return [*mixed, *by_urgency[: min(needed, len(by_urgency) - 1)]]

    def _may_keep_all(self) -> bool:
        """Return whether this worker may keep all its shards.

        It may if it mixes several shards and has one in the ledger's epoch, or if it has at most an even share of the
        non-empty shards.
        """
        epoch = self.ledger.epoch
        if len(self.mixed) > 1 and any(self.cursors[shard] // LENGTH == epoch for shard in self.next):
            return True  # The shards of absent ranks are no more urgent than its own.
        return len(self.next) <= sum(cursor < EMPTY for cursor in self.cursors) // self.ledger.workers

    def _close_gap(self, shard: int) -> None:
        """Advance the cursor of `shard` over the samples in `ahead`, and over its known ends into the next epoch."""
        super()._close_gap(shard)
        while (shard, self.cursors[shard]) in self.ends:
            self.cursors[shard] = _after_end(self.cursors[shard])
            super()._close_gap(shard)

    def _urgency(self, shard: int) -> tuple[int, int, int]:
        """Return the sort key of `shard`, in which the mixed shards come first within their stage."""
        stage, order, _ = super()._urgency(shard)
        if shard in self.mixed:
            # No offset reaches `LENGTH`, so this puts the shard before all others of its stage.
            order -= LENGTH
        return stage, order, shard


def _after_end(cursor: int) -> int:
    """Return the cursor after a shard has ended at `cursor`: the next epoch's start, or `EMPTY` without samples."""
    epoch, samples = divmod(cursor, LENGTH)
    if samples == 0:
        return EMPTY
    return (epoch + 1) * LENGTH
