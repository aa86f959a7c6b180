"""Finds workers whose first pushes are identical, from the fingerprints in their heartbeats. Pure."""

from __future__ import annotations

import math
from collections.abc import Collection

from kvstore.server.scheduler.process import listed

LATE = 10.0
"""Seconds after the latest fingerprints at which workers that have sent none are left out of the comparison."""
_GROUPS_SHOWN = 4


class IdenticalWorkers:
    """Makes at most one warning for a job."""

    def __init__(self) -> None:
        self._fingerprints: dict[int, dict[str, str]] = {}
        self._compare_at = math.inf
        self._warned = False

    def add(self, rank: int, fingerprints: dict[str, str], now: float) -> None:
        if fingerprints and not self._warned:
            self._fingerprints[rank], self._compare_at = fingerprints, now + LATE

    def warning(self, ranks: Collection[int], now: float) -> str:
        """Return the warning once it is due, else ''. `ranks`: the workers that are in the job."""
        if self._compare_at == math.inf or (now < self._compare_at and not self._fingerprints.keys() >= set(ranks)):
            return ""
        self._compare_at = math.inf
        groups: list[list[int]] = []
        for rank in sorted(self._fingerprints):
            if group := next((group for group in groups if self._are_identical(group[0], rank)), None):
                group.append(rank)
            else:
                groups.append([rank])
        named = [f"workers {listed(group)}" for group in groups if len(group) > 1]
        self._warned = bool(named)
        if not named:
            return ""
        return (
            f"{'; '.join(named[:_GROUPS_SHOWN])} sent identical updates: they probably train on the same batches, and "
            "together do the work of one. Shard the data by kv.rank and kv.num_workers, as in DistributedSampler(data, "
            "kv.num_workers, kv.rank), or add kv.rank to the data's seed. `gradkv launch` and `join` do not set RANK"
        )

    def _are_identical(self, first: int, second: int) -> bool:
        """Workers may push their keys in different orders, so only the pushes that both have sampled are compared."""
        one, other = self._fingerprints[first], self._fingerprints[second]
        common = one.keys() & other.keys()
        return bool(common) and all(one[name] == other[name] for name in common)
