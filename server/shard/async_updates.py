"""Applies the pushes of an asynchronous key: each push immediately, and each worker's pushes in order.

A refused push affects no other push. `StalenessTracker` decides how much a stale push counts.

The *age* of a push is the number of updates made since its worker's last pull. A push older than the key's bound T is
dropped, or scaled by T / age, as `on_stale` says. Under `block` (stale synchronous parallel: Ho et al. 2013), all
pushes count fully, but a worker's pull waits while it is more than T pushes ahead of the slowest worker
(`AsyncUpdates.lagging_ranks`).

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence

import numpy as np

from kvstore.errors import ArrayError, ConfigError, KVStoreError, ProtocolError
from kvstore.network.messages import PushEntry
from kvstore.runtime.trace import Timer
from kvstore.server.shard.aggregate import Aggregate, Array, NewArray
from kvstore.server.shard.installed_optimizer import ActiveOptimizers
from kvstore.server.shard.quorum import Quorum
from kvstore.server.shard.stored import INTEGER_KINDS, StoredChunk, StoredKey
from kvstore.server.shard.updates import KeyUpdater
from kvstore.shared_types import OnStale

MAX_HISTOGRAM_AGE = 1024
"""The last bin of the histogram, in updates. Older pushes are counted in it too."""


class StalenessTracker:
    """Weighs a server's asynchronous pushes by their age, and keeps a histogram of the ages.

    `dropped` and `scaled` count the pushes that exceeded their key's bound.
    """

    def __init__(self) -> None:
        self._counts: Counter[int] = Counter()
        self.dropped = 0
        self.scaled = 0

    def factor(self, stored: StoredKey, chunks: Sequence[StoredChunk], rank: int) -> float:
        """Return the factor by which to multiply a push of `rank`, or 0 to drop it, and record the push's age.

        The age is the number of updates since the worker's last pull. The factor is 1 within the key's bound, without a
        bound, or if `on_stale` is "block". Otherwise it is 0 for "drop", or else bound / age, and `dropped` or `scaled`
        rises. `chunks` are the chunks that are updated together, and the greatest age among them counts.
        """
        # `seen` has the chunk's update count at each worker's last pull.
        age = max(chunk.step - chunk.seen.get(rank, chunk.base) for chunk in chunks)
        self._counts[min(max(age, 0), MAX_HISTOGRAM_AGE)] += 1

        # A negative `staleness` means that there is no bound.
        if stored.staleness < 0 or age <= stored.staleness or stored.on_stale == OnStale.BLOCK:
            return 1.0
        if stored.on_stale == OnStale.DROP:
            self.dropped += 1
            return 0.0
        self.scaled += 1
        return stored.staleness / age

    def histogram(self) -> list[tuple[int, int]]:
        """Return the pairs of an age, in updates, and the number of pushes of that age, sorted by age."""
        return sorted(self._counts.items())


class AsyncUpdates(KeyUpdater):
    """The update logic of one asynchronous key, in which each push is a round of its own.

    The optimizer updates the value with every push. All keys of a server share one `staleness` object.
    """

    def __init__(
        self,
        stored: StoredKey,
        quorum: Quorum,
        optimizers: ActiveOptimizers,
        staleness: StalenessTracker,
        new_array: NewArray = np.empty,
        timer: Timer | None = None,
    ) -> None:
        super().__init__(stored, quorum, optimizers, new_array, timer)
        self._staleness = staleness

    def owner(self, rank: int) -> int:
        """Return `rank`, since each worker has its own sequence of rounds."""
        return rank

    def _admit(self, rounds: Iterable[Aggregate], rank: int, entry: PushEntry) -> None:
        """Refuse a push if no optimizer is set (`ConfigError`), or if it is a machine's sum (`ProtocolError`).

        `rounds` is ignored, and nothing is recorded.
        """
        if self._rule() is None:
            raise ConfigError(
                f"key {entry.key!r}: an asynchronous push requires an optimizer on the servers; call set_optimizer "
                "first",
                key=entry.key,
                rank=rank,
            )
        if entry.workers != 1:
            raise ProtocolError(
                f"rank {rank} pushed a machine's sum to {entry.key!r}, which is not a dense synchronous key"
            )

    def _is_complete(self, chunk: StoredChunk, owner: int) -> bool:
        """Return whether the next push of the worker `owner` has arrived or has been refused."""
        # Open rounds are indexed by (owner, number). A rank is `settled` once its push has arrived or has been refused.
        open_round = chunk.open.get((owner, chunk.done[owner] + 1))
        return open_round is not None and owner in open_round.settled

    def _total(self, chunk: StoredChunk, complete: Aggregate) -> Array:
        """Return the decoded gradient of the round's single push."""
        return complete.finish()

    def _update(self, chunks: list[StoredChunk], total: Array, owner: int) -> KVStoreError | None:
        """Scale the gradient `total` by its staleness factor, and apply the optimizer to `chunks`.

        A push whose factor is 0 is dropped.

        Returns:
            None, or the error that aborts the round: the key has an integer dtype, or the optimizer failed.
        """
        stored = self.stored
        rule = self._rule()
        assert rule is not None  # `_admit` has checked this, and an optimizer is never removed.

        factor = self._staleness.factor(stored, chunks, owner)
        if factor == 0:
            chunks[0].drop_push(owner)
            return None

        if stored.dtype.kind in INTEGER_KINDS:
            text = f"key {stored.key!r} has dtype {stored.dtype.name}; optimizers require a floating-point key"
            return ArrayError(f"{text}; the value is unchanged", key=stored.key)

        if factor != 1:
            total *= total.dtype.type(factor)
        return self._optimize(chunks, rule, total, owner)

    def can_answer(self, chunk: StoredChunk, rank: int, number: int) -> bool:
        """Return whether push `number` of `rank` has been applied, and the staleness bound does not block `rank`."""
        return chunk.done[rank] >= number and not self.lagging_ranks(chunk, rank)

    def lagging_ranks(self, chunk: StoredChunk, rank: int) -> dict[int, int]:
        """Return the ranks that `rank` must wait for under the staleness bound, each with its number of pushes.

        These are the ranks with more than `staleness` fewer completed pushes to this chunk than `rank`.

        The result is empty unless the key has a bound and `on_stale` is "block". Workers that are out of the rounds are
        not awaited.
        """
        stored = self.stored

        # A negative `staleness` means that there is no bound.
        min_pushes = chunk.done[rank] - stored.staleness
        if stored.staleness < 0 or stored.on_stale != OnStale.BLOCK or min_pushes <= 0:
            return {}

        slow_ranks = [other for other in range(self._quorum.num_workers) if chunk.done[other] < min_pushes]
        return {other: chunk.done[other] for other in slow_ranks if self._quorum.roster.worker(other).in_rounds}

    def waiting_text(self, chunk: StoredChunk, rank: int, number: int) -> str:
        """Explain, for a timeout error, why a pull waits: its push is missing, or other ranks are too far behind."""
        lagging = self.lagging_ranks(chunk, rank)
        if not lagging:
            return f"this worker's push {number} has not arrived"
        listed = ", ".join(f"rank {lagging_rank} has pushed {pushes} times" for lagging_rank, pushes in lagging.items())
        return f"rank {rank} has pushed {number} times, {listed}, and the staleness bound is {self.stored.staleness}"

    def restart_at(self, chunk: StoredChunk, number: int) -> None:
        """Count the first `number` pushes of rank 0 as done in a chunk that rank 0 has just assigned.

        Those that have already arrived are discarded, and later ones that were waiting are applied. Other ranks' counts
        stay.
        """
        self._skip(chunk, 0, number)

    def declare(self, rank: int, number: int, enters: bool) -> int:
        """Count the first `number` pushes of `rank` as done in all chunks, and return the round it continues after.

        That is `number` for a worker that `enters` a running job. For other workers, it is the larger of `number` and
        the key's latest round.
        """
        latest = max(number, self.stored.latest_round)
        for chunk in self.stored.chunks.values():
            self._skip(chunk, rank, number)

        # A replacement numbers its pushes independently of the other workers.
        if enters:
            return number
        return latest

    def _skip(self, chunk: StoredChunk, rank: int, number: int) -> None:
        """Count the first `number` pushes of `rank` as done without applying them, since an assignment replaces them.

        Nothing happens if that many are done already.

        Those that have already arrived are discarded. Later pushes that were waiting for them are applied.
        """
        if number <= chunk.done[rank]:
            return

        chunk.done[rank] = number
        for owner, push_number in list(chunk.open):
            if owner == rank and push_number <= number:
                del chunk.open[owner, push_number]
        self._advance(chunk, rank)
