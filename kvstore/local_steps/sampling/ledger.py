"""`Ledger`: records which samples the rounds have counted, and which worker draws from which shard next.

Each epoch's permutation is dealt into a fixed number of shards, whatever the number of workers. A shard continues from
one epoch into the next, so its owner never runs out of samples and never waits. Its cursor passes a sample only when a
round has counted it. The samples that a lost, late or faulty worker drew are therefore drawn again.

With each round a worker sends its view of the ledger as one row of a table, and marks the shards that it keeps because
it has prefetched from them. All workers, including joiners, derive the next ledger from that table alone.

In a job's last epoch, shards *taper*: half of each is read, then half of the rest, and so on. So the last samples lie
in many shards, and the workers can complete them in the same step.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Callable, Container, Mapping, Sequence
from functools import cached_property, lru_cache, partial
from statistics import median_high
from typing import NamedTuple

import msgspec
import numpy as np

from kvstore.local_steps.sampling.progress import ProgressPlan
from kvstore.values.dtypes import NDArray

SHARDS = 256
"""The number of shards of a dataset, unless it has fewer samples."""
MAX_WORKERS = SHARDS // 2
"""The maximum number of workers. Shards can change owners only if there are more shards than workers."""
SUPPLY_ROUNDS = 2
"""The number of rounds for which each rank gets samples, at its last speed, before other ranks get more."""
_VERSION, _SPEED, _FIRST_SHARD = range(3)
"""The columns of a row. No cell is 0, or a row of which a chunk is missing would pass for a whole one."""
_IS_SENT, _IS_KEPT, _OWNER, _CURSOR = 0, 1, 2, 16
"""The lowest bit of each field in a shard's cell. A column for each would make the table four times as large."""
_STAGES = 64
"""The number of stages in an epoch, which exceeds the number of times that a shard can be halved."""


class BatchCount(int):
    """The number of batches in an epoch, used as the ledger's size when whole batches are shared.

    Attributes:
        samples: The number of samples in those batches.
        parts: A step may use any multiple of 1 / `parts` batches.
    """

    samples: int
    parts: int

    def __new__(cls, batches: int, samples: int, parts: int = 1) -> BatchCount:
        """Return the integer `batches`, with `samples` and `parts` as its attributes."""
        count = super().__new__(cls, batches)
        count.samples = samples
        count.parts = parts
        return count


class Goal(msgspec.Struct, frozen=True):
    """The target of a job that ends by epochs.

    Attributes:
        epochs: The number of whole epochs in which every sample has to be counted.
        tapering: How many shards, counted from the last, taper in the last of those epochs.
    """

    epochs: int
    tapering: int


def _memoized[T](method: Callable[[Ledger, int, int], T]) -> cached_property[Callable[[int, int], T]]:
    """Decorate a `Ledger` method of a shard and a cursor with a cache that all ledgers of a job share.

    Each round queries all shards, and few of them have moved. The method may depend only on the ledger's size, goal and
    number of shards.
    """

    @lru_cache(4)
    def of_job(kind: type[Ledger], size: int, shards: int, goal: Goal | None) -> Callable[[int, int], T]:
        """Return `method` with an LRU cache, bound to a blank ledger of this type, size, shard count and goal."""
        return lru_cache(4 * SHARDS)(partial(method, kind(size, 0, 0, 0, [0] * shards, [], goal=goal)))

    # Each ledger looks up its job's cached function once, and keeps it as an attribute.
    return cached_property(lambda ledger: of_job(ledger.__class__, ledger.size, len(ledger.cursors), ledger.goal))


class Ledger(msgspec.Struct, frozen=True, omit_defaults=True, dict=True):
    """An immutable record of how far each shard of a shared dataset has been read, and which rank owns it.

    Attributes:
        size: The number of samples in the dataset.
        seed: The seed of the epochs' permutations.
        workers: The number of ranks in the job, including absent ones.
        version: The number of rounds that the ledger reflects.
        cursors: For each shard, how many of its samples the rounds have counted, in all epochs.
        owners: For each shard, the rank that may draw from it. An absent rank owns shards too, so that a worker can
            begin before its first round. With a `goal`, it does so only if the others can spare them.
        plan: The job's progress by step, or None unless the script has said when the job ends.
        goal: The target if the job ends by epochs, and otherwise None.
        keeps_order: Whether the job continues a run of one machine, and so shuffles as that run's framework does.
    """

    size: int
    seed: int
    workers: int
    version: int
    cursors: list[int]
    owners: list[int]
    plan: ProgressPlan | None = None
    goal: Goal | None = None
    keeps_order: bool = False

    @classmethod
    def new(cls, size: int, seed: int, workers: int) -> Ledger:
        """Return the ledger of an unread dataset, with up to `SHARDS` shards dealt evenly among the workers."""
        return cls(size, seed, workers, 0, [0] * min(size, SHARDS), []).dealt_evenly(workers)

    def dealt_evenly(self, workers: int) -> Ledger:
        """Return a copy for `workers` ranks, with the shards dealt round-robin in order of urgency.

        A new job uses this, since it knows no speeds.
        """
        by_urgency = sorted(self.shards, key=self._urgency)
        places = {shard: place for place, shard in enumerate(by_urgency)}
        return msgspec.structs.replace(self, workers=workers, owners=[places[shard] % workers for shard in self.shards])

    def dealt_by(self, speeds: Mapping[int, int], free: Sequence[int] | None = None) -> Ledger:
        """Return a copy in which the `free` shards, or all if that is None, are dealt according to `speeds`.

        `speeds` has the samples per round of each rank that is present.
        """
        return msgspec.structs.replace(self, owners=self._deal(self.shards if free is None else free, speeds))

    def _deal(self, free: Sequence[int], speeds: Mapping[int, int]) -> list[int]:
        """Return the owner of each shard after a `_Dealer` has assigned the `free` ones. The ledger is not changed.

        `speeds` has the samples per round of each rank that is present.
        """
        return _Dealer(self, free, speeds).deal()

    @property
    def shards(self) -> range:
        """The range of the shards' indices."""
        return range(len(self.cursors))

    @property
    def epoch(self) -> int:
        """The number of complete epochs, in which every sample has been counted."""
        return min(cursor // self.length(shard) for shard, cursor in enumerate(self.cursors))

    def progress(self, step: int) -> float:
        """Return the sum of the cursors: the samples counted in all epochs, from which a new plan starts.

        Only the override for streams uses `step`.
        """
        return sum(self.cursors)

    def epochs_at(self, step: int) -> float:
        """Return the epochs trained at `step`, such as 1.25: the plan's `samples_at(step)` divided by `size`.

        The ledger must have a plan.
        """
        assert self.plan is not None
        return self.plan.samples_at(step) / self.size

    def ends_epoch(self, step: int) -> bool:
        """Return whether the step that reaches the count `step` completes an epoch, according to the plan."""
        return int(self.epochs_at(step)) > int(self.epochs_at(step - 1))

    def length(self, shard: int) -> int:
        """Return how many samples a shard has in each epoch. After an uneven split, the first shards have one more."""
        # Samples are dealt round-robin, so the first shards may have one more than the others.
        return (self.size - 1 - shard) // len(self.cursors) + 1

    def start(self, shard: int) -> int:
        """Return how many samples the earlier shards have in each epoch."""
        shortest, longer_shards = divmod(self.size, len(self.cursors))
        return shard * shortest + min(shard, longer_shards)

    def resized(self, size: int) -> Ledger:
        """Return a new ledger of `size` samples that has been read, in order, for as many epochs as this one.

        A partial epoch carries over in proportion. Only the seed and the number of workers are kept: the result has
        version 0, evenly dealt shards, and no plan or goal.
        """
        unread = self.new(size, self.seed, self.workers)
        return unread.read_up_to(sum(self.cursors) * size // self.size, is_shuffled=False)

    def read_up_to(self, count: int, is_shuffled: bool) -> Ledger:
        """Return a copy with the cursors after one process has read `count` samples, and the shards dealt evenly.

        With `is_shuffled` the shards interleave, as in `SampleReader.index`. Otherwise they follow each other, as in
        `SampleReader.position`.
        """
        epochs, rest = divmod(count, self.size)
        cursors = []
        for shard in self.shards:
            if is_shuffled:
                in_last_epoch = len(range(shard, rest, len(self.cursors)))
            else:
                in_last_epoch = min(max(rest - self.start(shard), 0), self.length(shard))
            cursors.append(epochs * self.length(shard) + in_last_epoch)

        return msgspec.structs.replace(self, cursors=cursors).dealt_evenly(self.workers)

    @_memoized
    def missing(self, shard: int, cursor: int) -> int:
        """Return how many samples a shard has from `cursor` up to the goal, or 0 if there is no goal."""
        if self.goal is None:
            return 0
        return max(self.goal.epochs * self.length(shard) - cursor, 0)

    @_memoized
    def remaining(self, shard: int, cursor: int) -> int:
        """Return how many samples a shard has from `cursor` to the end of that stage, as `urgency` defines it."""
        length = self.length(shard)
        epoch, offset = divmod(cursor, length)
        rest = length - offset

        # While a shard tapers, its stage ends as soon as the rest falls below the largest power of two in it.
        if self._tapers(shard, epoch):
            power_of_two = 1 << (rest.bit_length() - 1)
            return rest - power_of_two + 1
        return rest

    @_memoized
    def urgency(self, shard: int, cursor: int) -> tuple[int, int, int]:
        """Return the sort key of a shard at `cursor`: earlier stages first, and within a stage those read furthest.

        A *stage* is an epoch. While a shard tapers, a stage ends whenever its rest falls below a power of two.
        """
        length = self.length(shard)
        epoch, offset = divmod(cursor, length)

        # Each halving of the rest begins a later stage, and all of them precede the next epoch's.
        if self._tapers(shard, epoch):
            return (epoch + 1) * _STAGES - (length - offset).bit_length(), -offset, shard
        return epoch * _STAGES, -offset, shard

    def _tapers(self, shard: int, epoch: int) -> bool:
        """Return whether `epoch` is the goal's last, and `shard` is one of the shards that taper in it."""
        goal = self.goal
        return goal is not None and epoch == goal.epochs - 1 and shard >= len(self.cursors) - goal.tapering

    def _urgency(self, shard: int) -> tuple[int, int, int]:
        """Return the `urgency` of a shard at its current cursor."""
        return self.urgency(shard, self.cursors[shard])

    @property
    def table_shape(self) -> tuple[int, int]:
        """The shape of the ledger's table: a row for each rank, with version, speed and a column for each shard."""
        return self.workers, _FIRST_SHARD + len(self.cursors)

    def row(self, cursors: Sequence[int], kept: Container[int], speed: int) -> list[int]:
        """Return a worker's row of the table: the next version, its speed, and a packed cell for each shard.

        Args:
            cursors: The worker's cursors, which include its latest steps.
            kept: The shards that the worker keeps.
            speed: The samples that it needs per round.
        """
        # From its lowest bit up, a cell has a 1 that shows it was sent, the kept flag, the owner and the cursor.
        cells = (
            cursors[shard] << _CURSOR | self.owners[shard] << _OWNER | (shard in kept) << _IS_KEPT | 1 << _IS_SENT
            for shard in self.shards
        )
        return [self.version + 1, max(speed, 1), *cells]

    def after(self, table: NDArray) -> Ledger:
        """Return the ledger after the round of `table`, with its free shards dealt.

        The result is this ledger if the table is empty or not newer.
        """
        merged = self.merged(table)
        return self if merged is None else merged.ledger.dealt_by(merged.speeds, merged.free)

    def merged(self, table: NDArray) -> MergedRound | None:
        """Merge the complete rows of a round's `table` into a new ledger without a plan, and find its free shards.

        Each cursor is the maximum over the rows, and the owners are those of the newest row. A shard is free if its
        owner is absent or has not kept it. The result is None if the table is empty or not newer than this ledger.
        """
        # No cell that was sent is 0, so a row without a zero has arrived completely.
        ranks = np.flatnonzero(table.all(axis=1))
        if not ranks.size or table[ranks, _VERSION].max() <= self.version:
            return None

        # Unpack the cells: the cursor is in the bits from `_CURSOR` up, and the owner in those between `_OWNER` and
        # `_CURSOR`.
        newest_rank = ranks[table[ranks, _VERSION].argmax()]
        newest_row = table[newest_rank]
        cursors = (table[ranks, _FIRST_SHARD:] >> _CURSOR).max(axis=0)
        owners = newest_row[_FIRST_SHARD:] % (1 << _CURSOR) >> _OWNER
        speeds = {rank: int(table[rank, _SPEED]) for rank in ranks.tolist()}
        merged = msgspec.structs.replace(
            self, version=int(newest_row[_VERSION]), cursors=cursors.tolist(), owners=owners.tolist(), plan=None
        )

        # Only the owner's own kept flag counts.
        kept = (table[:, _FIRST_SHARD:] >> _IS_KEPT & 1).tolist()
        free = [shard for shard, owner in enumerate(merged.owners) if owner not in speeds or not kept[owner][shard]]
        return MergedRound(merged, free, speeds)


class MergedRound(NamedTuple):
    """The result of a round, before its free shards are dealt.

    Attributes:
        ledger: The ledger with the new cursors and the old owners.
        free: The shards that no rank has kept.
        speeds: The samples per round of each rank that the round has counted.
    """

    ledger: Ledger
    free: Sequence[int]
    speeds: dict[int, int]


class _Dealer:
    """Assigns a ledger's free shards to the ranks, most urgent first and in proportion to their speeds.

    `speeds` has the ranks that took part in the round. Absent ranks count as fast as the fastest of them.
    """

    def __init__(self, ledger: Ledger, free: Sequence[int], speeds: Mapping[int, int]) -> None:
        """Count the kept shards towards their owners' supplies, and queue the `free` shards by urgency.

        No free shard is assigned until `deal`, and `ledger` is not changed.
        """
        self._present = list(speeds)
        self._absent = [rank for rank in range(ledger.workers) if rank not in speeds]
        self._typical_supply = ledger.length(0)
        self._remaining = list(map(ledger.remaining, ledger.shards, ledger.cursors, strict=True))

        # With a goal, supply only as many absent ranks as the present ones can spare samples for.
        if ledger.goal is not None and free:
            supplies = [self._remaining[shard] for shard in free]
            self._typical_supply = median_high(supplies)

            # Present ranks that run short begin later epochs, even beyond the goal. Joiners take the lowest slots.
            spare = max(sum(supplies) // 2 - sum(speeds.values()), 0)
            del self._absent[spare // (SUPPLY_ROUNDS * max(speeds.values())) :]

        self._speeds = dict.fromkeys(self._absent, max(speeds.values())) | dict(speeds)
        self._owners = list(ledger.owners)
        self._supply = [0] * ledger.workers  # By rank, the samples that its shards have left in their stages.
        self._without_shard = set(self._speeds)

        # Count the kept shards towards their owners' supply.
        urgency = list(map(ledger.urgency, ledger.shards, ledger.cursors, strict=True))
        earliest_stage, *_ = min(urgency)
        for shard in set(ledger.shards).difference(free):
            self._without_shard.discard(ledger.owners[shard])

            # A kept shard of a later stage must not prevent its owner from getting shards of this stage.
            if urgency[shard][0] == earliest_stage:
                self._give(shard, ledger.owners[shard])

        def order(shard: int) -> tuple[int, ...]:
            """Return a free shard's sort key: its urgency, with the shards of absent owners last in each stage."""
            # An absent rank may be drawing already, so its shards are the last of their stage to be taken.
            stage, place, _ = urgency[shard]
            return stage, ledger.owners[shard] not in speeds, place, shard

        self._free = deque(sorted(free, key=order))

    def deal(self) -> list[int]:
        """Assign all free shards, and return the owner of each shard.

        Present ranks get the most urgent shards, so that none of those stays unread with an absent rank. Absent ranks
        then get up to `SUPPLY_ROUNDS` rounds of samples, and the present ranks get the rest.
        """
        self._fill(self._present, SUPPLY_ROUNDS)

        # Absent ranks keep their previous shards where possible.
        for shard in list(self._free):
            owner = self._owners[shard]
            if owner in self._absent and self._rounds(owner) < SUPPLY_ROUNDS and self._may_take(owner):
                self._free.remove(shard)
                self._give(shard, owner)

        self._fill([*self._absent, *self._present], SUPPLY_ROUNDS)
        self._fill(self._present, float("inf"))
        return self._owners

    def _fill(self, ranks: Sequence[int], rounds: float) -> None:
        """Give free shards to `ranks`, each to the rank that would complete it first, until all have enough.

        A rank has enough once its supply lasts for `rounds` rounds.
        """
        shard_samples = self._typical_supply
        supply = self._supply
        speeds = self._speeds

        # Order the ranks by the rounds that they would need with one more typical shard.
        heap = sorted(((supply[rank] + shard_samples) / speeds[rank], rank) for rank in ranks)

        while self._free and heap:
            _, rank = heap[0]
            if self._rounds(rank) < rounds and self._may_take(rank):
                self._give(self._free.popleft(), rank)
                heapq.heapreplace(heap, ((supply[rank] + shard_samples) / speeds[rank], rank))
            else:
                heapq.heappop(heap)

    def _may_take(self, rank: int) -> bool:
        """Return whether `rank` may take a free shard: it has none, or one is left for each rank that has none."""
        return rank in self._without_shard or len(self._free) > len(self._without_shard)

    def _rounds(self, rank: int) -> float:
        """Return the number of rounds for which a rank's supply of samples lasts at its speed."""
        return self._supply[rank] / self._speeds[rank]

    def _give(self, shard: int, rank: int) -> None:
        """Make `rank` the owner of `shard`, and add the rest of the shard's stage to the rank's supply."""
        self._owners[shard] = rank
        self._without_shard.discard(rank)
        self._supply[rank] += self._remaining[shard]
