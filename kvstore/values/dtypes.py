"""The element types a store holds: their names, their accumulators, their bytes on the wire."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any, TypeAlias

import ml_dtypes
import numpy as np

from kvstore.errors import ArrayError, PayloadError
from kvstore.shared_types import Frame, Key

NDArray: TypeAlias = np.ndarray[Any, Any]
DType: TypeAlias = np.dtype[Any]

_NAMES = (
    *("float16", "float32", "float64", "int8", "int16", "int32", "int64"),
    *("uint8", "uint16", "uint32", "uint64", "bool"),
)
DTYPES: Mapping[str, DType] = {
    "bfloat16": np.dtype(ml_dtypes.bfloat16),
    **{name: np.dtype(name) for name in _NAMES},
}
"""Every supported element type by name; 'bfloat16' is that of ml_dtypes."""

_WIDE: Mapping[DType, DType] = {DTYPES[name]: DTYPES["float32"] for name in ("float16", "bfloat16")}
_FLOAT = frozenset((*_WIDE, DTYPES["float32"], DTYPES["float64"]))


def named_dtype(name: str, key: Key) -> DType:
    """Return the element type of that name, in native byte order. Raises ArrayError: it cannot be stored."""
    if name not in DTYPES:
        allowed = ", ".join(sorted(DTYPES))
        text = f"the array for key {key!r} has dtype {name}, which cannot be stored; supported dtypes: {allowed}"
        raise ArrayError(text, key=key)
    return DTYPES[name]


_KNOWN: Mapping[DType, DType] = {dtype: dtype for dtype in DTYPES.values()}


def stored_dtype(dtype: DType, key: Key) -> DType:
    """Return `dtype` in native byte order; raises as `named_dtype`. `_KNOWN` avoids the slow `dtype.name`."""
    return _KNOWN.get(dtype) or named_dtype(dtype.name, key)


def is_float(dtype: DType) -> bool:
    """Is this a floating point type (bfloat16 included)? Only those can be compressed."""
    return dtype in _FLOAT


def accumulator(dtype: DType) -> DType:
    """Return the type in which a store keeps sums and values: float32 for half precision, else the type itself."""
    return _WIDE.get(dtype, dtype)


def rounded(array: NDArray, dtype: DType) -> NDArray:
    """Return a floating-point array in this dtype, without a copy if it has it already."""
    if array.dtype == dtype:
        return array
    with np.errstate(over="ignore"):
        return array.astype(accumulator(dtype), copy=False).astype(dtype, copy=False)


def as_bytes_view(flat: NDArray) -> memoryview:
    """Return the raw little-endian bytes of a contiguous array, shape (nbytes,), sharing its memory where possible."""
    if sys.byteorder == "big":
        flat = flat.byteswap()
    # Through uint8: the buffer protocol knows no bfloat16, and memoryview.cast no empty arrays.
    return flat.reshape(-1).view(np.uint8).data


def from_bytes(frame: Frame, dtype: DType) -> NDArray:
    """Return the flat array whose `as_bytes_view` is `frame`; read-only if the frame is, sharing its memory.

    Raises PayloadError: the length is no multiple of the element size.
    """
    size = len(frame) if not isinstance(frame, memoryview) else frame.nbytes
    if size % dtype.itemsize:
        raise PayloadError(f"{size} bytes are not a whole number of {dtype.name} elements of {dtype.itemsize} bytes")
    flat = np.frombuffer(frame, np.uint8).view(dtype) if size else np.empty(0, dtype)
    return flat.byteswap() if sys.byteorder == "big" else flat
