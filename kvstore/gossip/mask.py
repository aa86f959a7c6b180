"""Selects the elements that two workers exchange in a round. Both derive them from the job's seed, so none are sent.

Each element is selected with probability 1/c, independently (SAPS-PSGD, Algorithm 2; arXiv:2002.09692). Raw words of
NumPy's Philox4x64-10 and integer arithmetic give the same positions on every machine and with every version of NumPy.
Each word says how many elements to skip, so the cost is proportional to the selected elements only.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import lru_cache

import numpy as np
from numpy.typing import NDArray

from kvstore.compression.kernels.philox import splitmix64

_TABLE = 8
"""The length of the table of skips, as a multiple of c. One word in 3000 skips past its end, and selects nothing."""


def masks(seed: int, round: int, sizes: Sequence[int], c: int, dense_below: int = 0) -> list[NDArray[np.int64]]:
    """Return, for flat arrays of these `sizes`, the ascending positions that are exchanged in `round`.

    Args:
        seed: The job's seed.
        round: The round's number.
        sizes: The number of elements of each array.
        c: One element in `c` is selected, on average.
        dense_below: Arrays with fewer elements are selected whole.
    """
    key = round_seed(seed, round)
    return [
        np.arange(size) if c == 1 or size < dense_below else selected(key, round, tensor, size, c)
        for tensor, size in enumerate(sizes)
    ]


def round_seed(seed: int, round: int) -> int:
    """Derive the 64-bit seed of one round, by mixing the job's `seed` and the round with SplitMix64."""
    return splitmix64(seed ^ splitmix64(round))


def selected(key: int, round: int, tensor: int, size: int, c: int) -> NDArray[np.int64]:
    """Return the ascending positions below `size` that `round` selects in array number `tensor`.

    Each is selected with probability 1/`c`. `key` is the result of `round_seed`.
    """
    # Philox is counter-based, so each round and each array has an independent stream of random words.
    generator = np.random.Philox(counter=[0, 0, 0, round], key=[key, tensor])
    table = _skips(c)

    batches = []
    position = -1
    while position < size - 1:
        # Draw four standard deviations more words than expected, so that one pass nearly always suffices.
        expected = (size - position) / c
        word_count = int(expected + 4 * expected**0.5) + 8
        skips = np.searchsorted(table, generator.random_raw(word_count), side="right")

        # A word moves past its skipped elements and selects the next one. A word beyond the table's end moves on by the
        # table's length, and selects nothing.
        positions = position + np.cumsum(np.minimum(skips + 1, len(table)))
        batches.append(positions[skips < len(table)])
        position = int(positions[-1])

    # The last pass may have gone past the end of the array.
    all_positions = np.concatenate(batches) if batches else np.empty(0, np.int64)
    return all_positions[: np.searchsorted(all_positions, size)]


@lru_cache(maxsize=4)
def _skips(c: int) -> NDArray[np.uint64]:
    """Return the table that maps a random 64-bit word to a geometrically distributed number of skipped elements.

    T[k] = floor(2^64 (1 - (1 - 1/c)^(k+1))), so the words below T[k] skip at most k elements.
    """

    def table() -> Iterable[int]:
        """Yield the entries T[0], T[1], ..., computed in integer arithmetic."""
        all_skipped = 1 << 128  # (1 - 1/c)^k in fixed point, with 128 fractional bits.
        for _ in range(_TABLE * c):
            all_skipped = all_skipped * (c - 1) // c
            yield ((1 << 128) - all_skipped) >> 64

    return np.fromiter(table(), np.uint64, _TABLE * c)
