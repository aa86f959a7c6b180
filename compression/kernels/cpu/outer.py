"""The kernels of `reference/outer` in numba, each in a single pass. Types other than float32 and bfloat16 use it."""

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

_PIECE = 16384  # elements that are summed as float32
_LINE = 16  # elements of a cache line
_LEAST_STREAMED = 65536


@jit
def _squared_distance(first: Floats, second: Floats) -> float:
    total = 0.0
    for start in range(0, len(first), _PIECE):
        a = first[start : start + _PIECE]
        b = second[start:]
        part = float32(0)
        for i in range(len(a)):
            part = add_in_any_order(part, (a[i] - b[i]) * (a[i] - b[i]))
        total += part
    return total


@jit
def _difference(first: Floats, second: Floats, out: Floats) -> np.float32:
    largest = uint32(0)
    for i in range(len(out)):
        out[i] = value = first[i] - second[i]
        largest = max(largest, uint32(np.float32(value).view(np.uint32) & uint32(0x7FFFFFFF)))
    return np.uint32(largest).view(np.float32)


@jit
def _rebase(current: Floats, origin: Floats, base: Floats) -> None:
    for i in range(len(current)):
        current[i] = base[i] + (current[i] - origin[i])


@routine
def _stream_line(source: Memory, target: Memory, start: Scalar) -> None:
    for i in range(0, _LINE, LANES):
        (target + start).stream(i, (source + start)[i])


@routine
def _fence(target: Memory) -> None:
    target.fence()


@jit
def _copy(source: Floats, target: Floats) -> None:
    """Whole cache lines bypass the caches, so the processor does not read them before it overwrites them."""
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
    for i in range(len(value)):
        momentum[i] = moved = momentum[i] * factor + grad[i]
        new[i] = value[i] - (grad[i] + moved * factor) * rate


def squared_distance(first: Array, second: Array) -> float:
    if first.dtype == second.dtype == bfloat16:
        return bfloat.squared_distance(first, second)
    if first.dtype != np.float32:
        return reference.squared_distance(first, second)
    return float(_squared_distance(read(first, np.float32, first.size), read(second, np.float32, first.size)))


def difference(first: Array, second: Array) -> tuple[Array, float]:
    if first.dtype == np.float32 and second.dtype == bfloat16:
        return bfloat.difference(first, second)
    if not first.dtype == second.dtype == np.float32:
        return reference.difference(first, second)
    out = np.empty(first.size, np.float32)
    return out, float(_difference(read(first, np.float32, out.size), read(second, np.float32, out.size), out))


def subtract(first: Array, second: Array) -> Array:
    if first.dtype == second.dtype == bfloat16:
        return bfloat.subtract(first, second)
    return reference.subtract(first, second)


def rebase(current: Array, origin: Array, base: Array) -> None:
    if current.dtype == origin.dtype == base.dtype == bfloat16:
        bfloat.rebase(current, origin, base)
    elif current.dtype == origin.dtype == base.dtype == np.float32:
        inputs = (read(array.reshape(-1), np.float32, current.size) for array in (origin, base))
        _rebase(write(current.reshape(-1), np.float32, current.size), *inputs)
    else:
        reference.rebase(current, origin, base)


def narrow(wide: Array, target: Array) -> None:
    if target.dtype == bfloat16 and target.flags.carray:
        bfloat.narrow(wide, target)
    else:
        reference.narrow(wide, target)


def widen(array: Array) -> Array:
    if array.dtype == bfloat16 and array.flags.c_contiguous:
        return bfloat.widen(array)
    return reference.widen(array)


def round_to(wide: Array, dtype: np.dtype[Any]) -> Array:
    if wide.dtype == np.float32 and dtype == bfloat16:
        return bfloat.rounded(wide)
    return reference.round_to(wide, dtype)


def keep_remainder(master: Array, rounded: Array, value: Array) -> Array:
    if master.dtype == rounded.dtype == np.float32 and value.dtype == bfloat16:
        return bfloat.keep_remainder(master, rounded, value)
    return reference.keep_remainder(master, rounded, value)


def copy(source: Array, target: Array) -> None:
    large = target.size >= _LEAST_STREAMED and source.dtype == target.dtype == np.float32 and target.flags.carray
    if large and not np.may_share_memory(source, target):
        _copy(read(np.asarray(source).reshape(-1), np.float32, target.size), np.asarray(target).reshape(-1))
    else:
        reference.copy(source, target)


def nesterov(value: Array, grad: Array, momentum: Array, factor: Array, rate: Array) -> Array:
    if not (value.dtype == grad.dtype == momentum.dtype == np.float32 and momentum.flags.carray):
        return reference.nesterov(value, grad, momentum, factor, rate)
    n = value.size
    new = np.empty(value.size, np.float32)
    _nesterov(read(value, np.float32, n), read(grad, np.float32, n), write(momentum, np.float32, n), factor, rate, new)
    return new
