"""The kernels of `outer` for bfloat16. NumPy converts that type one element at a time, and numba does not know it.

A bfloat16 is the upper half of a float32, so these kernels take its bits as uint16. They round after each operation,
as the reference does.
"""

from __future__ import annotations

import numpy as np
from ml_dtypes import bfloat16
from numpy.typing import NDArray

from kvstore.compression.codec import Array
from kvstore.compression.kernels.cpu.pointers import add_in_any_order, float32, jit, read, uint32, write
from kvstore.compression.kernels.reference.twobit import Floats

type Bits = NDArray[np.uint16]

_PIECE = 16384
"""The number of elements that are summed in float32, before their sum is added to the float64 total."""

# Masks and bit patterns of float32. `_LARGEST` is the largest finite bfloat16.
_MAGNITUDE = 0x7FFFFFFF
_INFINITY = 0x7F800000
_LARGEST = 0x7F7F0000
_QUIET_NAN = 0x7FC00000
_SIGN = 0x80000000
_UPPER_HALF = 0xFFFF0000


@jit
def _widen(bits: np.uint16) -> np.float32:
    """Convert the bits of a bfloat16 to a float32, by shifting them into its upper half."""
    return np.uint32(uint32(bits) << uint32(16)).view(np.float32)


@jit
def _round(value: np.float32) -> np.float32:
    """Round a float32 to the nearest bfloat16, ties to even, and return it as a float32. NaN stays NaN."""
    bits = np.float32(value).view(np.uint32)

    # Adding just under half a unit, plus 1 if the last kept bit is odd, makes truncation round ties to even.
    is_odd = uint32(uint32(bits >> uint32(16)) & uint32(1))
    rounded = uint32(uint32(bits + uint32(uint32(0x7FFF) + is_odd)) & uint32(_UPPER_HALF))
    if value != value:  # The addition could turn a NaN into infinity or zero.
        rounded = uint32(uint32(bits & uint32(_SIGN)) | uint32(_QUIET_NAN))
    return np.uint32(rounded).view(np.float32)


@jit
def _narrow_one(value: np.float32) -> np.uint16:
    """Round a float32 to the nearest bfloat16, and return its 16 bits."""
    return np.uint16(np.float32(_round(value)).view(np.uint32) >> uint32(16))


@jit
def _squared_distance(first: Bits, second: Bits) -> float:
    """Return the sum of the squared differences of two bfloat16 arrays. Each difference is rounded to bfloat16."""
    total = 0.0
    for start in range(0, len(first), _PIECE):
        a = first[start : start + _PIECE]
        b = second[start:]
        partial_sum = float32(0)
        for i in range(len(a)):
            value = _round(_widen(a[i]) - _widen(b[i]))
            partial_sum = add_in_any_order(partial_sum, value * value)
        total += partial_sum
    return total


@jit
def _difference(first: Floats, second: Bits, out: Floats) -> np.float32:
    """Write float32 `first` minus bfloat16 `second` to `out`, and return the largest magnitude, or NaN if any is."""
    largest = uint32(0)
    for i in range(len(out)):
        out[i] = value = first[i] - _widen(second[i])

        # Magnitudes are ordered like their bits, with NaN above infinity.
        largest = max(largest, uint32(np.float32(value).view(np.uint32) & uint32(_MAGNITUDE)))
    return np.uint32(largest).view(np.float32)


@jit
def _subtract(first: Bits, second: Bits, out: Bits) -> None:
    """Write `first - second`, rounded to bfloat16, to `out`."""
    for i in range(len(out)):
        out[i] = _narrow_one(_widen(first[i]) - _widen(second[i]))


@jit
def _rebase(current: Bits, origin: Bits, base: Bits) -> None:
    """Set `current` to `base + (current - origin)` in place, rounding both operations to bfloat16."""
    for i in range(len(current)):
        current[i] = _narrow_one(_widen(base[i]) + _round(_widen(current[i]) - _widen(origin[i])))


@jit
def _narrow(wide: Floats, out: Bits) -> None:
    """Write float32 values to `out` as bfloat16. Finite values beyond its range become the largest finite one."""
    for i in range(len(out)):
        bits = np.float32(wide[i]).view(np.uint32)
        magnitude = uint32(bits & uint32(_MAGNITUDE))

        # A magnitude between the largest bfloat16 and infinity is clamped, keeping its sign.
        if (magnitude > uint32(_LARGEST)) & (magnitude < uint32(_INFINITY)):
            bits = uint32(uint32(bits & uint32(_SIGN)) | uint32(_LARGEST))
        out[i] = _narrow_one(np.uint32(bits).view(np.float32))


@jit
def _widen_all(bits: Bits, out: Floats) -> None:
    """Write the bfloat16 values with these bits to `out` as float32."""
    for i in range(len(out)):
        out[i] = _widen(bits[i])


@jit
def _round_all(wide: Floats, out: Floats) -> None:
    """Round each float32 to the nearest bfloat16, and write it to `out` as float32."""
    for i in range(len(out)):
        out[i] = _round(wide[i])


@jit
def _keep_remainder(master: Floats, rounded: Floats, value: Bits, out: Floats) -> None:
    """Write `value + (master - rounded)` to `out`, or `value` alone where that sum does not round back to it."""
    for i in range(len(out)):
        wide = _widen(value[i])
        kept = (master[i] - rounded[i]) + wide
        out[i] = kept if _round(kept) == wide else wide


def _bits(array: Array, size: int) -> Bits:
    """Return a flat, read-only uint16 view of a bfloat16 array. Raises ArrayError unless it has `size` elements."""
    return read(array.reshape(-1), bfloat16, size).view(np.uint16)


def squared_distance(first: Array, second: Array) -> float:
    """Return the squared L2 distance of two bfloat16 arrays, with each difference rounded to bfloat16."""
    return float(_squared_distance(_bits(first, first.size), _bits(second, first.size)))


def difference(first: Array, second: Array) -> tuple[Array, float]:
    """Return float32 `first` minus bfloat16 `second` as a new flat float32 array, and its largest magnitude."""
    out = np.empty(first.size, np.float32)
    return out, float(_difference(read(first, np.float32, out.size), _bits(second, out.size), out))


def subtract(first: Array, second: Array) -> Array:
    """Return `first - second` of two bfloat16 arrays, as a new bfloat16 array of the same shape."""
    out = np.empty(first.size, np.uint16)
    _subtract(_bits(first, out.size), _bits(second, out.size), out)
    return out.view(bfloat16).reshape(first.shape)


def rebase(current: Array, origin: Array, base: Array) -> None:
    """Set the contiguous bfloat16 array `current` to `base + (current - origin)`, in place."""
    size = current.size
    _rebase(write(current.reshape(-1), bfloat16, size).view(np.uint16), _bits(origin, size), _bits(base, size))


def narrow(wide: Array, target: Array) -> None:
    """Write flat float32 values to the bfloat16 array `target`, clamping finite values to its range."""
    _narrow(read(wide, np.float32, target.size), write(target, bfloat16, target.size).view(np.uint16))


def widen(array: Array) -> Array:
    """Return a float32 copy of a bfloat16 array, with the same shape."""
    out = np.empty(array.size, np.float32)
    _widen_all(_bits(array, out.size), out)
    return out.reshape(array.shape)


def rounded(wide: Array) -> Array:
    """Return a new flat float32 array with each element of `wide` rounded to the nearest bfloat16, ties to even."""
    out = np.empty(wide.size, np.float32)
    _round_all(read(wide, np.float32, out.size), out)
    return out


def keep_remainder(master: Array, rounded: Array, value: Array) -> Array:
    """Return the bfloat16 `value` as float32, plus the rounding remainder `master - rounded` of float32 arrays.

    The remainder is dropped for elements whose sum would round to a bfloat16 other than `value`.
    """
    out = np.empty(master.size, np.float32)
    _keep_remainder(
        read(master, np.float32, out.size), read(rounded, np.float32, out.size), _bits(value, out.size), out
    )
    return out
