"""The 2-bit kernels for many keys at once, as plain loops over the keys. `cpu/concatenated` gives the same bits.

The keys' elements are concatenated without padding, and `elements` has each key's size. Their codes are concatenated
too, with `packed_size` bytes for each key.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np
from numpy.typing import NDArray

from kvstore.compression.codecs.twobit import threshold_for
from kvstore.compression.kernels.reference.twobit import (
    MAX_SUMMED_PAYLOADS,
    Bytes,
    Floats,
    decode2,
    packed_size,
    quantise2,
)


def quantise_keys(
    gradients: Floats,
    residuals: Sequence[Floats],
    elements: Sequence[int],
    fixed: float,
    rounds: Sequence[int],
) -> tuple[Bytes, list[float]]:
    """Apply `quantise2` to each key, updating its residual in place, and return all codes and each key's threshold.

    Args:
        fixed: The threshold of all keys, with MXNet's rule. If it is 0, `threshold_for` chooses each key's threshold,
            and the elements are rounded to the nearest level.
        rounds: Each key's round number in the whole training. It is read only if `fixed` is 0.
    """
    codes = np.empty(sum(map(packed_size, elements)), np.uint8)
    thresholds = []
    for key, (span, packed) in enumerate(_spans(elements)):
        # `threshold_for` gives 0 if no element would be sent, but a threshold must be positive.
        threshold = fixed or threshold_for(gradients[span], residuals[key], rounds[key]) or 1.0
        send_from = fixed or threshold / 2
        quantise2(gradients[span], residuals[key], threshold, send_from, codes[packed])
        thresholds.append(threshold)
    return codes, thresholds


def sum_keys(codes: Sequence[Bytes], thresholds: NDArray[np.float64], elements: Sequence[int]) -> Floats:
    """Decode and sum all ranks' concatenated 2-bit codes, and return the keys' sums as one new float32 array.

    `thresholds` has the shape (ranks, keys), and is positive. For each key, the codes of equal thresholds are summed by
    `decode2`, in ascending order of the thresholds.
    """
    total = np.zeros(sum(elements), np.float32)
    for key, (span, packed) in enumerate(_spans(elements)):
        for threshold in np.unique(thresholds[:, key]):
            ranks = np.flatnonzero(thresholds[:, key] == threshold).tolist()
            payloads = [codes[rank][packed] for rank in ranks]
            for start in range(0, len(payloads), MAX_SUMMED_PAYLOADS):
                decode2(payloads[start : start + MAX_SUMMED_PAYLOADS], threshold, total[span], True)
    return total


def _spans(elements: Sequence[int]) -> Iterator[tuple[slice, slice]]:
    """Yield each key's slice of the concatenated elements, and its slice of the concatenated code bytes."""
    start = first_byte = 0
    for n in elements:
        yield slice(start, start + n), slice(first_byte, first_byte + packed_size(n))
        start += n
        first_byte += packed_size(n)
