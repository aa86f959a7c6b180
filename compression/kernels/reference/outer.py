"""The elementwise passes of a `LocalSteps` round, on the host: the reference of `cpu/outer`."""

from __future__ import annotations

from typing import Any

import numpy as np

from kvstore.compression.codec import Array
from kvstore.compression.conversions import as_float32, saturated
from kvstore.compression.kernels.reference.dense import max_abs

_PIECE = 65536
"""The number of elements that are processed at once, so that they stay in the L2 cache."""


@np.errstate(all="ignore")
def squared_distance(first: Array, second: Array) -> float:
    """Return the sum of the squared differences, added in any order. It is infinite if a square overflows float32."""
    total = 0.0
    for start in range(0, first.size, _PIECE):
        piece = as_float32(first[start : start + _PIECE] - second[start : start + _PIECE])
        total += float(np.einsum("i,i", piece, piece))
    return total


@np.errstate(all="ignore")
def difference(first: Array, second: Array) -> tuple[Array, float]:
    """Return first - second as float32, and its largest magnitude, which is NaN if an element is."""
    values = as_float32(first - second)
    return values, max_abs(values)


@np.errstate(all="ignore")
def subtract(first: Array, second: Array) -> Array:
    """Return `first - second` as a new array of their own dtype, without NumPy's warnings."""
    return first - second


def rebase(current: Array, origin: Array, base: Array) -> None:
    """Set the contiguous array `current` to `base + (current - origin)`, in place. Both operations round."""
    current -= origin
    current += base


def narrow(wide: Array, target: Array) -> None:
    """Write float32 values to `target`, an array of a narrower dtype, clamping finite values to its range."""
    target[...] = saturated(wide, target.dtype)


def widen(array: Array) -> Array:
    """Return the array as float32, without a copy if it is that already."""
    return as_float32(array)


@np.errstate(all="ignore")
def round_to(wide: Array, dtype: np.dtype[Any]) -> Array:
    """Return the values rounded to the nearest that `dtype` can hold, still in the dtype of `wide`."""
    return wide.astype(dtype, copy=False).astype(wide.dtype, copy=False)


@np.errstate(all="ignore")
def keep_remainder(master: Array, rounded: Array, value: Array) -> Array:
    """Return `value` plus the rounding remainder `master - rounded`, in the dtype of `master`.

    The remainder is dropped for elements whose sum would not round back to `value` in its dtype.
    """
    wide_value = value.astype(master.dtype)
    with_remainder = master - rounded.astype(master.dtype)
    with_remainder += wide_value
    return np.where(with_remainder.astype(value.dtype) == value, with_remainder, wide_value)


def copy(source: Array, target: Array) -> None:
    """Copy `source` into a `target` of the same shape, by a plain assignment.

    Callers use it for targets that will not be read soon, for which the `cpu` backend bypasses the caches.
    """
    target[...] = source


def nesterov(value: Array, grad: Array, momentum: Array, factor: Array, rate: Array) -> Array:
    """Take a step of Nesterov momentum: update `momentum` in place, and return the new value as a new array.

    `momentum = momentum * factor + grad`, and the result is `value - (grad + momentum * factor) * rate`. `factor` and
    `rate` are scalars of the arrays' dtype.
    """
    momentum *= factor
    momentum += grad
    return value - (grad + momentum * factor) * rate
