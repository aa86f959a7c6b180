"""Arrays on a CUDA device, and how kernels are compiled and started there. The only file that imports CuPy.

The arrays of one call lie on one device, which need not be the current one. Each file of `cuda/` is compiled once per
process and kind of device, by NVRTC directly (see `OPTIONS`), and loaded once per device.
"""

from __future__ import annotations

from functools import cache
from typing import Any

import cupy
import numpy as np
from cupy.cuda import nvrtc

from kvstore.compression.codec import Array
from kvstore.compression.kernels.cuda.sources import OPTIONS, files_by_kernel, source
from kvstore.errors import ArrayError, NotSupportedError

_THREADS = 256
_BLOCKS = 4096  # at most; a thread walks in strides of the whole grid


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


def launch(name: str, threads: int, *arguments: Any) -> None:
    """Run a kernel for `threads` pieces of work, on the device of its first argument.

    Arguments are arrays that were checked, integers, which become `long long`, and NumPy's numbers for all other types.
    """
    if threads:
        device, blocks = arguments[0].device, min(-(-threads // _THREADS), _BLOCKS)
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
    finally:
        nvrtc.destroyProgram(program)
