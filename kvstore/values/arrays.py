"""The one place where users' arrays, of whatever library, meet NumPy.

No array library is imported here: an object of cupy, torch or jax proves that its library is loaded. Libraries that
are not known by name come in by `__array_interface__`, `__array__`, `__cuda_array_interface__` or DLPack.
"""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import cache, lru_cache
from importlib import import_module
from typing import Any, TypeVar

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
_PROTOCOLS = ("__array_interface__", "__array__", "__cuda_array_interface__", "__dlpack__")
_DLPACK_CPU = 1
_DLPACK_HOST = (_DLPACK_CPU, 3, 11, 13)  # and what the host can address: pinned for CUDA or ROCm, and managed
_NO_DEVICE = nullcontext()
_Item = TypeVar("_Item")
_FAILURES = (TypeError, ValueError, RuntimeError, BufferError, OverflowError)


@dataclass(frozen=True)
class Template:
    """What an array looks like: enough to make another one like it.

    `kind`: 'numpy', 'cupy', 'torch', 'jax', 'other' (by protocol) or 'python' (numbers, lists). `device`: what that
    library calls the device (a CuPy device number, a torch.device, a jax sharding); None on the host.
    """

    shape: tuple[int, ...]
    dtype: DType
    kind: str = "numpy"
    device: Any = None
    row_sparse: bool = False
    """Whether it describes a row-sparse key."""

    @property
    def on_device(self) -> bool:
        """Whether its memory may be that of an accelerator."""
        return self.device is not None and getattr(self.device, "type", None) != "cpu"


def is_array(value: object) -> bool:
    """Is this an array of some library, rather than a number or a list?"""
    if type(value) is np.ndarray or _is_plain_tensor(value):
        return True
    if isinstance(value, np.generic | int | float | list | tuple):
        return False
    return isinstance(value, np.ndarray) or any(hasattr(value, name) for name in _PROTOCOLS) or _is_sparse(value)


def is_immutable(value: object) -> bool:
    """Is this an array that nobody can write into (jax)?"""
    return is_array(value) and _kind(value, "") == "jax"


def is_out_of_memory(error: Exception) -> bool:
    """CuPy's error is a MemoryError. PyTorch has its own class, but not for pinned memory, the driver or cuBLAS."""
    if isinstance(error, MemoryError) or type(error).__name__ == "OutOfMemoryError":
        return True
    is_foreign = isinstance(error, RuntimeError) and not isinstance(error, KVStoreError)  # ours may quote another rank
    return is_foreign and any(text in str(error) for text in ("out of memory", "ALLOC_FAILED"))


def describe(array: Any, key: Key) -> Template:
    """Return what `array` looks like, without moving or copying its elements.

    Raises:
        ArrayError: not an array, or of a type that cannot be stored. NotSupportedError: a sparse array.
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
    """Return `array` as a C-contiguous, aligned NumPy array in native byte order; a view of its memory where possible.

    `dtype` is what Python numbers become; arrays keep their own. Raises as `describe`, and for numbers that do not fit.
    """
    kind = _kind(array, key)
    host = _numbers(array, key, dtype) if kind == "python" else _host(array, kind, key)
    native = stored_dtype(host.dtype, key)
    if host.dtype != native:
        host = host.astype(native)
    return host if host.flags.c_contiguous and host.flags.aligned else host.copy()


def flattened(array: Any, key: Key, dtype: DType, on_device: bool) -> Any:
    """Return `host_view` with the shape (n,); with `on_device` CuPy arrays stay on their device."""
    if on_device and _kind(array, key) == "cupy":
        with array.device:
            return import_module("cupy").ascontiguousarray(array).reshape(-1)
    return host_view(array, key, dtype).reshape(-1)


def check_match(template: Template, array: Any, key: Key, what: str) -> None:
    """Raise ArrayError unless the array has its key's shape and dtype. Python numbers need only fit that dtype."""
    if _is_exactly(array, template):
        return
    found = describe(array, key)
    if found.kind == "python":
        host_view(array, key, template.dtype)
        found = replace(found, dtype=template.dtype)
    if (found.shape, found.dtype) != (template.shape, template.dtype):
        name = template.dtype.name
        conversion = f".to(torch.{name})" if found.kind == "torch" else f".astype('{name}')"
        raise _mismatch(template, found, key, what, f"convert it with {conversion}")


def check_outs(outs: Iterable[tuple[Key, Iterable[Any]]], templates: Mapping[Key, Template]) -> None:
    """Raise ArrayError if one of the arrays to write into has not its key's shape and type, or cannot be written."""
    for key, arrays in outs:
        template = templates[key]
        for out in arrays:
            if _is_exactly(out, template) and out.flags.carray:
                continue
            found = check_writable(out, key)
            if (found.shape, found.dtype) != (template.shape, template.dtype):
                # Do not advise `astype` here: the pull would fill the temporary copy, not the user's array.
                raise _mismatch(template, found, key, "out", f"allocate it with dtype {template.dtype.name}")


def _is_exactly(array: Any, template: Template) -> bool:
    """Whether it is a plain NumPy array of this shape and dtype. It spares many small keys the slower checks."""
    return type(array) is np.ndarray and array.shape == template.shape and array.dtype == template.dtype


def _mismatch(template: Template, found: Template, key: Key, what: str, advice: str) -> ArrayError:
    return ArrayError(
        f"{what} of key {key!r}: got shape {found.shape} of {found.dtype.name}, but the key has shape "
        f"{template.shape} of {template.dtype.name}; "
        + (advice if found.shape == template.shape else "both are fixed by `init`"),
        key=key,
    )


def check_writable(out: Any, key: Key) -> Template:
    """Describe an array that is to be written into. Raises ArrayError if it is read-only, immutable or no array."""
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
    memory = out if template.kind == "cupy" else _target(out, template.kind, key)
    if template.kind != "cupy" and not memory.flags.writeable:
        raise ArrayError(f"out for key {key!r} is read-only: pass a writable array, or omit out", key=key)
    if memory.size and any(not stride and size > 1 for stride, size in zip(memory.strides, memory.shape, strict=True)):
        raise ArrayError(f"out for key {key!r} has stride 0: its elements share memory and cannot differ", key=key)
    return template


def memory_of(out: Any, key: Key) -> NDArray | None:
    """Return a view of the memory of a NumPy array or a torch tensor on the CPU; None for others (matrices too)."""
    if type(out) is np.ndarray:  # a matrix keeps two dimensions whatever one does
        return out
    return _torch_host(out) if _kind(out, key) == "torch" and out.device.type == "cpu" else None


def flat_memory(array: Any, template: Template) -> NDArray | None:
    """Return a flat, writable view of a NumPy array or CPU tensor that has exactly this shape and dtype, else None."""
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
        address, storage = array.data_ptr(), array.untyped_storage()
    except RuntimeError:
        return None
    end = array.storage_offset() * dtype.itemsize + array.nbytes
    if not address or address % dtype.itemsize or storage.nbytes() < end:
        return None
    memory = _memory_type(array.nbytes).from_address(address)
    memory.storage = storage  # it lives as long as the view, even if the tensor gets another one
    return np.frombuffer(memory, dtype)


@lru_cache(maxsize=1024)
def _memory_type(nbytes: int) -> Any:
    """Return a ctypes array of this size that can refer to its `storage`."""
    return type("Memory", (ctypes.c_char * nbytes,), {"__slots__": ("storage",)})


@cache
def _dtype_of_tensor(dtype: Any) -> DType | None:
    return DTYPES.get(str(dtype).removeprefix("torch."))


def write_into(out: Any, values: Any, key: Key, copy: Callable[[NDArray, NDArray], None] | None = None) -> None:
    """Set every element of `out`, which passed `check_writable`, to `values`: as many, in C order, NumPy or CuPy.

    Memory between the elements of a strided `out` is left alone. `copy(source, target)` writes host memory, if given.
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
    """`write_into` where only the elements at `positions` (flat, C order) may differ from `values`."""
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
    """Return a copy of `values` (NumPy or CuPy) with the library, device, shape and dtype of `template`."""
    if template.kind == "cupy":
        cupy = import_module("cupy")
        with cupy.cuda.Device(template.device):
            copy = cupy.empty(template.shape, template.dtype)
        write_into(copy, values, "")
        return copy
    host = host_view(values, "").reshape(template.shape).astype(template.dtype)  # astype copies
    if template.kind == "torch":
        return torch_tensor(host).to(template.device)
    if template.kind == "jax":
        return import_module("jax").device_put(host, template.device)
    return host


def sum_in_order(arrays: Sequence[Any], dtype: DType) -> Any:
    """Add flat arrays of one key, NumPy or CuPy, of the key's `dtype`: ((first + second) + third) ...

    The sum (n,) is new, lies where the first one does, and is of the accumulator's type.
    """
    first = arrays[0]
    with current(first):
        total = first.astype(accumulator(dtype))
        for array in arrays[1:]:
            total += moved_to(first, array)
    return total


def current(flat: Any) -> AbstractContextManager[object]:
    """Make the device of a CuPy array the current one, as its kernels need; nothing for anything else."""
    return flat.device if type(flat) is not np.ndarray and is_cupy(flat) else _NO_DEVICE


def steps_on(flat: Any, steps: Iterator[_Item]) -> Iterator[_Item]:
    """Run each step of a generator, its last too, with the device of `flat` current. Between steps it is not."""
    while True:
        with current(flat):
            item = next(steps, None)
        if item is None:
            return
        yield item


def _kind(array: Any, key: Key) -> str:
    if type(array) is np.ndarray:  # asked several times for each key of each call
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
    """Whether it is a dense `torch.Tensor` of no subclass. It spares a model's many tensors the slower checks."""
    torch: Any = sys.modules.get("torch")
    return type(value) is getattr(torch, "Tensor", None) and value.layout is torch.strided


def _is_sparse(value: Any) -> bool:
    """Recognise row-sparse pairs, torch's sparse layouts, scipy's matrices and NumPy's masked arrays."""
    if type(value).__name__ in ("RowSparse", "RowSparseNDArray", "MaskedArray"):
        return True
    module = type(value).__module__
    return module.startswith("scipy.sparse") or (
        module.startswith("torch") and "strided" not in str(getattr(value, "layout", "strided"))
    )


def _host(array: Any, kind: str, key: Key) -> NDArray:
    """Return the array as one of NumPy, with any strides. It is a view where the memory is on the host."""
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
    try:
        found = np.asarray(value)
    except _FAILURES as error:
        raise ArrayError(f"the list for key {key!r} is not a rectangular array of numbers: {error}", key=key) from None
    named_dtype(found.dtype.name, key)
    if dtype is None:
        return found
    # Floats fit only a floating-point key, and a bool key takes only bools.
    if (not is_float(dtype) and is_float(found.dtype)) or (dtype.kind == "b" != found.dtype.kind):
        raise ArrayError(
            f"key {key!r} has dtype {dtype.name}, which cannot represent {found.dtype.name} values", key=key
        )
    cast = found.astype(dtype)
    if dtype.kind in "iu" and not np.array_equal(cast, found):
        raise ArrayError(f"key {key!r} has dtype {dtype.name}: a number is out of its range", key=key)
    return cast


def _by_protocol(array: Any) -> NDArray:
    """Read an array of a library that is not in `_KINDS`; CuPy reads what lies on a CUDA device."""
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
    """Return a NumPy view of `out`. `__array__` may return a copy, so it counts only where DLPack confirms it."""
    if kind != "other" or hasattr(out, "__array_interface__"):
        return _host(out, kind, key)
    with suppress(AttributeError, *_FAILURES):
        if out.__dlpack_device__()[0] in _DLPACK_HOST:
            host, view = _host(out, kind, key), np.from_dlpack(out)  # before NumPy 2.1 the view is read-only
            return host if np.may_share_memory(host, view) else view
    raise ArrayError(
        f"out for key {key!r} is a {type(out).__name__}, which cannot be written in place: pass a view of it, such as "
        "cupy.from_dlpack(out) or torch.from_dlpack(out), or use the value that pull returns",
        key=key,
    )


def _torch_host(tensor: Any) -> NDArray:
    """A CPU tensor as a view of its memory; NumPy has no bfloat16 of its own, so that one goes through int16."""
    torch = import_module("torch")
    tensor = tensor.detach().cpu()
    if type(tensor) is torch.Tensor and tensor.untyped_storage().resizable() and not tensor.is_neg():
        # `numpy` forbids resizing a storage for good, but some buffers get their size later. So it is given an alias.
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
