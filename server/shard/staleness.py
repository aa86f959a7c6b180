"""Bounded staleness of asynchronous keys: which pushes are dropped or scaled, and a count of them. Pure.

The age of a push is the number of updates made since its worker's last pull. A push older than the key's bound T is
dropped, or scaled by T / age, as `on_stale` says. Under `block` (stale synchronous parallel: Ho et al. 2013) all pushes
count fully, but a worker's pull waits while it is over T pushes ahead of the slowest one (`AsyncUpdates.behind`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from kvstore.server.shard.stored import StoredChunk, StoredKey
from kvstore.shared_types import OnStale

MOST = 1024
"""Pushes that are this many updates old or older are counted together."""


class Staleness:
    """Decides how much of a push counts, and keeps the histogram."""

    def __init__(self) -> None:
        self._counts: Counter[int] = Counter()
        self.dropped = 0
        self.scaled = 0

    def factor(self, stored: StoredKey, chunks: Sequence[StoredChunk], rank: int) -> float:
        """Return what to multiply a push of `rank` by, 0 to drop it; `chunks` are those that are updated together."""
        old = max(chunk.step - chunk.seen.get(rank, chunk.base) for chunk in chunks)
        self._counts[min(max(old, 0), MOST)] += 1
        if stored.staleness < 0 or old <= stored.staleness or stored.on_stale == OnStale.BLOCK:
            return 1.0
        if stored.on_stale == OnStale.DROP:
            self.dropped += 1
            return 0.0
        self.scaled += 1
        return stored.staleness / old

    def histogram(self) -> list[tuple[int, int]]:
        """Return for each age in updates, ascending, how many pushes were of that age."""
        return sorted(self._counts.items())
