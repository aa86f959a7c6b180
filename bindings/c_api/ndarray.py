"""The arrays of the C API: NumPy arrays that C code knows by a handle. `kvstore.h` says what each function does.

These functions raise exceptions, which `calls` turns into the return value -1.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from cffi import FFI

from kvstore.bindings.flat import numbers
from kvstore.errors import ArrayError, NotSupportedError, ParameterError
from kvstore.validation import wrong_parameter
from kvstore.values.dtypes import DTYPES, NDArray

CPU = 1
"""MXNet's `dev_type` of host memory."""
_ORDER = (
    *("float32", "float64", "float16", "uint8", "int32", "int8", "int64", "bool"),
    *("int16", "uint16", "uint32", "uint64", "bfloat16"),
)
CODES = {name: code for code, name in enumerate(_ORDER)}
"""The number of each dtype in C, an `MXDType`, by name."""

ffi = FFI()
_arrays: dict[int, tuple[NDArray, Any]] = {}
"""For each handle, the array and a C copy of its shape."""


def address(pointer: Any, name: str) -> Any:
    """Return the pointer; raise ParameterError with the argument's `name` if it is NULL."""
    if pointer == ffi.NULL:
        raise ParameterError(f"{name} is NULL", parameter=name, given="NULL")
    return pointer


def number(handle: Any) -> int:
    """Return the integer value of a handle, which C holds as a `void *`."""
    return int(ffi.cast("uintptr_t", handle))


def array_of(handle: Any) -> NDArray:
    """Return the array of a handle; raise ParameterError if there is none."""
    return _entry(handle)[0]


def handle_of(array: NDArray) -> Any:
    """Return a new handle, a `void *`, of a C-contiguous array, which is kept until it is freed."""
    handle = next(numbers)
    _arrays[handle] = array, ffi.new("uint32_t[]", array.shape)
    return ffi.cast("void *", handle)


def forget(handle: Any) -> None:
    """Free a handle, unless it has already been freed."""
    _arrays.pop(number(handle), None)


def _entry(handle: Any) -> tuple[NDArray, Any]:
    """Return the array of a handle and its C shape. Raise ParameterError if the handle is unknown or freed."""
    entry = _arrays.get(number(handle))
    if entry is None:
        raise wrong_parameter("NDArray", "handle", number(handle), "the handle of an array that has not been freed")
    return entry


def MXNDArrayCreateEx(
    shape: Any, ndim: int, dev_type: int, dev_id: int, delay_alloc: int, dtype: int, out: Any
) -> None:
    """Create an array of zeros in host memory, and write its handle to `out`.

    `dev_id` and `delay_alloc` are ignored. Raises NotSupportedError for another `dev_type` than the CPU, and ArrayError
    for an invalid dtype or shape.
    """
    # This raises if `out` is NULL.
    address(out, "out")
    if dev_type != CPU:
        raise NotSupportedError(f"dev_type is {dev_type}, but this API supports only host memory (dev_type {CPU})")
    if not 0 <= dtype < len(_ORDER):
        raise ArrayError(f"dtype is {dtype}, which is not a valid type code; expected 0 to {len(_ORDER) - 1}")

    lengths = list(ffi.unpack(address(shape, "shape"), ndim)) if ndim else []
    try:
        array = np.zeros(lengths, DTYPES[_ORDER[dtype]])
    except (ValueError, MemoryError) as error:
        raise ArrayError(f"cannot create an array of shape {lengths}: {error}") from error
    out[0] = handle_of(array)


def MXNDArrayCreate(shape: Any, ndim: int, dev_type: int, dev_id: int, delay_alloc: int, out: Any) -> None:
    """Create a float32 array of zeros in host memory, and write its handle to `out`."""
    MXNDArrayCreateEx(
        shape=shape,
        ndim=ndim,
        dev_type=dev_type,
        dev_id=dev_id,
        delay_alloc=delay_alloc,
        dtype=CODES["float32"],
        out=out,
    )


def MXNDArrayFree(handle: Any) -> None:
    """Free the handle of an array. Raise ParameterError if it is unknown or already freed."""
    array_of(handle)  # This raises if the handle is unknown.
    del _arrays[number(handle)]


def MXNDArraySyncCopyFromCPU(handle: Any, data: Any, size: int) -> None:
    """Copy `size` elements from the C buffer `data` into the array. `size` must be the array's size."""
    array = _sized(handle, size)
    if size:
        ffi.memmove(_memory(array), address(data, "data"), array.nbytes)


def MXNDArraySyncCopyToCPU(handle: Any, data: Any, size: int) -> None:
    """Copy the array's elements into the C buffer `data`. `size` must be the array's size."""
    array = _sized(handle, size)
    if size:
        ffi.memmove(address(data, "data"), _memory(array), array.nbytes)


def MXNDArrayWaitToRead(handle: Any) -> None:
    """Only check the handle, because no operation is ever pending."""
    array_of(handle)


MXNDArrayWaitToWrite = MXNDArrayWaitToRead


def MXNDArrayWaitAll() -> None:
    """Do nothing, because no operation is ever pending."""


def MXNDArrayGetData(handle: Any, out_pdata: Any) -> None:
    """Write a pointer to the array's own memory, not to a copy, to `out_pdata`."""
    address(out_pdata, "out_pdata")[0] = _memory(array_of(handle))


def MXNDArrayGetShape(handle: Any, out_dim: Any, out_pdata: Any) -> None:
    """Write the number of dimensions to `out_dim`, and a pointer to the shape to `out_pdata`.

    The pointer stays valid until the handle is freed.
    """
    array, lengths = _entry(handle)

    # Check both pointers before writing to either.
    address(out_pdata, "out_pdata")
    address(out_dim, "out_dim")[0] = array.ndim
    out_pdata[0] = lengths


def MXNDArrayGetDType(handle: Any, out_dtype: Any) -> None:
    """Write the array's type code, from `CODES`, to `out_dtype`."""
    address(out_dtype, "out_dtype")[0] = CODES[array_of(handle).dtype.name]


def _sized(handle: Any, size: int) -> NDArray:
    """Return the array of a handle. Raise ArrayError unless it has `size` elements."""
    array = array_of(handle)
    if size != array.size:
        raise ArrayError(f"size is {size}, but the array has {array.size} elements, shape {array.shape}")
    return array


def _memory(array: NDArray) -> Any:
    """Return a `void *` to the array's first element."""
    return ffi.cast("void *", array.__array_interface__["data"][0])
