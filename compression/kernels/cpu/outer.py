"""The elementwise kernels of a `LocalSteps` round in numba, each in a single pass.

They handle float32, and bfloat16 through `bfloat`. Other dtypes fall back to `reference/outer`.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from ml_dtypes import bfloat16

from kvstore.compression.codec import Array
from kvstore.compression.kernels.cpu import bfloat
from kvstore.compression.kernels.cpu.pointers import add_in_any_order, float32, jit, read, uint32, write
from kvstore.compression.kernels.cpu.vectors import LANES, Memory, Scalar, routine
from kvstore.compression.kernels.reference import outer as reference
from kvstore.compression.kernels.reference.twobit import Floats

_PIECE = 16384
"""The number of elements that are summed in float32, before their sum is added to the float64 total."""
_LINE = 16
"""The number of float32 elements in a cache line."""
_MIN_STREAMED_ELEMENTS = 65536
"""The minimum number of elements for which `copy` bypasses the caches."""


@jit
def _squared_distance(first: Floats, second: Floats) -> float:
    """Return the sum of the squared differences of two float32 arrays, added in any order."""
    total = 0.0
    for start in range(0, len(first), _PIECE):
        a = first[start : start + _PIECE]
        b = second[start:]
        partial_sum = float32(0)
        for i in range(len(a)):
            partial_sum = add_in_any_order(partial_sum, (a[i] - b[i]) * (a[i] - b[i]))
        total += partial_sum
    return total


@jit
def _difference(first: Floats, second: Floats, out: Floats) -> np.float32:
    """Write `first - second` to `out`, and return the largest magnitude, or NaN if any element is NaN."""
    largest = uint32(0)
    for i in range(len(out)):
        out[i] = value = first[i] - second[i]

        # Magnitudes are ordered like their bits, with NaN above infinity.
        largest = max(largest, uint32(np.float32(value).view(np.uint32) & uint32(0x7FFFFFFF)))
    return np.uint32(largest).view(np.float32)


@jit
def _rebase(current: Floats, origin: Floats, base: Floats) -> None:
    """Set `current` to `base + (current - origin)`, in place."""
    for i in range(len(current)):
        current[i] = base[i] + (current[i] - origin[i])


@routine
def _stream_line(source: Memory, target: Memory, start: Scalar) -> None:
    """Copy the cache line at element `start` from `source` to `target`, with stores that bypass the caches."""
    for i in range(0, _LINE, LANES):
        (target + start).stream(i, (source + start)[i])


@routine
def _fence(target: Memory) -> None:
    """Emit a memory fence, so that the preceding non-temporal stores become visible before later ones."""
    target.fence()


@jit
def _copy(source: Floats, target: Floats) -> None:
    """Copy `source` to `target`, writing whole cache lines with stores that bypass the caches.

    The CPU then does not read those lines before it overwrites them.
    """
    # The elements before the first and after the last aligned cache line are copied normally.
    head = -np.int64(target.ctypes.data) // 4 % _LINE
    tail = len(target) - (len(target) - head) % _LINE
    for i in range(head):
        target[i] = source[i]
    for i in range(head, tail, _LINE):
        _stream_line((source, target, i))
    for i in range(tail, len(target)):
        target[i] = source[i]
    _fence((target,))


@jit
def _nesterov(value: Floats, grad: Floats, momentum: Floats, factor: np.float32, rate: np.float32, new: Floats) -> None:
    """Take a Nesterov step: update `momentum` in place, and write the new value to `new`.

    `momentum = momentum * factor + grad`, and then `new = value - (grad + momentum * factor) * rate`.
    """
    for i in range(len(value)):
        momentum[i] = new_momentum = momentum[i] * factor + grad[i]
        new[i] = value[i] - (grad[i] + new_momentum * factor) * rate


def squared_distance(first: Array, second: Array) -> float:
    """Return the squared L2 distance of two flat arrays. It is infinite if a square overflows float32."""
    if first.dtype == second.dtype == bfloat16:
        return bfloat.squared_distance(first, second)
    if first.dtype != np.float32:
        return reference.squared_distance(first, second)
    return float(_squared_distance(read(first, np.float32, first.size), read(second, np.float32, first.size)))


def difference(first: Array, second: Array) -> tuple[Array, float]:
    """Return `first - second` as a new float32 array, and its largest magnitude, which is NaN if an element is."""
    if first.dtype == np.float32 and second.dtype == bfloat16:
        return bfloat.difference(first, second)
    if not first.dtype == second.dtype == np.float32:
        return reference.difference(first, second)
    out = np.empty(first.size, np.float32)
    return out, float(_difference(read(first, np.float32, out.size), read(second, np.float32, out.size), out))


def subtract(first: Array, second: Array) -> Array:
    """Return `first - second` as a new array of their own dtype."""
    if first.dtype == second.dtype == bfloat16:
        return bfloat.subtract(first, second)
    return reference.subtract(first, second)


def rebase(current: Array, origin: Array, base: Array) -> None:
    """Set the contiguous array `current` to `base + (current - origin)`, in place. Both operations round."""
    if current.dtype == origin.dtype == base.dtype == bfloat16:
        bfloat.rebase(current, origin, base)
    elif current.dtype == origin.dtype == base.dtype == np.float32:
        inputs = (read(array.reshape(-1), np.float32, current.size) for array in (origin, base))
        _rebase(write(current.reshape(-1), np.float32, current.size), *inputs)
    else:
        reference.rebase(current, origin, base)


def narrow(wide: Array, target: Array) -> None:
    """Write float32 values to `target`, an array of a narrower dtype, clamping finite values to its range."""
    if target.dtype == bfloat16 and target.flags.carray:
        bfloat.narrow(wide, target)
    else:
        reference.narrow(wide, target)


def widen(array: Array) -> Array:
    """Return the array as float32, without a copy if it already is."""
    if array.dtype == bfloat16 and array.flags.c_contiguous:
        return bfloat.widen(array)
    return reference.widen(array)


def round_to(wide: Array, dtype: np.dtype[Any]) -> Array:
    """Return the values rounded to the nearest that `dtype` can hold, still in the dtype of `wide`."""
    if wide.dtype == np.float32 and dtype == bfloat16:
        return bfloat.rounded(wide)
    return reference.round_to(wide, dtype)


def keep_remainder(master: Array, rounded: Array, value: Array) -> Array:
    """Return `value` plus the rounding remainder `master - rounded`, in the dtype of `master`.

    The remainder is dropped for elements whose sum would not round back to `value` in its dtype.
    """
    if master.dtype == rounded.dtype == np.float32 and value.dtype == bfloat16:
        return bfloat.keep_remainder(master, rounded, value)
    return reference.keep_remainder(master, rounded, value)


def copy(source: Array, target: Array) -> None:
    """Copy `source` into a `target` that will not be read soon. A large float32 copy bypasses the caches."""
    is_large = (
        target.size >= _MIN_STREAMED_ELEMENTS and source.dtype == target.dtype == np.float32 and target.flags.carray
    )
    if is_large and not np.may_share_memory(source, target):
        _copy(read(np.asarray(source).reshape(-1), np.float32, target.size), np.asarray(target).reshape(-1))
    else:
        reference.copy(source, target)


def nesterov(value: Array, grad: Array, momentum: Array, factor: Array, rate: Array) -> Array:
    """Take a step of Nesterov momentum: update `momentum` in place, and return the new value as a new array.

    `momentum = momentum * factor + grad`, and the result is `value - (grad + momentum * factor) * rate`.
    """
    if not (value.dtype == grad.dtype == momentum.dtype == np.float32 and momentum.flags.carray):
        return reference.nesterov(value, grad, momentum, factor, rate)
    n = value.size
    new = np.empty(value.size, np.float32)
    _nesterov(read(value, np.float32, n), read(grad, np.float32, n), write(momentum, np.float32, n), factor, rate, new)
    return new
