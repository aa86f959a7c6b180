"""The kernels of `outer` for bfloat16. NumPy converts that type one element at a time, and numba does not know it.

A bfloat16 is the upper half of a float32, so these kernels take its bits as uint16. They round after each operation,
as the reference does.
"""

from __future__ import annotations

from typing import TypeAlias

import numpy as np
from ml_dtypes import bfloat16
from numpy.typing import NDArray

from kvstore.compression.codec import Array
from kvstore.compression.kernels.cpu.pointers import add_in_any_order, float32, jit, read, uint32, write
from kvstore.compression.kernels.reference.twobit import Floats

Bits: TypeAlias = NDArray[np.uint16]

_PIECE = 16384  # elements that are summed as float32
_MAGNITUDE = 0x7FFFFFFF
_INFINITY = 0x7F800000
_LARGEST = 0x7F7F0000
_QUIET_NAN = 0x7FC00000
_SIGN = 0x80000000
_UPPER_HALF = 0xFFFF0000


@jit
def _widen(bits: np.uint16) -> np.float32:
    return np.uint32(uint32(bits) << uint32(16)).view(np.float32)


@jit
def _round(value: np.float32) -> np.float32:
    """Return the nearest bfloat16, or the even one of two."""
    bits = np.float32(value).view(np.uint32)
    is_odd = uint32(uint32(bits >> uint32(16)) & uint32(1))
    rounded = uint32(uint32(bits + uint32(uint32(0x7FFF) + is_odd)) & uint32(_UPPER_HALF))
    if value != value:  # the addition could turn a NaN into infinity or zero
        rounded = uint32(uint32(bits & uint32(_SIGN)) | uint32(_QUIET_NAN))
    return np.uint32(rounded).view(np.float32)


@jit
def _narrow_one(value: np.float32) -> np.uint16:
    return np.uint16(np.float32(_round(value)).view(np.uint32) >> uint32(16))


@jit
def _squared_distance(first: Bits, second: Bits) -> float:
    total = 0.0
    for start in range(0, len(first), _PIECE):
        a = first[start : start + _PIECE]
        b = second[start:]
        part = float32(0)
        for i in range(len(a)):
            value = _round(_widen(a[i]) - _widen(b[i]))
            part = add_in_any_order(part, value * value)
        total += part
    return total


@jit
def _difference(first: Floats, second: Bits, out: Floats) -> np.float32:
    largest = uint32(0)
    for i in range(len(out)):
        out[i] = value = first[i] - _widen(second[i])
        largest = max(largest, uint32(np.float32(value).view(np.uint32) & uint32(_MAGNITUDE)))
    return np.uint32(largest).view(np.float32)


@jit
def _subtract(first: Bits, second: Bits, out: Bits) -> None:
    for i in range(len(out)):
        out[i] = _narrow_one(_widen(first[i]) - _widen(second[i]))


@jit
def _rebase(current: Bits, origin: Bits, base: Bits) -> None:
    for i in range(len(current)):
        current[i] = _narrow_one(_widen(base[i]) + _round(_widen(current[i]) - _widen(origin[i])))


@jit
def _narrow(wide: Floats, out: Bits) -> None:
    for i in range(len(out)):
        bits = np.float32(wide[i]).view(np.uint32)
        magnitude = uint32(bits & uint32(_MAGNITUDE))
        if (magnitude > uint32(_LARGEST)) & (magnitude < uint32(_INFINITY)):
            bits = uint32(uint32(bits & uint32(_SIGN)) | uint32(_LARGEST))
        out[i] = _narrow_one(np.uint32(bits).view(np.float32))


@jit
def _widen_all(bits: Bits, out: Floats) -> None:
    for i in range(len(out)):
        out[i] = _widen(bits[i])


@jit
def _round_all(wide: Floats, out: Floats) -> None:
    for i in range(len(out)):
        out[i] = _round(wide[i])


@jit
def _keep_remainder(master: Floats, rounded: Floats, value: Bits, out: Floats) -> None:
    for i in range(len(out)):
        wide = _widen(value[i])
        kept = (master[i] - rounded[i]) + wide
        out[i] = kept if _round(kept) == wide else wide


def _bits(array: Array, size: int) -> Bits:
    return read(array.reshape(-1), bfloat16, size).view(np.uint16)


def squared_distance(first: Array, second: Array) -> float:
    return float(_squared_distance(_bits(first, first.size), _bits(second, first.size)))


def difference(first: Array, second: Array) -> tuple[Array, float]:
    """`first` is float32."""
    out = np.empty(first.size, np.float32)
    return out, float(_difference(read(first, np.float32, out.size), _bits(second, out.size), out))


def subtract(first: Array, second: Array) -> Array:
    out = np.empty(first.size, np.uint16)
    _subtract(_bits(first, out.size), _bits(second, out.size), out)
    return out.view(bfloat16).reshape(first.shape)


def rebase(current: Array, origin: Array, base: Array) -> None:
    size = current.size
    _rebase(write(current.reshape(-1), bfloat16, size).view(np.uint16), _bits(origin, size), _bits(base, size))


def narrow(wide: Array, target: Array) -> None:
    _narrow(read(wide, np.float32, target.size), write(target, bfloat16, target.size).view(np.uint16))


def widen(array: Array) -> Array:
    out = np.empty(array.size, np.float32)
    _widen_all(_bits(array, out.size), out)
    return out.reshape(array.shape)


def rounded(wide: Array) -> Array:
    out = np.empty(wide.size, np.float32)
    _round_all(read(wide, np.float32, out.size), out)
    return out


def keep_remainder(master: Array, rounded: Array, value: Array) -> Array:
    out = np.empty(master.size, np.float32)
    _keep_remainder(
        read(master, np.float32, out.size), read(rounded, np.float32, out.size), _bits(value, out.size), out
    )
    return out
