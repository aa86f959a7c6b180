"""The plain NumPy reference of top-k selection and of the gap coding of indices. It also runs on CuPy arrays.

Indices are int64, ascending, without repetition.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvstore.compression.kernels.reference.twobit import Floats

Indices = NDArray[np.int64]
MAGNITUDE = np.uint32(0x7FFFFFFF)
"""The mask of all bits of a float32 except the sign. Masked values sort as integers like their magnitudes."""


def select_largest(x: Floats, k: int) -> Indices:
    """Return the ascending indices of the `k` largest magnitudes in the float32 array `x`.

    Ties go to the lowest index. Zeros are never selected, so there may be fewer than `k`.
    """
    # Without its sign bit, a float32 sorts as an integer in the order of its magnitude.
    magnitudes = x.view(np.uint32) & MAGNITUDE
    k = min(k, int((magnitudes > 0).sum()))
    if k == 0:
        return np.zeros_like(x, np.int64, shape=(0,))

    # Take everything above the k-th largest magnitude, and fill up with the first elements that equal it.
    kth_largest = np.partition(magnitudes, x.size - k)[x.size - k]
    above = np.flatnonzero(magnitudes > kth_largest)
    equal = np.flatnonzero(magnitudes == kth_largest)
    return np.sort(np.concatenate([above, equal[: k - above.size]]))


def gaps_of(indices: Indices, largest: int) -> Indices:
    """Return how many elements are skipped between each index and the one before it.

    The first gap is the first index itself.

    `largest` is an escape code for long gaps: it skips that many elements, and the next number continues the gap.
    """
    gaps = indices.copy()
    gaps[1:] -= indices[:-1] + 1
    if gaps.max(initial=0) < largest:
        return gaps

    # Each long gap becomes `escapes` escape codes, followed by its remainder.
    escapes, remainders = np.divmod(gaps, largest)
    gaps = np.full(indices.size + int(escapes.sum()), largest)
    gaps[np.cumsum(escapes + 1) - 1] = remainders
    return gaps


def indices_of(gaps: NDArray[Any], largest: int) -> Indices | None:
    """Return the ascending indices that `gaps_of` encoded with the escape code `largest`.

    Return None if `gaps` ends with an escape code, which leaves its last gap unfinished.
    """
    # An escape code only skips elements. Any other number ends a gap, and also steps over the selected element.
    ends_gap = gaps < largest
    indices: Indices = np.cumsum(gaps + ends_gap, dtype=np.int64)
    indices -= 1
    if not ends_gap[-1:].all():
        return None
    return indices if ends_gap.all() else indices[ends_gap]
