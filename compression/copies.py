"""Keeps the copies of one array in several processes bit-identical, by sending encoded differences.

The owner of the array keeps a copy too. It encodes the difference between the array and that copy. Every process,
including the owner, then adds the decoded difference with `add_difference`. So the owner knows exactly which values the
others hold, and the compression error becomes part of the next difference.
"""

from __future__ import annotations

import math
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np

from kvstore.compression.codec import Array, Codec, Context, Payload
from kvstore.compression.conversions import as_float32, largest
from kvstore.compression.kernels.choose import kernels_for
from kvstore.compression.plugins import normalize_payload

WIDE = (np.float32, np.float64)
"""The dtypes of copies to which a difference is added directly. Narrower copies are converted to float32 and back."""


class EncodedDifference(NamedTuple):
    """An encoded difference that was added to one chunk of a copy, with the codec's name and the chunk's context."""

    codec: str
    payload: Payload
    context: Context


class LazyDifference:
    """The difference `first - second` of two contiguous NumPy arrays, computed only when it is sliced.

    An encoder slices it chunk by chunk as a flat array, so a push never holds the whole difference in memory. Other
    code can convert it to an array of the original shape through `__array__`.
    """

    def __init__(self, first: Array, second: Array) -> None:
        """Keep flat views of both arrays, and the shape, size and dtype of `first`. Nothing is copied or computed."""
        self.shape = first.shape
        self.size = first.size
        self.dtype = first.dtype
        self._first = first.reshape(-1)
        self._second = second.reshape(-1)

    def __getitem__(self, part: slice) -> Array:
        """Compute a slice of the flattened difference, in the arrays' dtype."""
        return kernels_for("outer", self._first).subtract(self._first[part], self._second[part])

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> Array:
        """Compute the whole difference, in the arrays' shape."""
        return np.asarray(self[:], dtype).reshape(self.shape)

    def evaluate(self) -> tuple[Array, float]:
        """Return the flat difference as float32 and its largest magnitude, from one pass over both arrays."""
        result: tuple[Array, float] = kernels_for("outer", self._first).difference(self._first, self._second)
        return result

    @cached_property
    def norm(self) -> float:
        """The L2 norm of the difference, up to rounding. It is infinite if a square overflows float32."""
        return math.sqrt(kernels_for("outer", self._first).squared_distance(self._first, self._second))


def copy_past_caches(source: Array, target: Array) -> None:
    """Copy a host array into a `target` that will not be read soon. A large copy bypasses the CPU's caches."""
    kernels_for("outer", target).copy(source, target)


def encode_difference(difference: Array | LazyDifference, codec: Codec, ctx: Context) -> Payload | None:
    """Encode the difference between a chunk and its copies. Return None if the chunk must be sent uncompressed.

    That is so if the difference has a single element, is not finite, or exceeds the range of the codec or of the
    copies' dtype, and if the payload is not smaller than the uncompressed chunk.

    Args:
        difference: A 1-d float32 or float64 array of `ctx.n` elements.
        ctx: The chunk's context, whose `dtype` is the dtype of the copies.
    """
    if isinstance(difference, LazyDifference):
        x, magnitude = difference.evaluate()
    else:
        x = as_float32(difference)
        magnitude = kernels_for("dense", x).max_abs(x)

    in_range = magnitude <= min(codec.largest, largest(ctx.dtype))  # This is False for NaN.
    if ctx.n < 2 or not in_range:
        return None

    payload = normalize_payload(codec, codec.encode(x, None, ctx)[0], ctx)
    return payload if payload.nbytes < ctx.n * ctx.dtype.itemsize else None


def add_difference(copy: Array, codec: Codec, payload: Payload, ctx: Context, from_zero: bool = False) -> None:
    """Decode a difference and add it to `copy` in place.

    Args:
        copy: A 1-d array of `ctx.n` elements of any floating-point dtype. A narrow dtype is added to in float32.
        from_zero: Overwrite `copy` instead, because the payload encodes a difference from zeros.

    Raises:
        PayloadError: The bytes violate the codec's format. The copy is unchanged.
    """
    opened = codec.open(payload, ctx)

    # Decode into `copy` itself if it is float32 or float64, and otherwise into a float32 array that is written back.
    wide: np.ndarray[Any, Any] = copy if copy.dtype in WIDE else kernels_for("outer", copy).widen(copy)
    with np.errstate(over="ignore"):
        decode = codec.write if from_zero else codec.add
        decode(opened, wide)
    if wide is not copy:
        kernels_for("outer", copy).narrow(wide, copy)
