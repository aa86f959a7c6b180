"""Which fragment an array belongs to, when the job splits the model by itself. Pure.

That is a hash of the array's name, so arrays keep their fragments when others are added, and a joiner agrees. The
largest fragment sets the rounds' length, so the job chooses a seed for which the fragments are even.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from typing import NamedTuple

from kvstore.shared_types import Key

_TOLERANCE = 1.02
_MOST_SEEDS = 1000


class Split(NamedTuple):
    """`largest_share`: the largest fragment's share of the parameters. One large array can make it nearly 1."""

    seed: int = 0
    largest_share: float = 0.0


def fragment_of(key: Key, count: int, seed: int) -> int:
    return zlib.crc32(repr(key).encode(), seed) % count


def even_split(sizes: Mapping[Key, int], count: int) -> Split:
    """Return a split whose largest fragment is about as small as it can be."""
    total = max(sum(sizes.values()), 1)
    bound = max([total / count, *sizes.values()])
    candidates = []
    for seed in range(_MOST_SEEDS):
        totals = [0] * count
        for key, size in sizes.items():
            totals[fragment_of(key, count, seed)] += size
        # The first fragment also carries the tables, so it should be small. But the diversity is measured on it.
        is_representative = 2 * count * totals[0] >= total
        candidates.append((max(totals), totals[0] if is_representative else 2 * total - totals[0], seed))
        if is_representative and totals[0] == min(totals) and max(totals) <= _TOLERANCE * bound:
            break
    largest, _, seed = min(candidates)
    return Split(seed, largest / total)
