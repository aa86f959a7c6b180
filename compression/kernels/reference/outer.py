"""The elementwise passes of a `LocalSteps` round, on the host: the reference of `cpu/outer`."""

from __future__ import annotations

from typing import Any

import numpy as np

from kvstore.compression.codec import Array
from kvstore.compression.conversions import as_float32, saturated
from kvstore.compression.kernels.reference.dense import max_abs

_PIECE = 65536  # elements that stay in the L2 cache


@np.errstate(all="ignore")
def squared_distance(first: Array, second: Array) -> float:
    """Sum the squared differences, in any order. The result is infinite if a square overflows float32."""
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
    """Return first - second in their own type."""
    return first - second


def rebase(current: Array, origin: Array, base: Array) -> None:
    """Set `current`, which is contiguous, to `base` plus its change since `origin`. Both operations round."""
    current -= origin
    current += base


def narrow(wide: Array, target: Array) -> None:
    """Write float32 values to an array of a narrower type, so that finite ones stay finite."""
    target[...] = saturated(wide, target.dtype)


def widen(array: Array) -> Array:
    """Return the array as float32, without a copy if it is that already."""
    return as_float32(array)


@np.errstate(all="ignore")
def round_to(wide: Array, dtype: np.dtype[Any]) -> Array:
    """Return the nearest values that `dtype` has, still in the type of `wide`."""
    return wide.astype(dtype, copy=False).astype(wide.dtype, copy=False)


@np.errstate(all="ignore")
def keep_remainder(master: Array, rounded: Array, value: Array) -> Array:
    """Return `value` plus what rounding took from `master`, or `value` alone where that sum rounds to another one."""
    wide = value.astype(master.dtype)
    kept = master - rounded.astype(master.dtype)
    kept += wide
    return np.where(kept.astype(value.dtype) == value, kept, wide)


def copy(source: Array, target: Array) -> None:
    """Copy an array to one of its shape that will not be read soon."""
    target[...] = source


def nesterov(value: Array, grad: Array, momentum: Array, factor: Array, rate: Array) -> Array:
    """Update `momentum` and return the new value. `factor` and `rate` are scalars of the arrays' type."""
    momentum *= factor
    momentum += grad
    return value - (grad + momentum * factor) * rate
