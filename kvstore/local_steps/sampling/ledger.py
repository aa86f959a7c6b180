"""Which samples have counted, and who draws which ones next. Pure.

Each epoch's permutation is dealt into a fixed number of shards, whatever the number of workers. A shard continues from
one epoch into the next, so its owner never runs out of samples and never waits. Its cursor passes a sample only when a
round has counted it. What a lost, late or faulty worker drew is therefore drawn again.

With each round a worker sends its view of the ledger as one row of a table, and marks the shards that it keeps because
it has prefetched from them. All workers derive the next ledger from that table alone, and so can one that joins.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Container, Mapping, Sequence

import msgspec
import numpy as np

from kvstore.local_steps.sampling.progress import Plan
from kvstore.values.dtypes import NDArray

SHARDS = 256
MAX_WORKERS = SHARDS // 2
"""Shards can change hands only if there are more of them than workers."""
MARGIN = 2
"""A rank is supplied for this many rounds at its last speed, before others get more."""
_HEADER = 2
"""A row is the version and the speed, then one cell for each shard. All are above 0 if the whole row has arrived."""


class BatchCount(int):
    """The number of batches in an epoch over `samples` samples. It is the ledger's size if batches are shared whole."""

    samples: int

    def __new__(cls, batches: int, samples: int) -> BatchCount:
        count = super().__new__(cls, batches)
        count.samples = samples
        return count


class Ledger(msgspec.Struct, frozen=True, omit_defaults=True):
    """The state of a dataset of `size` samples after `version` rounds, in a job with ranks 0 to `workers` - 1.

    `cursors`: by shard, how many of its samples have counted, in all epochs. `owners`: the rank that may draw from it.
    Every rank owns a shard, also an absent one, so that a worker can begin before its first round.
    `plan`: None unless the script has said when the job ends.
    """

    size: int
    seed: int
    workers: int
    version: int
    cursors: list[int]
    owners: list[int]
    plan: Plan | None = None

    @classmethod
    def new(cls, size: int, seed: int, workers: int) -> Ledger:
        return cls(size, seed, workers, 0, [0] * min(size, SHARDS), []).dealt_evenly(workers)

    def dealt_evenly(self, workers: int) -> Ledger:
        """Return the ledger for a new job, in which no speeds are known."""
        places = {shard: place for place, shard in enumerate(sorted(self.shards, key=self._urgency))}
        return msgspec.structs.replace(self, workers=workers, owners=[places[shard] % workers for shard in self.shards])

    def dealt_by(self, speeds: Mapping[int, int]) -> Ledger:
        """Return the ledger for a new job of these ranks, given their samples per round."""
        return msgspec.structs.replace(self, owners=self._deal(self.shards, speeds))

    def _deal(self, free: Sequence[int], speeds: Mapping[int, int]) -> list[int]:
        """Return the owners, after assigning the free shards. `speeds` has the ranks that are present."""
        return _Dealer(self, free, speeds).deal()

    @property
    def shards(self) -> range:
        return range(len(self.cursors))

    @property
    def epoch(self) -> int:
        """The number of epochs of which every sample has counted."""
        return min(cursor // self.length(shard) for shard, cursor in enumerate(self.cursors))

    def progress(self, step: int) -> float:
        """Return the number of samples that the job has trained on, for a new plan from this step."""
        return sum(self.cursors)

    def epochs_at(self, step: int) -> float:
        """Return the number of epochs that the job has trained at this step, such as 1.25. It needs the plan."""
        assert self.plan is not None
        return self.plan.samples_at(step) / self.size

    def ends_epoch(self, step: int) -> bool:
        return int(self.epochs_at(step)) > int(self.epochs_at(step - 1))

    def length(self, shard: int) -> int:
        """Return how many samples a shard has in each epoch."""
        return (self.size - 1 - shard) // len(self.cursors) + 1

    def start(self, shard: int) -> int:
        """Return how many samples the earlier shards have in each epoch."""
        shortest, longer_shards = divmod(self.size, len(self.cursors))
        return shard * shortest + min(shard, longer_shards)

    def resized(self, size: int) -> Ledger:
        """Return a ledger of another size that has been read, in order, for as many epochs as this one."""
        new = self.new(size, self.seed, self.workers)
        epochs, rest = divmod(sum(self.cursors) * size // self.size, size)
        cursors = []
        for shard in new.shards:
            in_last_epoch = min(max(rest - new.start(shard), 0), new.length(shard))
            cursors.append(epochs * new.length(shard) + in_last_epoch)
        return msgspec.structs.replace(new, cursors=cursors).dealt_evenly(self.workers)

    def remaining(self, shard: int, cursor: int) -> int:
        """Return how many samples a shard has from `cursor` to the end of that epoch."""
        length = self.length(shard)
        return length - cursor % length

    def urgency(self, shard: int, cursor: int) -> tuple[int, int, int]:
        """Return the key by which shards are read: the earliest epoch first, and there those that are begun."""
        epoch, offset = divmod(cursor, self.length(shard))
        return epoch, -offset, shard

    def _urgency(self, shard: int) -> tuple[int, int, int]:
        return self.urgency(shard, self.cursors[shard])

    @property
    def table_shape(self) -> tuple[int, int]:
        return self.workers, _HEADER + len(self.cursors)

    def row(self, cursors: Sequence[int], kept: Container[int], speed: int) -> list[int]:
        """Return a worker's row. `cursors` include its latest steps, and `speed` is the samples it needs per round."""
        cells = (cursors[shard] << 16 | self.owners[shard] << 2 | (shard in kept) << 1 | 1 for shard in self.shards)
        return [self.version + 1, speed + 1, *cells]

    def after(self, table: NDArray) -> Ledger:
        """Return the ledger after the round of this table; this one, if the table is empty or older."""
        ranks = np.flatnonzero(table.all(axis=1))
        if not ranks.size or table[ranks, 0].max() <= self.version:
            return self
        newest = table[ranks[table[ranks, 0].argmax()]]
        cursors, owners = (table[ranks, _HEADER:] >> 16).max(axis=0), newest[_HEADER:] >> 2 & 0x3FFF
        speeds = {rank: max(int(table[rank, 1]) - 1, 1) for rank in ranks.tolist()}
        merged = type(self)(self.size, self.seed, self.workers, int(newest[0]), cursors.tolist(), owners.tolist())
        kept = (table[:, _HEADER:] & 2).tolist()
        free = [shard for shard, owner in enumerate(merged.owners) if owner not in speeds or not kept[owner][shard]]
        return msgspec.structs.replace(merged, owners=merged._deal(free, speeds))


class _Dealer:
    """Assigns the free shards. `speeds` has the ranks that took part in the round."""

    def __init__(self, ledger: Ledger, free: Sequence[int], speeds: Mapping[int, int]) -> None:
        self._ledger, self._present = ledger, list(speeds)
        self._absent = [rank for rank in range(ledger.workers) if rank not in speeds]
        self._speeds = dict.fromkeys(self._absent, max(speeds.values())) | dict(speeds)
        self._owners = list(ledger.owners)
        self._supply = [0] * ledger.workers
        self._without_shard, epoch = set(range(ledger.workers)), ledger.epoch
        for shard in set(ledger.shards).difference(free):
            self._without_shard.discard(ledger.owners[shard])
            if ledger.urgency(shard, ledger.cursors[shard])[0] == epoch:  # a later one must not keep it from this epoch
                self._give(shard, ledger.owners[shard])

        def order(shard: int) -> tuple[int, ...]:
            # An absent rank may be drawing already, so its shards are the last of their epoch to be taken.
            epoch, *rest = ledger.urgency(shard, ledger.cursors[shard])
            return epoch, ledger.owners[shard] not in speeds, *rest

        self._free = deque(sorted(free, key=order))

    def deal(self) -> list[int]:
        """Return the owners. Present ranks get the most urgent shards, so none stays unread with an absent rank."""
        self._fill(self._present, MARGIN)
        for shard in list(self._free):
            owner = self._owners[shard]
            if owner in self._absent and self._rounds(owner) < MARGIN and self._may_take(owner):
                self._free.remove(shard)
                self._give(shard, owner)
        self._fill([*self._absent, *self._present], MARGIN)
        self._fill(self._present, float("inf"))
        return self._owners

    def _fill(self, ranks: Sequence[int], rounds: float) -> None:
        """Give each shard to the rank that would complete it first, until all have enough for so many rounds."""
        length = self._ledger.length(0)
        heap = sorted((self._rounds(rank, length), rank) for rank in ranks)
        while self._free and heap:
            _, rank = heapq.heappop(heap)
            if self._rounds(rank) < rounds and self._may_take(rank):
                self._give(self._free.popleft(), rank)
                heapq.heappush(heap, (self._rounds(rank, length), rank))

    def _may_take(self, rank: int) -> bool:
        """Whether a shard is left afterwards for each rank that has none."""
        return rank in self._without_shard or len(self._free) > len(self._without_shard)

    def _rounds(self, rank: int, more: int = 0) -> float:
        """Return how long a rank's supply lasts, with so many more samples."""
        return (self._supply[rank] + more) / self._speeds[rank]

    def _give(self, shard: int, rank: int) -> None:
        self._owners[shard] = rank
        self._without_shard.discard(rank)
        self._supply[rank] += self._ledger.remaining(shard, self._ledger.cursors[shard])
