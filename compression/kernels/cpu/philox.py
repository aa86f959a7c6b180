"""Philox4x32-10 in numba: the same bits as `philox`. Imported on first use only.

Compiled codecs that round stochastically call `fill_dither` for a block of elements that stays in the L1 cache.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from kvstore.compression.kernels.cpu.pointers import jit, uint32
from kvstore.compression.kernels.cpu.vectors import LANES, LOW_WORD, Memory, Scalar, routine
from kvstore.compression.kernels.philox import MULTIPLIER_0, MULTIPLIER_1, ROUNDS, WEYL_0, WEYL_1

GROUP = 4 * LANES
"""The number of words that are drawn at a time: four for each lane of a vector."""
_HALF = np.uint64(32)


@routine
def _draw(words: Memory, start: Scalar, key_low: Scalar, key_high: Scalar, chunk: Scalar, counter: Scalar) -> None:
    """Run Philox on `LANES` consecutive counters from `counter` on, and store their `GROUP` words at `words[start]`."""
    # Each 32-bit word is kept in the low half of a 64-bit lane, whose high half is ignored. The counter's words are
    # (block, chunk, 0, 0).
    c0 = counter.in_all_longs().counting_up()
    c1 = chunk.in_all_longs()
    c2 = c3 = c1 ^ c1
    for number in range(ROUNDS):
        k0 = key_low.plus(number * WEYL_0).in_all_longs()
        k1 = key_high.plus(number * WEYL_1).in_all_longs()
        p0 = c0.low_word_times(MULTIPLIER_0)
        p1 = c2.low_word_times(MULTIPLIER_1)
        c0 = p1 >> 32 ^ (c1 ^ k0)
        c1 = p1
        c2 = p0 >> 32 ^ (c3 ^ k1)
        c3 = p0

    # Interleave the results, so that each counter's four words are consecutive.
    first = c0 & LOW_WORD | c1 << 32
    second = c2 & LOW_WORD | c3 << 32
    target = words + start
    for half in (0, LANES // 2):
        target[4 * half] = first.shuffled([half + i // 2 + i % 2 * LANES for i in range(LANES)], second)


@jit
def fill_dither(
    words: NDArray[np.uint32], key_low: np.uint32, key_high: np.uint32, chunk: np.uint32, first_block: int, blocks: int
) -> None:
    """Write four random words to `words` for each of `blocks` Philox counters from `first_block` on.

    The output is rounded up to a whole `GROUP`, for which `words` must have room.
    """
    low = np.int64(key_low)
    high = np.int64(key_high)
    chunk_index = np.int64(chunk)
    for j in range(0, blocks, LANES):
        _draw((words, 4 * j, low, high, chunk_index, first_block + j))


@jit
def words(key: np.uint64, chunk: int, n: int) -> NDArray[np.uint32]:
    """Return the first `n` random uint32 words of a chunk in the Philox stream `key`."""
    drawn = np.empty((n + GROUP - 1) // GROUP * GROUP, np.uint32)
    fill_dither(drawn, uint32(key), uint32(key >> _HALF), uint32(chunk), 0, len(drawn) // 4)
    return drawn[:n]
