"""Top-k selection in numba, with the same results as `reference/sparse`.

A threshold estimated from a sample leaves slightly more than k candidates. One pass over a byte mask collects them, and
the exact cut is made among them. If the sample was misleading (few distinct values, periodic data), the NumPy reference
selects instead.
"""

from __future__ import annotations

import math

import numpy as np

from kvstore.compression.kernels.cpu.pointers import AHEAD, jit, prefetch, read, uint8, uint32
from kvstore.compression.kernels.reference import sparse as sparse_numpy
from kvstore.compression.kernels.reference.sparse import MAGNITUDE, Indices
from kvstore.compression.kernels.reference.twobit import Floats, Words

_PIECE = 1024
"""The number of elements that are scanned at once, in scratch memory that stays in the L1 cache."""
_SAMPLED = 64, 400
"""The stride of the sample for the threshold: below `_LARGE` elements, and from there on."""
_LARGE = 1 << 22
_SMALL = 8192
"""The number of elements below which NumPy is as fast."""


@jit
def _collect(bits: Words, least: np.uint32, room: int, where: Indices, magnitudes: Words) -> int:
    """Find the elements whose magnitude bits are at least `least`, and return their number, or -1 above `room`.

    `bits` is the float32 input as uint32. The indices are written to `where` and the magnitude bits to `magnitudes`,
    which both need `room + _PIECE` entries.
    """
    mask = np.zeros(_PIECE, np.uint8)
    hits = np.empty(_PIECE // 8, np.int32)
    words = mask.view(np.uint64)
    count = 0
    for base in range(0, len(bits), _PIECE):
        for line in range(base + AHEAD, base + _PIECE + AHEAD, 16):
            prefetch(bits, line)
        piece = bits[base : base + _PIECE]
        if len(piece) < _PIECE:
            mask[:] = 0
        for i in range(len(piece)):
            mask[i] = uint8(uint32(piece[i] & MAGNITUDE) >= least)

        # List the groups of eight that hold a candidate, without a branch.
        num_hits = 0
        for j in range((len(piece) + 7) // 8):
            hits[num_hits] = j
            num_hits += words[j] != 0

        # Always write, but advance only past a candidate.
        for h in range(num_hits):
            for i in range(8 * hits[h], min(8 * hits[h] + 8, len(piece))):
                where[count] = base + i
                magnitudes[count] = uint32(piece[i] & MAGNITUDE)
                count += mask[i]
        if count > room:
            return -1
    return count


def select_largest(x: Floats, k: int) -> Indices:
    """Return the ascending int64 indices of the `k` largest magnitudes in the float32 array `x`.

    Ties go to the lowest index. Zeros are never selected, so there may be fewer than `k`.
    """
    x = read(x, np.float32, x.size)
    if not 0 < k < x.size or x.size < _SMALL:
        return sparse_numpy.select_largest(x, k)

    least = _sampled_threshold(x, k)
    room = 3 * k + _SMALL
    indices = np.empty(room + _PIECE, np.int64)
    magnitudes = np.empty(room + _PIECE, np.uint32)
    count = _collect(x.view(np.uint32), np.uint32(least), room, indices, magnitudes)

    # Fall back if there are too many candidates (-1), or too few although non-zero elements were left out.
    if count < (k if least > 1 else 0):
        return sparse_numpy.select_largest(x, k)

    # Make the exact cut among the candidates.
    indices = indices[:count]
    magnitudes = magnitudes[:count]
    surplus = count - k
    if surplus <= 0:
        return indices

    # Take all magnitudes above the k-th largest, and fill up with its ties, lowest index first.
    kth_largest = np.partition(magnitudes, surplus)[surplus]
    taken = magnitudes > kth_largest
    ties = np.flatnonzero(magnitudes == kth_largest)
    taken[ties[: k - int(taken.sum())]] = True
    selected: Indices = indices[taken]
    return selected


def _sampled_threshold(x: Floats, k: int) -> int:
    """Estimate from a sample the magnitude, as float32 bits, that slightly more than `k` elements reach.

    The sample is every 64th element, or every 400th of a large array, and the margin is four standard deviations. The
    result is at least 1, which admits every non-zero element.
    """
    sample = x.view(np.uint32)[:: _SAMPLED[x.size >= _LARGE]] & MAGNITUDE
    expected = k * sample.size / x.size
    rank = min(int(expected + 4 * math.sqrt(expected)) + 4, sample.size)  # A margin of four standard deviations.
    return max(int(np.partition(sample, sample.size - rank)[sample.size - rank]), 1)
