"""The 2-bit kernels for many keys at once, in numba. They are bit-identical to `reference/concatenated`.

They call the kernels of `twobit` for each key. Residuals and payloads are separate arrays, so they are passed by
address.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvstore.compression.codecs.twobit import SAMPLE
from kvstore.compression.kernels.cpu.pointers import carray, jit, pointer_to, read, types
from kvstore.compression.kernels.cpu.twobit import _address, _best_threshold, _decode2, _quantise2
from kvstore.compression.kernels.reference.twobit import LINE, MAX_SUMMED_PAYLOADS, Bytes, Floats
from kvstore.errors import ArrayError

Longs = NDArray[np.int64]
Doubles = NDArray[np.float64]

_floats_at = pointer_to(types.float32)


@jit
def _packed_size(n: int) -> int:
    """Return the bytes of `n` two-bit codes, padded to whole 4-byte words."""
    return (n + 15) // 16 * 4


@jit
def _total_packed_size(elements: Longs) -> int:
    """Return the bytes of the two-bit codes of all keys, each padded to whole 4-byte words."""
    total = 0
    for n in elements:
        total += _packed_size(n)
    return total


@jit
def _residual_address(residual: Floats, n: int) -> Any:
    """Return the address of a residual, or 0 unless it has `n` contiguous elements of four bytes."""
    fits = residual.size == n and residual.itemsize == 4 and residual.flags.c_contiguous
    return np.int64(residual.ctypes.data) if fits else 0


@jit
def _add(x: Floats, residual: Floats, out: Floats) -> None:
    """Write `x + residual` to the start of `out`."""
    for i in range(len(x)):
        out[i] = x[i] + residual[i]


@jit
def _threshold_for(x: Floats, residual: Floats, round: int, sample: int, scratch: Floats) -> Any:
    """Return the automatic threshold for `x + residual`, or 0 if nothing would be sent, like `threshold_for`.

    Up to `2 * sample` elements are all read. Otherwise about `sample` are, in cache lines that `round` selects.
    `scratch` is overwritten, and is at least as long as `x`.
    """
    n = len(x)
    if n <= 2 * sample:
        _add(x, residual, scratch)
        return _best_threshold(scratch[:n])

    # Gather the sampled lines in `scratch`. The step is odd, so that they do not follow a matrix's columns.
    count = 0
    step = n // sample | 1
    for start in range(round % step * LINE, n // LINE * LINE, step * LINE):
        _add(x[start : start + LINE], residual[start : start + LINE], scratch[count:])
        count += LINE
    threshold = _best_threshold(scratch[:count])
    if threshold:
        return threshold

    # The sampled lines held nothing to send, so sample the non-zero elements instead.
    count = 0
    for i in range(n):
        scratch[count] = x[i] + residual[i]
        count += scratch[count] != 0
    step = max(1, count // sample)
    count = (count + step - 1) // step
    for i in range(count):
        scratch[i] = scratch[i * step]
    return _best_threshold(scratch[:count])


@jit
def _quantise_keys(gradients: Floats, table: Longs, fixed: float, sample: int) -> tuple[Bytes, Doubles]:
    """Quantise each key of `gradients` to 2 bits, updating its residual in place. Return all codes and thresholds.

    `table` has the shape (3, keys): each residual's address, each key's size, and each key's round. `fixed` is the
    threshold of all keys, or 0 to choose each from about `sample` elements.
    """
    addresses = table[0]
    elements = table[1]
    rounds = table[2]
    codes = np.empty(_total_packed_size(elements), np.uint8)
    thresholds = np.empty(len(elements), np.float64)
    scratch = np.empty(0 if fixed else len(gradients), np.float32)  # Only the longest key's part is touched.

    # `start` is the key's first element in `gradients`, and `byte` its first byte in `codes`.
    start = byte = 0
    for key in range(len(elements)):
        n = elements[key]
        x = gradients[start : start + n]
        residual = carray(_floats_at(addresses[key]), n)

        # A fixed threshold is also the least magnitude that is sent. With an automatic one, half of it is.
        threshold = min_sent = fixed
        if not fixed:
            threshold = _threshold_for(x, residual, rounds[key], sample, scratch) or 1.0
            min_sent = threshold / 2
        _quantise2(x, residual, threshold, min_sent, codes[byte : byte + _packed_size(n)])
        thresholds[key] = threshold
        start += n
        byte += _packed_size(n)
    return codes, thresholds


@jit
def _sum_key(addresses: Longs, byte: int, thresholds: Doubles, key: int, alike: Longs, out: Floats) -> None:
    """Write the sum of all ranks' codes of one key to `out`. They begin at offset `byte` of each payload.

    `addresses` has each rank's payload, and `thresholds` has the shape (ranks, keys). Payloads are summed in groups of
    equal threshold, in ascending order. `alike` is scratch space for a group's addresses.
    """
    add = False
    previous = 0.0
    while True:
        # Collect the payloads of the smallest threshold that has not been summed yet.
        threshold = np.inf
        count = 0
        for rank in range(len(addresses)):
            if previous < thresholds[rank, key] < threshold:
                threshold = thresholds[rank, key]
                count = 0
            if thresholds[rank, key] == threshold:
                alike[count] = addresses[rank] + byte
                count += 1
        if threshold == np.inf:
            return

        for start in range(0, count, MAX_SUMMED_PAYLOADS):
            _decode2(alike[start : min(start + MAX_SUMMED_PAYLOADS, count)], threshold, out, add)
            add = True
        previous = threshold


@jit
def _sum_keys(addresses: Longs, thresholds: Doubles, elements: Longs, out: Floats) -> None:
    """Decode all ranks' 2-bit payloads, given by their `addresses`, and overwrite `out` with each key's sum.

    `thresholds` has the shape (ranks, keys), and `elements` has each key's size.
    """
    alike = np.empty(len(addresses), np.int64)
    start = byte = 0
    for key in range(len(elements)):
        _sum_key(addresses, byte, thresholds, key, alike, out[start : start + elements[key]])
        start += elements[key]
        byte += _packed_size(elements[key])


def quantise_keys(
    gradients: Floats,
    residuals: Sequence[Floats],
    elements: Sequence[int],
    fixed: float,
    rounds: Sequence[int],
) -> tuple[Bytes, list[float]]:
    """Quantise the concatenated float32 gradients to 2 bits, and return all codes and each key's threshold.

    Each key's residual is updated in place. Raises ArrayError if a residual or a round is missing or unsuitable.

    Args:
        elements: The size of each key.
        fixed: The threshold of all keys, with MXNet's rule, or 0 to choose one for each key.
        rounds: Each key's round in the whole training. It is read only if `fixed` is 0.
    """
    addresses = list(map(_residual_address, residuals, elements, strict=False))
    if len(addresses) != len(elements) or 0 in addresses or not (fixed or len(rounds) == len(elements)):
        raise ArrayError(f"kernel input must have a round and a contiguous float32 residual for {len(elements)} keys")

    gradients = read(gradients, np.float32, sum(elements))

    # With a fixed threshold there are no rounds, and the sizes fill their row, which is not read.
    table = np.array([addresses, elements, rounds or elements], np.int64)
    codes, thresholds = _quantise_keys(gradients, table, float(fixed), SAMPLE)
    return codes, thresholds.tolist()


def sum_keys(codes: Sequence[Bytes], thresholds: Doubles, elements: Sequence[int]) -> Floats:
    """Decode and sum all ranks' concatenated 2-bit codes, and return the keys' sums as one new float32 array.

    `thresholds` has the shape (ranks, keys), and `elements` has each key's size.
    """
    if thresholds.shape != (len(codes), len(elements)):
        raise ArrayError(f"kernel input must have {len(codes)} x {len(elements)} thresholds, got {thresholds.shape}")

    sizes = _longs(elements)
    nbytes = _total_packed_size(sizes)
    packed = [read(payload, np.uint8, nbytes) for payload in codes]  # This keeps their addresses valid.
    total = np.empty(sum(elements), np.float32)
    _sum_keys(_longs(list(map(_address, packed))), thresholds, sizes, total)
    return total


def _longs(values: Sequence[int]) -> Longs:
    """Return the integers as an int64 array."""
    return np.fromiter(values, np.int64, len(values))
