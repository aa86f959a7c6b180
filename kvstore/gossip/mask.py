"""Which elements two workers exchange in a round: both derive the same positions from the job's seed, so none are sent.

Each element is selected with probability 1/c, independently (SAPS-PSGD, Algorithm 2; arXiv:2002.09692). Raw words of
NumPy's Philox4x64-10 and integer arithmetic give the same positions on every machine and with every version of NumPy.
A word tells how many elements to skip, so that the cost is that of the selected elements only.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import lru_cache

import numpy as np
from numpy.typing import NDArray

from kvstore.compression.kernels.philox import splitmix64

_TABLE = 8
"""The table of skips has this many times c entries. One word in 3000 skips past its end, and selects nothing."""


def masks(seed: int, round: int, sizes: Sequence[int], c: int, dense_below: int = 0) -> list[NDArray[np.int64]]:
    """Return, for flat arrays of these `sizes`, the ascending positions that are exchanged in `round`.

    Args:
        seed: the job's seed.
        c: one element in c is selected, on average.
        dense_below: arrays with fewer elements are selected whole.
    """
    key = round_seed(seed, round)
    return [
        np.arange(size) if c == 1 or size < dense_below else selected(key, round, tensor, size, c)
        for tensor, size in enumerate(sizes)
    ]


def round_seed(seed: int, round: int) -> int:
    return splitmix64(seed ^ splitmix64(round))


def selected(key: int, round: int, tensor: int, size: int, c: int) -> NDArray[np.int64]:
    """Return the positions below `size` that `round` selects in array number `tensor`. `key` is from `round_seed`."""
    words = np.random.Philox(counter=[0, 0, 0, round], key=[key, tensor])
    table = _skips(c)
    found = []
    position = -1
    while position < size - 1:
        expected = (size - position) / c  # draw four standard deviations more, so that one pass nearly always suffices
        skips = np.searchsorted(table, words.random_raw(int(expected + 4 * expected**0.5) + 8), side="right")
        positions = position + np.cumsum(np.minimum(skips + 1, len(table)))
        found.append(positions[skips < len(table)])
        position = int(positions[-1])
    every = np.concatenate(found) if found else np.empty(0, np.int64)
    return every[: np.searchsorted(every, size)]


@lru_cache(maxsize=4)
def _skips(c: int) -> NDArray[np.uint64]:
    """T[k] = floor(2^64 (1 - (1 - 1/c)^(k+1))): below T[k] are the words that skip at most k elements."""

    def table() -> Iterable[int]:
        left = 1 << 128  # (1 - 1/c)^k in fixed point, with 128 fractional bits
        for _ in range(_TABLE * c):
            left = left * (c - 1) // c
            yield ((1 << 128) - left) >> 64

    return np.fromiter(table(), np.uint64, _TABLE * c)
