"""Converts arrays to another type or device without NumPy's warnings, and computes their norm."""

from __future__ import annotations

import math
import sys
from functools import cache
from typing import Any

import ml_dtypes
import numpy as np

from kvstore.compression.codec import Array


def as_float32(x: Array) -> Array:
    """Return x as float32, without a copy if it is that already. Values that are too large become infinity."""
    if x.dtype == np.float32:
        return x
    with np.errstate(over="ignore"):
        return x.astype(np.float32)


@cache
def largest(dtype: np.dtype[Any]) -> float:
    """Return the largest finite value of a floating-point dtype, including bfloat16."""
    finfo: Any = ml_dtypes.finfo
    return float(finfo(dtype).max)


def saturated(x: Array, dtype: np.dtype[Any]) -> Array:
    """Return a copy of `x` in `dtype`, with finite values clamped to its range. NaN and infinity are kept."""
    if dtype.itemsize < x.dtype.itemsize:
        limit = largest(dtype)
        x = np.where(np.isfinite(x), x.clip(-limit, limit), x)
    return x.astype(dtype)


def is_tensor(value: Any) -> bool:
    """Return whether this is exactly a `torch.Tensor` or `Parameter`, not a subclass, without importing PyTorch."""
    if type(value).__module__.partition(".")[0] != "torch":
        return False
    torch = sys.modules["torch"]
    return type(value) in (torch.Tensor, torch.nn.Parameter)


def is_cupy(value: object) -> bool:
    """Return whether this is a CuPy array, without importing CuPy."""
    cupy: Any = sys.modules.get("cupy")
    return cupy is not None and isinstance(value, cupy.ndarray)


def on_host(value: Any) -> Array:
    """Return an array, tensor or number as a NumPy array in host memory. A PyTorch tensor becomes float32.

    A CuPy array is copied on the current stream of its own device, and so after the work that writes it. CuPy's `get`,
    `asnumpy`, `tolist` and `float` use the stream of the current device, so call them only if that is the array's
    device.
    """
    if type(value) is np.ndarray:
        return value
    if is_tensor(value):
        return value.detach().cpu().float().numpy()
    if is_cupy(value):
        with value.device:
            return value.get()
    return value.get() if hasattr(value, "get") else np.asarray(value)


def moved_to(like: Array, array: Array) -> Array:
    """Return `array` on the device of `like`, the host or a CUDA device. It is not copied if it is already there."""
    if isinstance(like, np.ndarray):
        return on_host(array)
    from kvstore.compression.kernels.cuda.device import moved  # `like` is a CuPy array, so CuPy is installed.

    return moved(array if type(array) is type(like) else on_host(array), like.device.id)


def empty_bytes(n: int, like: Array) -> Array:
    """Return an uninitialized uint8 array of `n` elements on the device of `like`."""
    if isinstance(like, np.ndarray):
        return np.empty(n, np.uint8)
    with like.device:
        return np.empty(n, np.uint8, like=like)


def norm(x: Array, step: int) -> float:
    """Return the L2 norm of a flat array. Squares are summed in float64, `step` elements at a time."""
    squares = (float(np.square(x[start : start + step], dtype=np.float64).sum()) for start in range(0, x.size, step))
    return math.sqrt(sum(squares))
