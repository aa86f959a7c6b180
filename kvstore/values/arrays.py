"""Converts between users' arrays, of whatever library, and NumPy.

No array library is imported up front: an object of CuPy, PyTorch or JAX proves that its library is loaded. Arrays of
other libraries are read through `__array_interface__`, `__array__`, `__cuda_array_interface__` or DLPack.
"""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import cache, lru_cache
from importlib import import_module
from typing import Any

import numpy as np

from kvstore.compression.conversions import is_cupy as is_cupy
from kvstore.compression.conversions import moved_to, on_host
from kvstore.compression.copies import LazyDifference
from kvstore.errors import ArrayError, KVStoreError, NotSupportedError
from kvstore.shared_types import Key
from kvstore.values.contribution import DevicePseudoGradient
from kvstore.values.dtypes import DTYPES, DType, NDArray, accumulator, is_float, named_dtype, stored_dtype
from kvstore.values.machine_sum import MachineSum

_KINDS = {"numpy": "numpy", "cupy": "cupy", "torch": "torch", "jax": "jax", "jaxlib": "jax"}
"""The `Template.kind` of an array class, by the top-level module that defines it."""
_PROTOCOLS = ("__array_interface__", "__array__", "__cuda_array_interface__", "__dlpack__")
_DLPACK_CPU = 1
_DLPACK_HOST = (_DLPACK_CPU, 3, 11, 13)  # Also memory that the host can address: pinned for CUDA or ROCm, and managed.
_NO_DEVICE = nullcontext()
_FAILURES = (TypeError, ValueError, RuntimeError, BufferError, OverflowError)
"""The exceptions that libraries raise for an array that they cannot convert."""


@dataclass(frozen=True)
class Template:
    """The description of an array without its values, which suffices to create another one like it.

    Attributes:
        kind: The library: 'numpy', 'cupy', 'torch', 'jax', 'other' (read by a protocol) or 'python' (numbers, lists).
        device: That library's device: a CuPy device number, a `torch.device` or a JAX sharding. None on the host.
    """

    shape: tuple[int, ...]
    dtype: DType
    kind: str = "numpy"
    device: Any = None
    row_sparse: bool = False
    """Whether it describes a row-sparse key."""

    @property
    def on_device(self) -> bool:
        """Whether its memory may be that of an accelerator: it has a `device` that is not PyTorch's CPU.

        So this is true for every CuPy array, and for a JAX array with a sharding, even on the CPU.
        """
        return self.device is not None and getattr(self.device, "type", None) != "cpu"


def is_array(value: object) -> bool:
    """Return whether `value` is an array of some library, rather than a number or a list.

    It is if it is a NumPy array, a tensor or a sparse array, or has an array protocol such as `__array__` or
    `__dlpack__`. NumPy scalars are not arrays.
    """
    if type(value) is np.ndarray or _is_plain_tensor(value):
        return True
    if isinstance(value, np.generic | int | float | list | tuple):
        return False
    return isinstance(value, np.ndarray) or any(hasattr(value, name) for name in _PROTOCOLS) or _is_sparse(value)


def is_immutable(value: object) -> bool:
    """Return whether `value` is an array that cannot be written to, which means a JAX array."""
    return is_array(value) and _kind(value, "") == "jax"


def is_out_of_memory(error: Exception) -> bool:
    """Return whether `error` says that the host or a GPU is out of memory.

    CuPy's error is a MemoryError. PyTorch has its own class, but raises RuntimeError for pinned memory, the driver and
    cuBLAS.
    """
    if isinstance(error, MemoryError) or type(error).__name__ == "OutOfMemoryError":
        return True
    is_foreign = isinstance(error, RuntimeError) and not isinstance(error, KVStoreError)  # Ours may quote another rank.
    return is_foreign and any(text in str(error) for text in ("out of memory", "ALLOC_FAILED"))


def describe(array: Any, key: Key) -> Template:
    """Return the `Template` of `array`: its shape, dtype, library and device, without copying its elements.

    Raises:
        ArrayError: It is not an array, or has a dtype that cannot be stored.
        NotSupportedError: It is a sparse array.
    """
    if isinstance(array, LazyDifference):
        return Template(array.shape, array.dtype)
    if isinstance(array, MachineSum | DevicePseudoGradient):
        return describe(array.array, key)

    kind = _kind(array, key)
    if kind in ("torch", "cupy", "jax"):
        device: Any = getattr(array, "sharding", None) if kind == "jax" else array.device
        dtype = named_dtype(str(array.dtype).removeprefix("torch."), key)
        return Template(tuple(array.shape), dtype, kind, int(device.id) if kind == "cupy" else device)
    host = _host(array, kind, key)
    return Template(host.shape, stored_dtype(host.dtype, key), kind)


def host_view(array: Any, key: Key, dtype: DType | None = None) -> NDArray:
    """Return `array` as a C-contiguous, aligned NumPy array in native byte order, without a copy where possible.

    Python numbers are converted to `dtype`, while arrays keep their own. This raises the errors of `describe`, and
    ArrayError for numbers that do not fit.
    """
    kind = _kind(array, key)
    host = _numbers(array, key, dtype) if kind == "python" else _host(array, kind, key)
    native = stored_dtype(host.dtype, key)
    if host.dtype != native:
        host = host.astype(native)
    return host if host.flags.c_contiguous and host.flags.aligned else host.copy()


def flattened(array: Any, key: Key, dtype: DType, on_device: bool) -> Any:
    """Return `array` as a flat, contiguous NumPy array. With `on_device`, a CuPy array stays on its device."""
    if on_device and _kind(array, key) == "cupy":
        with array.device:
            return import_module("cupy").ascontiguousarray(array).reshape(-1)
    return host_view(array, key, dtype).reshape(-1)


def check_match(template: Template, array: Any, key: Key, what: str) -> None:
    """Raise ArrayError unless the array has its key's shape and dtype. Python numbers need only fit that dtype."""
    if _is_exactly(array, template):
        return
    actual = describe(array, key)

    # Converting Python numbers raises if they do not fit the key's dtype.
    if actual.kind == "python":
        host_view(array, key, template.dtype)
        actual = replace(actual, dtype=template.dtype)

    if (actual.shape, actual.dtype) != (template.shape, template.dtype):
        name = template.dtype.name
        conversion = f".to(torch.{name})" if actual.kind == "torch" else f".astype('{name}')"
        raise _mismatch(template, actual, key, what, f"convert it with {conversion}")


def check_outs(outs: Iterable[tuple[Key, Iterable[Any]]], templates: Mapping[Key, Template]) -> None:
    """Raise ArrayError if an output array differs from its key's shape or dtype, or cannot be written."""
    for key, arrays in outs:
        template = templates[key]
        for out in arrays:
            if _is_exactly(out, template) and out.flags.carray:
                continue
            actual = check_writable(out, key)
            if (actual.shape, actual.dtype) != (template.shape, template.dtype):
                # Do not advise `astype` here: the pull would fill the temporary copy, not the user's array.
                raise _mismatch(template, actual, key, "out", f"allocate it with dtype {template.dtype.name}")


def _is_exactly(array: Any, template: Template) -> bool:
    """Return whether `array` is a plain NumPy array of this shape and dtype: the fast path for many small keys."""
    return type(array) is np.ndarray and array.shape == template.shape and array.dtype == template.dtype


def _mismatch(template: Template, found: Template, key: Key, what: str, advice: str) -> ArrayError:
    """Return the error for an array whose shape or dtype is not its key's. `advice` applies to a wrong dtype."""
    return ArrayError(
        f"{what} of key {key!r}: got shape {found.shape} of {found.dtype.name}, but the key has shape "
        f"{template.shape} of {template.dtype.name}; "
        + (advice if found.shape == template.shape else "both are fixed by `init`"),
        key=key,
    )


def check_writable(out: Any, key: Key) -> Template:
    """Return the `Template` of an output array, or raise ArrayError if it cannot be written in place.

    That is the case if it is not an array, is sparse, immutable or read-only, or has elements that share memory.
    """
    # This is the fast path for a model's tensors. A tensor with `is_neg` is a lazily negated view.
    if _is_plain_tensor(out) and out.is_contiguous() and not out.is_neg():
        return describe(out, key)

    if not is_array(out):
        raise ArrayError(f"out for key {key!r} is a {type(out).__name__}, not a writable array", key=key)
    if _is_sparse(out) and not isinstance(out, np.ndarray):
        raise ArrayError(f"out for key {key!r} is sparse: pass a dense array, or omit out and use the result", key=key)

    template = describe(out, key)
    if template.kind == "jax":
        raise ArrayError(
            f"out for key {key!r} is a jax array, which is immutable: use the value that pull returns", key=key
        )
    if template.kind == "torch" and out.device.type != "cpu":
        return template

    # Check the memory itself. A stride of 0, as in a broadcast view, makes several elements share one address.
    memory = out if template.kind == "cupy" else _target(out, template.kind, key)
    if template.kind != "cupy" and not memory.flags.writeable:
        raise ArrayError(f"out for key {key!r} is read-only: pass a writable array, or omit out", key=key)
    if memory.size and any(not stride and size > 1 for stride, size in zip(memory.strides, memory.shape, strict=True)):
        raise ArrayError(f"out for key {key!r} has stride 0: its elements share memory and cannot differ", key=key)
    return template


def memory_of(out: Any, key: Key) -> NDArray | None:
    """Return a NumPy view of a plain NumPy array or a CPU tensor, and None for anything else, even `np.matrix`."""
    if type(out) is np.ndarray:  # A matrix keeps two dimensions even when it is reshaped.
        return out
    return _torch_host(out) if _kind(out, key) == "torch" and out.device.type == "cpu" else None


def flat_memory(array: Any, template: Template) -> NDArray | None:
    """Return a flat, writable view of a NumPy array or CPU tensor that has exactly this shape and dtype, else None.

    The array must also be contiguous and aligned. Subclasses, such as `Parameter`, give None.
    """
    if type(array) is np.ndarray:
        fits = array.shape == template.shape and array.dtype == template.dtype and array.flags.carray
        return array.ravel() if fits else None

    if not _is_plain_tensor(array) or not array.is_cpu or array.is_nested or array.is_neg():
        return None
    dtype = template.dtype
    if array.shape != template.shape or _dtype_of_tensor(array.dtype) is not dtype or not array.is_contiguous():
        return None

    # A view by address takes a fraction of the time of `_torch_host`. A tracer's tensor has no memory to view, nor has
    # one whose storage was freed or shrunk.
    try:
        address = array.data_ptr()
        storage = array.untyped_storage()
    except RuntimeError:
        return None
    end_offset = array.storage_offset() * dtype.itemsize + array.nbytes
    if not address or address % dtype.itemsize or storage.nbytes() < end_offset:
        return None
    memory = _memory_type(array.nbytes).from_address(address)
    memory.storage = storage  # The storage lives as long as the view, even if the tensor gets another one.
    return np.frombuffer(memory, dtype)


@lru_cache(maxsize=1024)
def _memory_type(nbytes: int) -> Any:
    """Return a ctypes array type of `nbytes` bytes, with a `storage` slot that keeps the memory alive."""
    return type("Memory", (ctypes.c_char * nbytes,), {"__slots__": ("storage",)})


@cache
def _dtype_of_tensor(dtype: Any) -> DType | None:
    """Return the NumPy dtype for a PyTorch dtype, or None if the store does not support it."""
    return DTYPES.get(str(dtype).removeprefix("torch."))


def write_into(out: Any, values: Any, key: Key, copy: Callable[[NDArray, NDArray], None] | None = None) -> None:
    """Copy `values`, a NumPy or CuPy array with as many elements in C order, into the output array `out`.

    `out` must have passed `check_writable`. Memory between the elements of a strided `out` is left alone. If `copy` is
    given, `copy(source, target)` does the writing to host memory.
    """
    kind = _kind(out, key)
    if kind == "cupy":
        with out.device:
            out[...] = moved_to(out, values).reshape(out.shape)
        return

    host = host_view(values, key)
    if kind == "torch" and out.device.type != "cpu":
        out.detach().copy_(torch_tensor(host.reshape(out.shape)))
        return

    target = _target(out, kind, key)
    if copy is None:
        target[...] = host.reshape(target.shape)
    else:
        copy(host.reshape(target.shape), target)


def write_at(out: Any, positions: NDArray, values: NDArray, key: Key) -> None:
    """Make `out` equal to the flat `values`, given that only the elements at the flat `positions` may differ.

    Only these elements are written if `out` is contiguous host memory, and otherwise all of them.
    """
    memory = memory_of(out, key)
    if memory is not None and memory.flags.c_contiguous:
        memory.reshape(-1)[positions] = values[positions]
    else:
        write_into(out, values, key)


def write_rows(out: Any, ids: NDArray, values: NDArray, key: Key) -> None:
    """Set the rows `ids` of `out`, which passed `check_writable`, and leave its other rows unchanged."""
    kind = _kind(out, key)
    if kind == "cupy":
        cupy = import_module("cupy")
        with out.device:
            out[cupy.asarray(ids)] = cupy.asarray(values)
    elif kind == "torch" and out.device.type != "cpu":
        out.detach().index_copy_(0, torch_tensor(ids).to(out.device), torch_tensor(values).to(out.device))
    else:
        _target(out, kind, key)[ids] = values


def like(template: Template, values: Any) -> Any:
    """Return a copy of `values` (NumPy or CuPy) with the library, device, shape and dtype of `template`.

    For a template of Python numbers or of an unknown library, the result is a NumPy array.
    """
    if template.kind == "cupy":
        cupy = import_module("cupy")
        with cupy.cuda.Device(template.device):
            copy = cupy.empty(template.shape, template.dtype)
        write_into(copy, values, "")
        return copy

    host = host_view(values, "").reshape(template.shape).astype(template.dtype)  # `astype` makes the copy.
    if template.kind == "torch":
        return torch_tensor(host).to(template.device)
    if template.kind == "jax":
        return import_module("jax").device_put(host, template.device)
    return host


def sum_in_order(arrays: Sequence[Any], dtype: DType) -> Any:
    """Return the sum of flat NumPy or CuPy arrays of one key, added strictly from first to last.

    The arrays have the key's `dtype`. The sum is a new array on the first one's device, in that dtype's `accumulator`
    type.
    """
    first = arrays[0]
    with device_context(first):
        total = first.astype(accumulator(dtype))
        for array in arrays[1:]:
            total += moved_to(first, array)
    return total


def device_context(flat: Any) -> AbstractContextManager[object]:
    """Return a context that makes a CuPy array's device the current one, and does nothing for other arrays."""
    return flat.device if type(flat) is not np.ndarray and is_cupy(flat) else _NO_DEVICE


def steps_on[Item](flat: Any, steps: Iterator[Item]) -> Iterator[Item]:
    """Yield the items of `steps`, each computed with the device of `flat` as the current one.

    That includes the generator's last step, but not the time between steps.
    """
    while True:
        with device_context(flat):
            item = next(steps, None)
        if item is None:
            return
        yield item


def _kind(array: Any, key: Key) -> str:
    """Return the name of the array's library, as in `Template.kind`.

    Raise NotSupportedError for a sparse or masked array, and ArrayError for a value that is not an array.
    """
    if type(array) is np.ndarray:  # This is the fast path. It is taken several times for each key of each call.
        return "numpy"
    if _is_plain_tensor(array):
        return "torch"
    if isinstance(array, int | float | list | tuple) and not isinstance(array, np.generic):
        return "python"

    if _is_sparse(array):
        raise NotSupportedError(
            f"the value for key {key!r} is a {type(array).__name__}: this sparse or masked array is not supported "
            "here. Pass a dense array. init, broadcast and push also take rows: kvstore.RowSparse(row_ids, rows, "
            "shape), or tensor.to_dense().to_sparse(1)",
            key=key,
        )

    # The class or one of its bases names the library by its module, so subclasses are recognized too.
    for base in type(array).__mro__:
        kind = _KINDS.get(base.__module__.partition(".")[0])
        if kind is not None:
            return kind
    if is_array(array):
        return "other"

    if isinstance(array, Mapping):
        advice = "pass a mapping from keys to arrays as the key argument"
    elif isinstance(array, Iterable) and not isinstance(array, str | bytes):
        advice = "pass several arrays as a list"
    else:
        advice = "pass a NumPy, CuPy, torch or jax array, or a list of numbers"
    raise ArrayError(f"the value for key {key!r} is a {type(array).__name__}, not an array: {advice}", key=key)


def _is_plain_tensor(value: Any) -> bool:
    """Return whether `value` is a dense `torch.Tensor` and no subclass: the fast path for a model's many tensors.

    A `Parameter` is a subclass, and gives False. PyTorch is not imported for this.
    """
    torch: Any = sys.modules.get("torch")
    return type(value) is getattr(torch, "Tensor", None) and value.layout is torch.strided


def _is_sparse(value: Any) -> bool:
    """Return whether `value` is a row-sparse pair, a sparse PyTorch or SciPy array, or a masked NumPy array."""
    if type(value).__name__ in ("RowSparse", "RowSparseNDArray", "MaskedArray"):
        return True
    module = type(value).__module__
    return module.startswith("scipy.sparse") or (
        module.startswith("torch") and "strided" not in str(getattr(value, "layout", "strided"))
    )


def _host(array: Any, kind: str, key: Key) -> NDArray:
    """Return `array` as a NumPy array with any strides, which is a view if its memory is on the host.

    Raise ArrayError if it cannot be read.
    """
    try:
        if kind == "python":
            return _numbers(array, key, None)
        if kind == "cupy":
            return np.asarray(on_host(array))
        if kind == "torch":
            return _torch_host(array)
        return _by_protocol(array) if kind == "other" else np.asarray(array)
    except ArrayError:
        raise
    except _FAILURES as error:
        hint = " (call push and pull outside jit)" if "Tracer" in type(array).__name__ else ""
        raise ArrayError(f"the {type(array).__name__} for key {key!r} cannot be read{hint}: {error}", key=key) from None


def _numbers(value: Any, key: Key, dtype: DType | None) -> NDArray:
    """Convert a Python number or nested list to a NumPy array, of `dtype` if that is given.

    Raise ArrayError if the list is ragged, or if `dtype` cannot represent the numbers.
    """
    try:
        inferred = np.asarray(value)
    except _FAILURES as error:
        raise ArrayError(f"the list for key {key!r} is not a rectangular array of numbers: {error}", key=key) from None
    named_dtype(inferred.dtype.name, key)
    if dtype is None:
        return inferred

    # Floats fit only a floating-point key, and a bool key takes only bools.
    if (not is_float(dtype) and is_float(inferred.dtype)) or (dtype.kind == "b" != inferred.dtype.kind):
        raise ArrayError(
            f"key {key!r} has dtype {dtype.name}, which cannot represent {inferred.dtype.name} values", key=key
        )

    # An integer that is out of range wraps around, and so no longer equals the original.
    converted = inferred.astype(dtype)
    if dtype.kind in "iu" and not np.array_equal(converted, inferred):
        raise ArrayError(f"key {key!r} has dtype {dtype.name}: a number is out of its range", key=key)
    return converted


def _by_protocol(array: Any) -> NDArray:
    """Convert an array of an unknown library to NumPy through an array protocol. CUDA memory needs CuPy."""
    if hasattr(array, "__array_interface__") or hasattr(array, "__array__"):
        return np.asarray(array)
    on_cuda = hasattr(array, "__cuda_array_interface__")
    if not on_cuda and array.__dlpack_device__()[0] == _DLPACK_CPU:
        return np.from_dlpack(array)

    try:
        cupy = import_module("cupy")
    except ImportError as error:
        raise ArrayError(
            f"a {type(array).__name__} on a CUDA device requires CuPy: pip install cupy-cuda13x (or cupy-cuda12x)"
        ) from error
    if not on_cuda:
        return np.asarray(on_host(cupy.from_dlpack(array)))

    # `asarray` copies from any other device to the current one, without waiting for the other's stream.
    # An empty array has no valid address.
    interface = array.__cuda_array_interface__
    owner = cupy.cuda.runtime.pointerGetAttributes(interface["data"][0]).device if all(interface["shape"]) else None
    with cupy.cuda.Device(owner):
        return np.asarray(cupy.asarray(array).get())


def _target(out: Any, kind: str, key: Key) -> NDArray:
    """Return a NumPy view of the host memory of `out`, or raise ArrayError if there is none.

    For a known library or `__array_interface__`, this is simply `_host`.

    `__array__` may return a copy, so its result counts only where DLPack confirms it.
    """
    if kind != "other" or hasattr(out, "__array_interface__"):
        return _host(out, kind, key)
    with suppress(AttributeError, *_FAILURES):
        if out.__dlpack_device__()[0] in _DLPACK_HOST:
            host = _host(out, kind, key)
            view = np.from_dlpack(out)  # Before NumPy 2.1, this view is read-only.
            return host if np.may_share_memory(host, view) else view
    raise ArrayError(
        f"out for key {key!r} is a {type(out).__name__}, which cannot be written in place: pass a view of it, such as "
        "cupy.from_dlpack(out) or torch.from_dlpack(out), or use the value that pull returns",
        key=key,
    )


def _torch_host(tensor: Any) -> NDArray:
    """Return a tensor as a NumPy array: a view of a CPU tensor's memory, or a copy of a device tensor.

    NumPy has no bfloat16 of its own, so that dtype is viewed through int16.
    """
    torch = import_module("torch")
    tensor = tensor.detach().cpu()
    if type(tensor) is torch.Tensor and tensor.untyped_storage().resizable() and not tensor.is_neg():
        # `numpy` makes a storage permanently unresizable, but some buffers get their size later. So use an alias.
        tensor = torch.from_dlpack(torch.to_dlpack(tensor))
    if tensor.dtype == torch.bfloat16:
        return np.asarray(tensor.view(torch.int16).numpy()).view(DTYPES["bfloat16"])
    return np.asarray(tensor.numpy())


def torch_tensor(host: NDArray) -> Any:
    """Return a CPU tensor that shares the memory of an array, also one of bfloat16."""
    torch = import_module("torch")
    if host.dtype == DTYPES["bfloat16"]:
        return torch.from_numpy(host.view(np.int16)).view(torch.bfloat16)
    return torch.from_numpy(host)
