"""Philox4x32-10 in numba: the same bits as `philox`. Imported on first use only.

Compiled codecs that round stochastically call `fill_dither` for a block of elements that stays in the L1 cache.
Numba's cache of a caller does not notice changes here: delete `__pycache__` after one.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from kvstore.compression.kernels.cpu.pointers import jit, uint32
from kvstore.compression.kernels.philox import MULTIPLIER_0, MULTIPLIER_1, ROUNDS, WEYL_0, WEYL_1

_M0, _M1, _W0, _W1 = np.uint64(MULTIPLIER_0), np.uint64(MULTIPLIER_1), np.uint32(WEYL_0), np.uint32(WEYL_1)
_HALF = np.uint64(32)


@jit
def fill_dither(
    words: NDArray[np.uint32], key_low: np.uint32, key_high: np.uint32, chunk: np.uint32, first_block: int, blocks: int
) -> None:
    """Fill `words` with four random words for each of `blocks` counter values, starting at `first_block`."""
    for j in range(blocks):
        c0, c1, c2, c3 = uint32(first_block + j), uint32(chunk), uint32(0), uint32(0)
        k0, k1 = uint32(key_low), uint32(key_high)
        for _ in range(ROUNDS):
            p0, p1 = np.uint64(c0) * _M0, np.uint64(c2) * _M1
            c0, c1, c2, c3 = (
                uint32(uint32(uint32(p1 >> _HALF) ^ c1) ^ k0),
                uint32(p1),
                uint32(uint32(uint32(p0 >> _HALF) ^ c3) ^ k1),
                uint32(p0),
            )
            k0, k1 = uint32(k0 + _W0), uint32(k1 + _W1)
        words[4 * j] = c0
        words[4 * j + 1] = c1
        words[4 * j + 2] = c2
        words[4 * j + 3] = c3


@jit
def words(key: np.uint64, chunk: int, n: int) -> NDArray[np.uint32]:
    """Return the first n words of 32 bits of a chunk."""
    drawn = np.empty((n + 3) // 4 * 4, np.uint32)
    fill_dither(drawn, uint32(key), uint32(key >> _HALF), uint32(chunk), 0, len(drawn) // 4)
    return drawn[:n]
