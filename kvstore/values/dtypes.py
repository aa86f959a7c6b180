"""The dtypes that a store can hold: their names, their accumulator types, and their bytes on the wire."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

import ml_dtypes
import numpy as np

from kvstore.errors import ArrayError, PayloadError
from kvstore.shared_types import Frame, Key

type NDArray = np.ndarray[Any, Any]
type DType = np.dtype[Any]

_NAMES = (
    *("float16", "float32", "float64", "int8", "int16", "int32", "int64"),
    *("uint8", "uint16", "uint32", "uint64", "bool"),
)
DTYPES: Mapping[str, DType] = {
    "bfloat16": np.dtype(ml_dtypes.bfloat16),
    **{name: np.dtype(name) for name in _NAMES},
}
"""Every supported dtype by name. 'bfloat16' comes from ml_dtypes."""

_WIDE: Mapping[DType, DType] = {DTYPES[name]: DTYPES["float32"] for name in ("float16", "bfloat16")}
_FLOAT = frozenset((*_WIDE, DTYPES["float32"], DTYPES["float64"]))


def named_dtype(name: str, key: Key) -> DType:
    """Return the supported dtype with this name, in native byte order, or raise ArrayError that names `key`."""
    if name not in DTYPES:
        allowed = ", ".join(sorted(DTYPES))
        text = f"the array for key {key!r} has dtype {name}, which cannot be stored; supported dtypes: {allowed}"
        raise ArrayError(text, key=key)
    return DTYPES[name]


_KNOWN: Mapping[DType, DType] = {dtype: dtype for dtype in DTYPES.values()}


def stored_dtype(dtype: DType, key: Key) -> DType:
    """Return `dtype` in native byte order, or raise ArrayError if the store does not support it."""
    # `_KNOWN` avoids the slow `dtype.name`.
    return _KNOWN.get(dtype) or named_dtype(dtype.name, key)


def is_float(dtype: DType) -> bool:
    """Return whether `dtype` is a floating-point type, including bfloat16. Only these can be compressed."""
    return dtype in _FLOAT


def accumulator(dtype: DType) -> DType:
    """Return the type in which a store keeps sums and values: float32 for half precision, else the type itself."""
    return _WIDE.get(dtype, dtype)


def rounded(array: NDArray, dtype: DType) -> NDArray:
    """Return a floating-point array converted to `dtype`, or the array itself if it already has that dtype.

    Half precision is reached through float32. Overflow gives infinity, without a warning.
    """
    if array.dtype == dtype:
        return array
    with np.errstate(over="ignore"):
        return array.astype(accumulator(dtype), copy=False).astype(dtype, copy=False)


def as_bytes_view(flat: NDArray) -> memoryview:
    """Return the raw little-endian bytes of a contiguous array, shape (nbytes,), sharing its memory where possible."""
    if sys.byteorder == "big":
        flat = flat.byteswap()

    # View through uint8, because the buffer protocol has no bfloat16, and `memoryview.cast` refuses empty arrays.
    return flat.reshape(-1).view(np.uint8).data


def from_bytes(frame: Frame, dtype: DType) -> NDArray:
    """Return the flat array of `dtype` whose little-endian bytes are `frame`.

    It shares the frame's memory, and is read-only if the frame is. Raise PayloadError if the length is not a multiple
    of the element size.
    """
    size = len(frame) if not isinstance(frame, memoryview) else frame.nbytes
    if size % dtype.itemsize:
        raise PayloadError(f"{size} bytes are not a whole number of {dtype.name} elements of {dtype.itemsize} bytes")
    flat = np.frombuffer(frame, np.uint8).view(dtype) if size else np.empty(0, dtype)
    return flat.byteswap() if sys.byteorder == "big" else flat
