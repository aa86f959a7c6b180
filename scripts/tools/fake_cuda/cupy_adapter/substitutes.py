"""NumPy in place of the libraries that exist only as machine code: Thrust's sorts, cuBLAS and cuSOLVER.

Each call appears in the trace as one launch, whose name begins with `substitute_`. Other functions of those libraries
raise CuPy's error for a missing library or driver.
"""

from __future__ import annotations

import ctypes
import math
import sys
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from scripts.tools.fake_cuda import cupy_trace


def install(cupy: Any) -> None:
    cupy.cuda.thrust.sort, cupy.cuda.thrust.argsort = sort, argsort
    cupy.ndarray.partition, cupy.ndarray.argpartition = partition, argpartition
    cupy.matmul = cupy.ndarray.__matmul__ = matmul
    cupy.linalg.qr = qr


def sort(dtype: Any, data: int, _keys: int, shape: Sequence[int], descending: bool = False) -> None:
    """Thrust's sort along the last axis, which `cupy.sort` calls."""
    _refuse_descending(descending)
    _trace("sort")
    _memory(data, dtype, shape).sort(kind="stable")


def argsort(dtype: Any, indices: int, data: int, _keys: int, shape: Sequence[int], descending: bool = False) -> None:
    """The same for `cupy.argsort`."""
    _refuse_descending(descending)
    _trace("argsort")
    _memory(indices, np.int64, shape)[...] = _memory(data, dtype, shape).argsort(kind="stable")


def partition(array: Any, kth: Any, axis: int = -1) -> None:
    """Sort, as CuPy does unless `kth` is small. Its kernel for that case needs the lanes of a warp in lockstep."""
    _check_positions(kth, array.shape[axis])
    array.sort(axis=axis)


def argpartition(array: Any, kth: Any, axis: int | None = -1) -> Any:
    """The same for the indices."""
    _check_positions(kth, array.size if axis is None else array.shape[axis])
    return array.argsort(axis=axis)


def matmul(left: Any, right: Any, out: Any = None) -> Any:
    """`cupy.matmul` and the operator `@`."""
    _trace("matmul")
    with np.errstate(all="ignore"):
        product = _on_device(_on_host(left) @ _on_host(right))
    if out is None:
        return product
    out[...] = product
    return out


def qr(matrix: Any) -> tuple[Any, Any]:
    """`cupy.linalg.qr`, in its default mode."""
    _trace("qr")
    q, r = np.linalg.qr(_on_host(matrix))
    return _on_device(q), _on_device(r)


def _check_positions(kth: Any, length: int) -> None:
    if not all(-length <= position < length for position in np.atleast_1d(kth)):
        raise ValueError(f"kth(={kth}) out of bounds {length}")


def _refuse_descending(descending: bool) -> None:
    if descending:
        raise NotImplementedError("the substitute for Thrust sorts only in ascending order")


def _trace(name: str) -> None:
    cuda = sys.modules["cupy"].cuda
    cupy_trace.emit(cupy_trace.Launch(cuda.Device().id, cuda.get_current_stream().ptr, f"substitute_{name}"))


def _memory(address: int, dtype: Any, shape: Sequence[int]) -> NDArray[Any]:
    """A view of contiguous device memory. Unlike a copy, it does not appear in the trace."""
    size = math.prod(shape) * np.dtype(dtype).itemsize
    return np.frombuffer((ctypes.c_char * size).from_address(address) if size else bytearray(), dtype).reshape(shape)


def _on_host(array: Any) -> NDArray[Any]:
    cupy = sys.modules["cupy"]
    if not isinstance(array, cupy.ndarray):
        raise TypeError(f"Unsupported type {type(array)}")
    if array.device.id != cupy.cuda.Device().id:
        raise ValueError(f"the array is on device {array.device.id}, but the current one is {cupy.cuda.Device().id}")
    contiguous = cupy.ascontiguousarray(array)
    return _memory(contiguous.data.ptr, array.dtype, array.shape).copy()


def _on_device(values: NDArray[Any]) -> Any:
    array = sys.modules["cupy"].empty(values.shape, values.dtype)
    _memory(array.data.ptr, array.dtype, array.shape)[...] = values
    return array
