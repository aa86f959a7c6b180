"""Allocates and moves CuPy arrays, and compiles and launches kernels. This is the only module that imports CuPy.

The arrays of one call are on one device, which need not be the current one. Each `.cu` file is compiled once per
process and compute capability, by NVRTC directly (see `OPTIONS`), and loaded once per device.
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
"""The number of threads in a CUDA block."""
_BLOCKS = 4096
"""The maximum number of CUDA blocks in a launch. Each thread loops over the work in strides of the whole grid."""
_TILE = 4096
"""The number of elements in a tile of a table. It must equal `TILE_LENGTH` in common.cu."""


def address_of(array: Array) -> int:
    """Return the device address of the array's first element."""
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
    """Return an uninitialized 1-d CuPy array on the device with this number."""
    with cupy.cuda.Device(device):
        return cupy.empty(size, dtype)


def zeros(size: int, dtype: Any, device: int) -> Array:
    """Return a 1-d CuPy array of zeros on the device with this number."""
    with cupy.cuda.Device(device):
        return cupy.zeros(size, dtype)


def pinned_bytes(size: int) -> Array:
    """Return an uninitialized uint8 array in pinned host memory, to which a device can copy without staging."""
    return np.frombuffer(cupy.cuda.alloc_pinned_memory(size), np.uint8, size) if size else np.empty(0, np.uint8)


def free_bytes(device: int) -> int:
    """Return how many bytes can still be allocated on a device, including CuPy's cached blocks.

    It is the driver's free memory plus the unused blocks of the default pool.

    A limit of CuPy's memory pool is respected.
    """
    with cupy.cuda.Device(device) as cuda_device:
        pool = cupy.get_default_memory_pool()
        free = int(cuda_device.mem_info[0] + pool.free_bytes())
        return min(free, int(pool.get_limit() - pool.used_bytes())) if pool.get_limit() else free


def copy_to_host(array: Array, out: Array) -> None:
    """Copy a CuPy array into the host array `out`, on the current stream of its device, and wait for the copy."""
    with array.device:
        array.get(out=out)


def moved(array: Array, device: int | None) -> Array:
    """Return a NumPy or CuPy array on the given device, or on the host for None. It is copied only if necessary.

    A copy between devices is ordered with the current streams of both: it begins after the work that is queued for the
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

    # Two events order the streams: the copy waits for the source's queued work, and the source's stream then waits for
    # the copy.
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
    """Upload a table that lets one launch process many arrays, and return the first arguments of `launch` for it.

    Each of `rows` has an array's length, followed by the kernel's own columns. The table goes to the device of `like`,
    with each row's first tile number prepended (see `TABLE` in common.cu). The result is the number of threads, the
    table, and its numbers of rows and columns.
    """
    table = np.zeros((len(rows) + 1, 1 + len(rows[0])), np.uint64)
    table[:-1, 1:] = rows

    # Column 0 is the running count of tiles, so the extra last row has their total. Each tile gets one CUDA block's
    # worth of threads.
    table[1:, 0] = np.cumsum((table[:-1, 1] + np.uint64(_TILE - 1)) // np.uint64(_TILE))
    return int(table[-1, 0]) * _THREADS, moved(table, like.device.id), len(rows), table.shape[1]


@cache
def why_no_kernels(device: int) -> str:
    """Compile and load the batched kernels (`spans`, `twobit`) on a device. Return the error's text, or ''.

    Any exception is caught. The result is cached, so a failure is not retried.
    """
    try:
        with cupy.cuda.Device(device):
            for file in ("spans", "twobit"):
                _module(file, device)
    except Exception as error:  # A missing or unsuitable NVRTC raises many kinds of errors.
        return str(error).strip() or type(error).__name__
    return ""


def launch(name: str, threads: int, *arguments: Any) -> None:
    """Queue the kernel `name` for `threads` work items, on the device of its first argument, without waiting.

    Nothing is launched for 0 items. Arguments are validated arrays, Python integers, which become `long long`, and
    NumPy scalars for all other types.
    """
    if threads:
        device = arguments[0].device
        blocks = min(-(-threads // _THREADS), _BLOCKS)
        converted = tuple(np.int64(value) if type(value) is int else value for value in arguments)
        with device:
            _function(name, device.id)((blocks,), (_THREADS,), converted)


@cache
def _function(name: str, device: int) -> Any:
    """Return the kernel `name` on a device, compiling and loading its file on first use."""
    return _module(files_by_kernel()[name], device).get_function(name)


@cache
def _module(file: str, device: int) -> Any:
    """Return the CUDA module of a `.cu` file, compiled for this device and loaded on the current one.

    It is cached for each file and device. Raises NotSupportedError if the file cannot be compiled.
    """
    module = cupy.cuda.function.Module()
    module.load(_binary(file, cupy.cuda.Device(device).compute_capability))
    return module


@cache
def _binary(file: str, capability: str) -> bytes:
    """Compile a `.cu` file with NVRTC for a compute capability, such as '90', and return the binary.

    For a device that NVRTC does not know, the result is PTX for the nearest older one, which the driver translates.

    Raises:
        NotSupportedError: CuPy is built for ROCm, the GPU is too old for this NVRTC, or compilation fails.
    """
    if cupy.cuda.runtime.is_hip:
        raise NotSupportedError(
            "the kernels for CuPy arrays need an NVIDIA GPU, and this CuPy is built for ROCm: use PyTorch tensors, or "
            "a 'dist_sync' or 'dist_async' store, which compresses on the host"
        )

    supported = nvrtc.getSupportedArchs()
    nearest = max((number for number in supported if number <= int(capability)), default=None)
    if nearest is None:
        raise NotSupportedError(
            f"this GPU has compute capability {capability}, and the installed NVRTC needs at least {min(supported)}: "
            "install a CuPy for an older CUDA, such as cupy-cuda12x"
        )

    target, get_binary = ("sm", nvrtc.getCUBIN) if nearest == int(capability) else ("compute", nvrtc.getPTX)
    program = nvrtc.createProgram(source(file), f"{file}.cu", (), ())
    try:
        nvrtc.compileProgram(program, (*OPTIONS, f"--gpu-architecture={target}_{nearest}"))
        binary: bytes = get_binary(program)
        return binary
    except nvrtc.NVRTCError as error:  # The error has only a status, and the log names the cause.
        log = nvrtc.getProgramLog(program).strip()
        raise NotSupportedError(f"NVRTC cannot compile {file}.cu for {target}_{nearest}: {error}\n{log}") from error
    finally:
        nvrtc.destroyProgram(program)
