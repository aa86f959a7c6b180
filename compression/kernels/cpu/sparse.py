"""The kernels of `reference/sparse` in numba: same names, same results.

Selection: a threshold from a sample leaves slightly more than k candidates, one pass over a byte mask collects them,
and the exact cut is made among them. Where the sample was wrong (few distinct values, periodic data) NumPy selects.
"""

from __future__ import annotations

import math

import numpy as np

from kvstore.compression.kernels.cpu.pointers import AHEAD, jit, prefetch, read, uint8, uint32
from kvstore.compression.kernels.reference import sparse as sparse_numpy
from kvstore.compression.kernels.reference.sparse import MAGNITUDE, Indices
from kvstore.compression.kernels.reference.twobit import Floats, Words

_PIECE = 1024  # elements looked at at once, in scratch that stays in the L1 cache
_SAMPLED = 64, 400  # the threshold comes from every 64th element of a chunk, every 400th of a large array
_LARGE = 1 << 22
_SMALL = 8192  # elements below which NumPy is as fast


@jit
def _collect(bits: Words, least: np.uint32, room: int, where: Indices, magnitudes: Words) -> int:
    """Indices and magnitude bits of the elements of at least `least`; their number, -1 if it exceeds `room`."""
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
        hit = 0
        for j in range((len(piece) + 7) // 8):  # list the groups of eight that hold a candidate, without a branch
            hits[hit] = j
            hit += words[j] != 0
        for h in range(hit):
            for i in range(8 * hits[h], min(8 * hits[h] + 8, len(piece))):
                where[count] = base + i
                magnitudes[count] = uint32(piece[i] & MAGNITUDE)
                count += mask[i]
        if count > room:
            return -1
    return count


def select_largest(x: Floats, k: int) -> Indices:
    x = read(x, np.float32, x.size)
    if not 0 < k < x.size or x.size < _SMALL:
        return sparse_numpy.select_largest(x, k)
    least = _sampled_threshold(x, k)
    room = 3 * k + _SMALL
    indices = np.empty(room + _PIECE, np.int64)
    sizes = np.empty(room + _PIECE, np.uint32)
    count = _collect(x.view(np.uint32), np.uint32(least), room, indices, sizes)
    if count < (k if least > 1 else 0):  # too many (-1), or too few although non-zero elements were left out
        return sparse_numpy.select_largest(x, k)
    indices = indices[:count]
    sizes = sizes[:count]
    surplus = count - k
    if surplus <= 0:
        return indices
    cut = np.partition(sizes, surplus)[surplus]
    taken = sizes > cut
    ties = np.flatnonzero(sizes == cut)
    taken[ties[: k - int(taken.sum())]] = True
    found: Indices = indices[taken]
    return found


def _sampled_threshold(x: Floats, k: int) -> int:
    """Magnitude bits that probably leave somewhat more than k elements; at least 1, which leaves all but zeros."""
    sample = x.view(np.uint32)[:: _SAMPLED[x.size >= _LARGE]] & MAGNITUDE
    expected = k * sample.size / x.size
    rank = min(int(expected + 4 * math.sqrt(expected)) + 4, sample.size)  # a margin of four standard deviations
    return max(int(np.partition(sample, sample.size - rank)[sample.size - rank]), 1)
