"""Assigns arrays to fragments when the job splits the model automatically.

The fragment is a hash of the array's name, so arrays keep their fragments when others are added, and a joiner gets the
same result. The largest fragment determines the round length, so the job chooses a seed for which the fragments are
even.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from typing import NamedTuple

from kvstore.shared_types import Key

_TOLERANCE = 1.02
"""The search for a seed may stop once the largest fragment is within this factor of its lower bound."""
_MAX_SEEDS = 1000
"""The maximum number of seeds that `even_split` tries."""


class Split(NamedTuple):
    """An assignment of the arrays to fragments.

    Attributes:
        seed: The seed of `fragment_of`.
        largest_share: The largest fragment's share of the parameters. One large array can make it nearly 1.
    """

    seed: int = 0
    largest_share: float = 0.0


def fragment_of(key: Key, count: int, seed: int) -> int:
    """Return the index, below `count`, of the fragment of `key`: a CRC-32 of its name with this `seed`."""
    return zlib.crc32(repr(key).encode(), seed) % count


def even_split(sizes: Mapping[Key, int], count: int) -> Split:
    """Search for a seed that makes the largest of `count` fragments about as small as possible, and return its split.

    It tries the seeds from 0 upwards, at most `_MAX_SEEDS`, and stops early at a split that is good enough.

    `sizes` has the number of elements of each array. Among equally good seeds, the search prefers a first fragment that
    is small, but has at least half of the average size.
    """
    # The largest fragment cannot be smaller than the average, or than the largest array.
    total = max(sum(sizes.values()), 1)
    lower_bound = max([total / count, *sizes.values()])

    candidates = []
    for seed in range(_MAX_SEEDS):
        fragment_sizes = [0] * count
        for key, size in sizes.items():
            fragment_sizes[fragment_of(key, count, seed)] += size

        # The first fragment also carries the piggybacks, so it should be small. But the updates' direction is measured
        # on it, so it must not be too small.
        is_representative = 2 * count * fragment_sizes[0] >= total

        # Candidates are ordered by their largest fragment. A first fragment that is too small ranks behind all others.
        first_penalty = fragment_sizes[0] if is_representative else 2 * total - fragment_sizes[0]
        candidates.append((max(fragment_sizes), first_penalty, seed))
        if (
            is_representative
            and fragment_sizes[0] == min(fragment_sizes)
            and max(fragment_sizes) <= _TOLERANCE * lower_bound
        ):
            break

    largest, _, seed = min(candidates)
    return Split(seed, largest / total)
