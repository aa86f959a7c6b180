"""The plain NumPy reference of the kernels that touch few elements; CuPy arrays run through it, too.

Indices are int64, ascending, without repetition.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvstore.compression.kernels.reference.twobit import Floats

Indices = NDArray[np.int64]
MAGNITUDE = np.uint32(0x7FFFFFFF)  # all bits of a float32 but the sign; as integers they sort like the magnitudes


def select_largest(x: Floats, k: int) -> Indices:
    """The indices of the k elements of largest magnitude; of equal ones the lowest indices. Zeros are never taken."""
    size = x.view(np.uint32) & MAGNITUDE
    k = min(k, int((size > 0).sum()))
    if k == 0:
        return np.zeros_like(x, np.int64, shape=(0,))
    least = np.partition(size, x.size - k)[x.size - k]
    above = np.flatnonzero(size > least)
    equal = np.flatnonzero(size == least)
    return np.sort(np.concatenate([above, equal[: k - above.size]]))


def gaps_of(indices: Indices, largest: int) -> Indices:
    """Return how many elements are skipped between each index and the one before it.

    `largest` is an escape code for long gaps: it skips that many elements, and the next number continues the gap.
    """
    gaps = indices.copy()
    gaps[1:] -= indices[:-1] + 1
    if gaps.max(initial=0) < largest:
        return gaps
    jumps, rest = np.divmod(gaps, largest)
    gaps = np.full(indices.size + int(jumps.sum()), largest)
    gaps[np.cumsum(jumps + 1) - 1] = rest
    return gaps


def indices_of(gaps: NDArray[Any], largest: int) -> Indices | None:
    """The inverse of `gaps_of`; None if the gaps end with an escape code."""
    ends = gaps < largest
    indices: Indices = np.cumsum(gaps + ends, dtype=np.int64)
    indices -= 1
    if not ends[-1:].all():
        return None
    return indices if ends.all() else indices[ends]
