"""Copies of one array in several processes, kept equal bit for bit by encoded differences.

The owner of the array keeps a copy too. It encodes the difference between the array and that copy, and every process,
the owner included, adds the decoded difference by `add_difference`. So the owner knows exactly what the others hold,
and whatever an encoding leaves out is part of the next difference.
"""

from __future__ import annotations

import math
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np

from kvstore.compression.codec import Array, Codec, Context, Payload
from kvstore.compression.conversions import as_float32, largest
from kvstore.compression.kernels.choose import kernels_for
from kvstore.compression.plugins import checked

WIDE = (np.float32, np.float64)
"""Copies of these types are added to directly; narrower ones are converted to float32 and back."""


class Difference(NamedTuple):
    """What was added to one chunk of a copy."""

    codec: str
    payload: Payload
    context: Context


class LazyDifference:
    """`first - second` of two contiguous NumPy arrays, as a value to push that is never held in memory as a whole.

    An encoder slices it chunk by chunk, as a flat array. To all other code it is an array by `__array__`.
    """

    def __init__(self, first: Array, second: Array) -> None:
        self.shape = first.shape
        self.size = first.size
        self.dtype = first.dtype
        self._first = first.reshape(-1)
        self._second = second.reshape(-1)

    def __getitem__(self, part: slice) -> Array:
        return kernels_for("outer", self._first).subtract(self._first[part], self._second[part])

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> Array:
        return np.asarray(self[:], dtype).reshape(self.shape)

    def evaluate(self) -> tuple[Array, float]:
        """Return the flat difference as float32 and its largest magnitude, from one pass over both arrays."""
        found: tuple[Array, float] = kernels_for("outer", self._first).difference(self._first, self._second)
        return found

    @cached_property
    def norm(self) -> float:
        """The l2 norm, up to rounding. It is infinite if squares overflow float32."""
        return math.sqrt(kernels_for("outer", self._first).squared_distance(self._first, self._second))


def copy_past_caches(source: Array, target: Array) -> None:
    """Copy a host array into another that will not be read soon; a large one bypasses the caches."""
    kernels_for("outer", target).copy(source, target)


def encode_difference(difference: Array | LazyDifference, codec: Codec, ctx: Context) -> Payload | None:
    """Encode what copies lack, or return None: the array then has to travel raw.

    None is returned if the difference is not finite, if it exceeds the range of the codec or of the copies, or if its
    encoding is not smaller than the array.

    Args:
        difference: 1-d, `ctx.n` elements, float32 or float64.
        ctx: `dtype` is that of the copies.
    """
    if isinstance(difference, LazyDifference):
        x, magnitude = difference.evaluate()
    else:
        x = as_float32(difference)
        magnitude = kernels_for("dense", x).max_abs(x)
    in_range = magnitude <= min(codec.largest, largest(ctx.dtype))  # False for NaN
    if ctx.n < 2 or not in_range:
        return None
    payload = checked(codec, codec.encode(x, None, ctx)[0], ctx)
    return payload if payload.nbytes < ctx.n * ctx.dtype.itemsize else None


def add_difference(copy: Array, codec: Codec, payload: Payload, ctx: Context, from_zero: bool = False) -> None:
    """copy += the decoded difference, in place.

    Args:
        copy: 1-d, `ctx.n` elements of any floating point type.
        from_zero: the payload is the difference to zeros, whatever the copy holds.

    Raises:
        PayloadError: the bytes break the codec's format; the copy is unchanged.
    """
    opened = codec.open(payload, ctx)
    wide: np.ndarray[Any, Any] = copy if copy.dtype in WIDE else kernels_for("outer", copy).widen(copy)
    with np.errstate(over="ignore"):
        (codec.write if from_zero else codec.add)(opened, wide)
    if wide is not copy:
        kernels_for("outer", copy).narrow(wide, copy)
