"""A pretend accelerator for PyTorch, which lets tests follow the paths of GPU tensors on a machine without a GPU.

    device = pretend.install()
    with pretend.counting() as counts:
        (torch.ones(4, device=device) * 2).cpu()
    assert (counts.bytes_to_host, counts.syncs) == (16, 1)

Its tensors are host memory under another device type, and the CPU's kernels compute on them. As on a GPU, NumPy cannot
read them, and an operation refuses tensors of two devices. Collectives go to gloo. There are no streams.

PyTorch cannot unregister a device, and treats this one as the machine's accelerator from then on. So call `install`
only in a process of its own, such as one of the fixture `preloaded`, and before the first backward pass.
"""

from __future__ import annotations

import ctypes
import threading
import warnings
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cache, partial
from typing import Any, NamedTuple

import torch
from torch.utils import _pytree as pytree

NAME = "pretend"

_DLPACK_HOST, _DLPACK_EXTENSION = 1, 12
_COLLECTIVES = (
    "_allgather_base_", "_reduce_scatter_base_", "allgather_", "allgather_into_tensor_coalesced_", "allreduce_",
    "allreduce_coalesced_", "alltoall_", "alltoall_base_", "barrier", "broadcast_", "gather_", "recv_", "reduce_",
    "reduce_scatter_", "scatter_", "send",
)  # fmt: skip
_ALLOCATIONS = frozenset(("empty", "empty_like", "empty_strided", "new_empty", "resize_", "set_", "record_stream"))
_WAITING = frozenset(("_local_scalar_dense", "bincount", "equal", "masked_select", "nonzero", "_unique2", "unique_dim"))
"""Operations whose result, or its size, the host must read from the device."""
_INDEXING = frozenset(("index", "index_put_", "_index_put_impl_"))
_NOT_ON_MPS = (torch.float64, torch.complex128, torch.uint16, torch.uint32, torch.uint64)


class Crossing(NamedTuple):
    """One copy between the host and the device."""

    to_host: bool
    nbytes: int
    thread: str


@dataclass
class Counts:
    """What all threads did with the device.

    operations: by name, all that a GPU would launch a kernel for; not views, allocations, crossings or collectives.
    syncs: how often the host would have waited for the device: blocking crossings, `item`, `nonzero` and the like.
    threads: the names of those that did any of this.
    largest: the bytes of the largest tensor that an operation returned.
    """

    crossings: list[Crossing] = field(default_factory=list)
    operations: Counter[str] = field(default_factory=Counter)
    collectives: Counter[str] = field(default_factory=Counter)
    syncs: int = 0
    threads: set[str] = field(default_factory=set)
    largest: int = 0

    @property
    def to_host(self) -> list[Crossing]:
        return [crossing for crossing in self.crossings if crossing.to_host]

    @property
    def to_device(self) -> list[Crossing]:
        return [crossing for crossing in self.crossings if not crossing.to_host]

    @property
    def bytes_to_host(self) -> int:
        return sum(crossing.nbytes for crossing in self.to_host)

    @property
    def bytes_to_device(self) -> int:
        return sum(crossing.nbytes for crossing in self.to_device)


_counting: list[Counts] = []
_refused: list[Any] = []
_libraries: list[Any] = []  # a registration ends with its library
_lock = threading.Lock()


@cache
def install() -> Any:
    """Register the device, and return it."""
    torch.utils.backend_registration._setup_privateuseone_for_python_backend(NAME)
    everything, aten, c10d = (torch.library.Library(space, "IMPL") for space in ("_", "aten", "c10d"))
    _libraries.extend((everything, aten, c10d))
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # PyTorch warns of each kernel that is replaced
        everything.fallback(_operate, "PrivateUse1")
        aten.impl("copy_", _copy, "PrivateUse1")
        for name in _COLLECTIVES:
            c10d.impl(name, partial(_communicate, getattr(torch.ops.c10d, name).default), "PrivateUse1")
    return torch.device(NAME, 0)


@contextmanager
def counting() -> Iterator[Counts]:
    """Count what happens within the block. Blocks may be nested."""
    counts = Counts()
    with _lock:
        _counting.append(counts)
    try:
        yield counts
    finally:
        with _lock:
            _counting[:] = [other for other in _counting if other is not counts]


@contextmanager
def like_mps() -> Iterator[None]:
    """Within the block, float64 and unsigned types wider than a byte raise TypeError on the device."""
    before = list(_refused)
    _refused[:] = _NOT_ON_MPS
    try:
        yield
    finally:
        _refused[:] = before


@contextmanager
def _recording() -> Iterator[list[Counts]]:
    with _lock:
        for counts in _counting:
            counts.threads.add(threading.current_thread().name)
        yield _counting


class _DLTensor(ctypes.Structure):
    """The first fields of the structure of this name in dlpack.h."""

    _fields_ = (("data", ctypes.c_void_p), ("device_type", ctypes.c_int32))


_open_capsule = ctypes.PYFUNCTYPE(ctypes.POINTER(_DLTensor), ctypes.py_object, ctypes.c_char_p)(
    ("PyCapsule_GetPointer", ctypes.pythonapi)
)


def _alias(tensor: Any, device_type: int) -> Any:
    """Return a tensor of the same memory that claims to be on another type of device."""
    capsule = torch._C._to_dlpack(tensor)
    _open_capsule(capsule, b"dltensor").contents.device_type = device_type
    return torch._C._from_dlpack(capsule)


def _on_host(tensor: Any) -> Any:
    if tensor.is_cpu:
        return tensor
    # A kernel may resize an empty `out`, which an alias does not allow.
    return _alias(tensor, _DLPACK_HOST) if tensor.numel() else torch.empty(tensor.shape, dtype=tensor.dtype)


def _tensors(tree: Any) -> list[Any]:
    return [leaf for leaf in pytree.tree_leaves(tree) if isinstance(leaf, torch.Tensor)]


def _check_types(what: Any, tensors: list[Any]) -> None:
    for tensor in tensors:
        if not tensor.is_cpu and tensor.dtype in _refused:
            raise TypeError(f"{what}: the device does not support {tensor.dtype}")


def _rewrapped(value: Any, formal: Any) -> Any:
    """Return a number as a tensor where the schema asks for one: PyTorch unwrapped it, as that of `x & 1`."""
    is_number = isinstance(value, int | float) and isinstance(formal.type, torch.TensorType)
    return torch.tensor(value, dtype=torch.float64 if isinstance(value, float) else None) if is_number else value


def _by_cpu_kernel(operation: Any, args: Any, kwargs: Any) -> Any:
    """Run an operation on host aliases of its tensors, and return its results as tensors of the device."""
    given = _tensors((args, kwargs))
    if any(tensor.is_cpu and tensor.dim() for tensor in given):
        raise RuntimeError(f"{operation}: expected all tensors to be on the same device, but found {NAME}:0 and cpu")
    _check_types(operation, given)
    aliases = {id(tensor): _on_host(tensor) for tensor in given}
    originals = {id(aliases[id(tensor)]): tensor for tensor in given}
    args, kwargs = pytree.tree_map_only(torch.Tensor, lambda tensor: aliases[id(tensor)], (args, kwargs))
    if not torch._C._should_allow_numbers_as_tensors(operation.overloadpacket.__name__):
        args = [_rewrapped(value, formal) for value, formal in zip(args, operation._schema.arguments, strict=False)]
    if "device" in kwargs:
        kwargs["device"] = torch.device("cpu")

    def on_device(result: Any) -> Any:
        original = originals.get(id(result))
        if original is None:
            return _alias(result, _DLPACK_EXTENSION)
        if original.shape != result.shape:  # an `out` that the kernel has resized
            original.data = _alias(result, _DLPACK_EXTENSION)
        return original

    results = pytree.tree_map_only(torch.Tensor, on_device, operation(*args, **kwargs))
    _check_types(operation, _tensors(results))
    return results


def _operate(operation: Any, *args: Any, **kwargs: Any) -> Any:
    if operation.is_view:
        return operation.redispatch(torch._C.DispatchKeySet(torch._C.DispatchKey.CPU), *args, **kwargs)
    name = operation.overloadpacket.__name__
    results = _by_cpu_kernel(operation, args, kwargs)
    masked = name in _INDEXING and any(index.dtype == torch.bool for index in _tensors(args[1]))
    with _recording() as active:
        for counts in active:
            counts.syncs += masked or name in _WAITING
            counts.largest = max([counts.largest, *(tensor.nbytes for tensor in _tensors(results))])
            if name not in _ALLOCATIONS:
                counts.operations[name] += 1
    return results


def _communicate(operation: Any, *args: Any, **kwargs: Any) -> Any:
    with _recording() as active:
        for counts in active:
            counts.collectives[operation.overloadpacket.__name__] += 1
    return _by_cpu_kernel(operation, args, kwargs)


def _copy(target: Any, source: Any, non_blocking: bool = False) -> Any:
    _check_types("copy_", [target, source])
    _on_host(target).copy_(_on_host(source))
    with _recording() as active:
        for counts in active:
            if target.is_cpu == source.is_cpu:
                counts.operations["copy_"] += 1
            else:
                nbytes = (source if target.is_cpu else target).nbytes
                counts.crossings.append(Crossing(target.is_cpu, nbytes, threading.current_thread().name))
                counts.syncs += not non_blocking
    return target
