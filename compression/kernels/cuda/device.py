"""Arrays on a CUDA device, and how kernels are compiled and started there. The only file that imports CuPy.

The arrays of one call lie on one device, which need not be the current one. Each file of `cuda/` is compiled once per
process and kind of device, by NVRTC directly (see `OPTIONS`), and loaded once per device.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import Any

import cupy
import numpy as np
from cupy.cuda import nvrtc

from kvstore.compression.codec import Array
from kvstore.compression.conversions import on_host
from kvstore.compression.kernels.cuda.sources import OPTIONS, files_by_kernel, source
from kvstore.errors import ArrayError, NotSupportedError

_THREADS = 256
_BLOCKS = 4096  # at most; a thread walks in strides of the whole grid
_TILE = 4096  # `TILE_LENGTH` in common.cu


def address_of(array: Array) -> int:
    """Where the array's memory begins, on its device."""
    address: int = array.data.ptr
    return address


def check(array: Array, dtype: type, size: int) -> Array:
    """Return `array`; raise ArrayError unless it is 1-d and contiguous, with `size` elements of `dtype`."""
    if array.dtype != dtype or array.shape != (size,) or not array.flags.c_contiguous:
        raise ArrayError(
            f"a kernel argument must be a 1-d contiguous {np.dtype(dtype)} array of {size} elements, got {array.dtype} "
            f"of shape {array.shape}"
        )
    return array


def empty(size: int, dtype: Any, device: int) -> Array:
    with cupy.cuda.Device(device):
        return cupy.empty(size, dtype)


def zeros(size: int, dtype: Any, device: int) -> Array:
    with cupy.cuda.Device(device):
        return cupy.zeros(size, dtype)


def pinned_bytes(size: int) -> Array:
    """Return new host memory that a device can copy to without staging."""
    return np.frombuffer(cupy.cuda.alloc_pinned_memory(size), np.uint8, size) if size else np.empty(0, np.uint8)


def free_bytes(device: int) -> int:
    """Return the memory that can still be allocated, including what CuPy's pool has cached."""
    with cupy.cuda.Device(device) as chosen:
        pool = cupy.get_default_memory_pool()
        free = int(chosen.mem_info[0] + pool.free_bytes())
        return min(free, int(pool.get_limit() - pool.used_bytes())) if pool.get_limit() else free


def copy_to_host(array: Array, out: Array) -> None:
    """Copy on the current stream of the array's device, and wait for that."""
    with array.device:
        array.get(out=out)


def moved(array: Array, device: int | None) -> Array:
    """Return an array of NumPy or CuPy on this device, or with None on the host. It is not copied if it is there.

    A copy between devices is ordered with the current stream of both: it begins after the work that is queued for the
    source, and the source's later work waits for it.
    """
    if device is None:
        return on_host(array)
    if isinstance(array, np.ndarray):
        with cupy.cuda.Device(device):
            return cupy.asarray(array)
    if array.device.id == device:
        return array
    if not array.size:
        return empty(0, array.dtype, device).reshape(array.shape)
    with array.device:
        source = cupy.ascontiguousarray(array)
        producer = cupy.cuda.get_current_stream()
        produced = producer.record(cupy.cuda.Event(disable_timing=True))
    with cupy.cuda.Device(device):
        copy = cupy.empty(array.shape, array.dtype)
        consumer = cupy.cuda.get_current_stream()
        consumer.wait_event(produced)
        copy.data.copy_from_device_async(source.data, source.nbytes, consumer)
        copied = consumer.record(cupy.cuda.Event(disable_timing=True))
    with array.device:
        producer.wait_event(copied)
    return copy


def tiled(like: Array, rows: Sequence[Sequence[int]]) -> tuple[int, Array, int, int]:
    """Return the first arguments of `launch` for a kernel that takes a `TABLE`, which goes to the device of `like`.

    Each row has a length, and then the kernel's columns.
    """
    table = np.zeros((len(rows) + 1, 1 + len(rows[0])), np.uint64)
    table[:-1, 1:] = rows
    table[1:, 0] = np.cumsum((table[:-1, 1] + np.uint64(_TILE - 1)) // np.uint64(_TILE))
    return int(table[-1, 0]) * _THREADS, moved(table, like.device.id), len(rows), table.shape[1]


@cache
def why_no_kernels(device: int) -> str:
    """Load the kernels that take tables. Return why that fails on this device, or ''."""
    try:
        with cupy.cuda.Device(device):
            for file in ("spans", "twobit"):
                _module(file, device)
    except Exception as error:  # a missing or unfit NVRTC raises many kinds of errors
        return str(error).strip() or type(error).__name__
    return ""


def launch(name: str, threads: int, *arguments: Any) -> None:
    """Run a kernel for `threads` pieces of work, on the device of its first argument.

    Arguments are arrays that were checked, integers, which become `long long`, and NumPy's numbers for all other types.
    """
    if threads:
        device = arguments[0].device
        blocks = min(-(-threads // _THREADS), _BLOCKS)
        converted = tuple(np.int64(value) if type(value) is int else value for value in arguments)
        with device:
            _function(name, device.id)((blocks,), (_THREADS,), converted)


@cache
def _function(name: str, device: int) -> Any:
    return _module(files_by_kernel()[name], device).get_function(name)


@cache
def _module(file: str, device: int) -> Any:
    module = cupy.cuda.function.Module()
    module.load(_binary(file, cupy.cuda.Device(device).compute_capability))
    return module


@cache
def _binary(file: str, capability: str) -> bytes:
    """Compile one file for one kind of device, such as '90'.

    For a device that NVRTC does not know, the result is PTX of the nearest older one, which the driver translates.
    """
    if cupy.cuda.runtime.is_hip:
        raise NotSupportedError(
            "the kernels for CuPy arrays need an NVIDIA GPU, and this CuPy is built for ROCm: use PyTorch tensors, or "
            "a 'dist_sync' or 'dist_async' store, which compresses on the host"
        )
    known = nvrtc.getSupportedArchs()
    nearest = max((number for number in known if number <= int(capability)), default=None)
    if nearest is None:
        raise NotSupportedError(
            f"this GPU has compute capability {capability}, and the installed NVRTC needs at least {min(known)}: "
            "install a CuPy for an older CUDA, such as cupy-cuda12x"
        )
    target, result = ("sm", nvrtc.getCUBIN) if nearest == int(capability) else ("compute", nvrtc.getPTX)
    program = nvrtc.createProgram(source(file), f"{file}.cu", (), ())
    try:
        nvrtc.compileProgram(program, (*OPTIONS, f"--gpu-architecture={target}_{nearest}"))
        binary: bytes = result(program)
        return binary
    except nvrtc.NVRTCError as error:  # it has only a status, and the log names the cause
        log = nvrtc.getProgramLog(program).strip()
        raise NotSupportedError(f"NVRTC cannot compile {file}.cu for {target}_{nearest}: {error}\n{log}") from error
    finally:
        nvrtc.destroyProgram(program)
