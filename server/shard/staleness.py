"""Bounded staleness for asynchronous keys: decides which pushes are dropped or scaled, and counts them.

The *age* of a push is the number of updates made since its worker's last pull. A push older than the key's bound T is
dropped, or scaled by T / age, as `on_stale` says. Under `block` (stale synchronous parallel: Ho et al. 2013), all
pushes count fully, but a worker's pull waits while it is more than T pushes ahead of the slowest worker
(`AsyncUpdates.lagging_ranks`).

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from kvstore.server.shard.stored import StoredChunk, StoredKey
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
