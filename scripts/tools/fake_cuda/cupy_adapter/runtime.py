"""The calls of CUDA that are traced or checked, or that `device.cpp` lacks. Streams and events are plain numbers."""

from __future__ import annotations

import ctypes
import itertools
import os
from ctypes import POINTER, c_char_p, c_int, c_size_t, c_uint, c_void_p
from typing import Any, NamedTuple

from scripts.tools.fake_cuda import cupy_memory, cupy_trace
from scripts.tools.fake_cuda.cupy_adapter import tables, translate
from scripts.tools.fake_cuda.cupy_adapter.tables import CudaError, implements

INVALID_VALUE, OUT_OF_MEMORY, INVALID_HANDLE, NOT_FOUND = 1, 2, 400, 500
ERROR_NAMES = {
    INVALID_VALUE: b"CUDA_ERROR_INVALID_VALUE",
    INVALID_HANDLE: b"CUDA_ERROR_INVALID_HANDLE",
    NOT_FOUND: b"CUDA_ERROR_NOT_FOUND",
    700: b"CUDA_ERROR_ILLEGAL_ADDRESS",
    716: b"CUDA_ERROR_MISALIGNED_ADDRESS",
    719: b"CUDA_ERROR_LAUNCH_FAILED",
}
SCRAMBLED_BYTES = 16 << 20
"""So much of a new allocation is filled with a pattern, since a GPU does not clear memory either."""

Handle = c_size_t  # unlike c_void_p, it gives 0 and not None for the default stream

# The calls keep the global interpreter lock, so one kernel runs at a time. grid.cpp relies on that.
_library = ctypes.PyDLL(os.environ["FAKE_CUPY_LIBRARY"])
_library.fake_cuda_fault.restype = c_char_p


class Module(NamedTuple):
    code: ctypes.CDLL
    device: int


class Kernel(NamedTuple):
    name: str
    code: Any
    """Its `Kernel` of grid.h."""
    device: int


_handles = itertools.count(0x1000, 0x10)
_modules: dict[int, Module] = {}
_kernels: dict[int, Kernel] = {}
_devices: dict[int, int] = {}
"""The device of each stream and event."""
_stream_flags: dict[int, int] = {}


def install() -> None:
    """Redirect CUDA's functions: to this module where it has them, and else to `device.cpp` where that has them."""
    for name in tables.entries():
        if hasattr(_library, name):
            tables.redirect(name, getattr(_library, name))
    tables.redirect_to_implementations()
    tables.redirect("cudaRuntimeGetVersion", _library.cudaDriverGetVersion)
    tables.redirect("cuCtxGetDevice", _library.cudaGetDevice)
    # This does nothing. Destructors call it, also while Python shuts down, so it must not be a Python function.
    tables.redirect("cuModuleUnload", _library.cudaGetLastError)
    # Whoever asks for machine code gets the PTX that it was assembled from.
    tables.redirect("nvrtcGetCUBIN", tables.address_of("nvrtcGetPTX"))
    tables.redirect("nvrtcGetCUBINSize", tables.address_of("nvrtcGetPTXSize"))


def current_device() -> int:
    device = c_int()
    _library.cudaGetDevice(ctypes.byref(device))
    return device.value


def _device_of(stream: int) -> int:
    """A default stream is that of the current device."""
    return _devices.get(stream, current_device())


def _place_of(address: int) -> cupy_trace.Place:
    place: int = _library.fake_cuda_place(c_void_p(address))
    return place if place >= 0 else "pinned" if place == -1 else "pageable"


# --- errors ---


@implements("cuGetErrorName", c_int, POINTER(c_char_p))
def _get_error_name(status: int, result: Any) -> None:
    result[0] = ERROR_NAMES.get(status, b"CUDA_ERROR_UNKNOWN")


@implements("cuGetErrorString", c_int, POINTER(c_char_p))
def _get_error_string(status: int, result: Any) -> None:
    result[0] = tables.last_failure(status)


# --- kernels ---


@implements("cuModuleLoadData", POINTER(Handle), c_char_p)
def _load_module(result: Any, ptx: bytes) -> None:
    result[0] = next(_handles)
    _modules[result[0]] = Module(ctypes.CDLL(str(translate.compiled(ptx.decode()))), current_device())


@implements("cuModuleGetFunction", POINTER(Handle), Handle, c_char_p)
def _get_function(result: Any, handle: int, name: bytes) -> None:
    module, symbol = _modules[handle], f"kernel_{name.decode()}"
    if not hasattr(module.code, symbol):
        raise CudaError(NOT_FOUND, f"the module has no kernel {name.decode()}")
    result[0] = next(_handles)
    _kernels[result[0]] = Kernel(name.decode(), getattr(module.code, symbol), module.device)


@implements("cuLaunchKernel", Handle, *[c_uint] * 7, Handle, c_void_p, c_void_p)
def _launch(handle: int, *configuration: int) -> None:
    *sizes, shared_bytes, stream, arguments, _ = configuration
    kernel, device = _kernels[handle], current_device()
    if kernel.device != device or _device_of(stream) != device:
        places = f"was loaded on device {kernel.device} and its stream is on device {_device_of(stream)}"
        raise CudaError(INVALID_HANDLE, f"{kernel.name} {places}, but the current device is {device}")
    cupy_trace.emit(cupy_trace.Launch(device, stream, kernel.name))
    if status := _library.fake_cuda_run(kernel.code, (c_uint * 6)(*sizes), shared_bytes, c_void_p(arguments)):
        raise CudaError(status, f"{kernel.name} was aborted: {_library.fake_cuda_fault().decode()}")


# --- memory ---


@implements("cudaMalloc", POINTER(c_void_p), c_size_t)
def _allocate(result: Any, size: int) -> None:
    if cupy_memory.refuses(size) or _library.cudaMalloc(result, c_size_t(size)):
        raise CudaError(OUT_OF_MEMORY, f"{size} bytes were refused")
    ctypes.memset(result[0], 0xCD, min(size, SCRAMBLED_BYTES))


@implements("cudaMemGetInfo", POINTER(c_size_t), POINTER(c_size_t))
def _get_memory_info(free: Any, total: Any) -> None:
    _library.cudaMemGetInfo(free, total)
    free[0] = cupy_memory.reported_free(free[0])


@implements("cudaMemcpyAsync", c_size_t, c_size_t, c_size_t, c_int, Handle)
def _copy_async(target: int, source: int, size: int, kind: int, stream: int) -> None:
    cupy_trace.emit(cupy_trace.Copy(_device_of(stream), stream, _place_of(source), _place_of(target), size))
    ctypes.memmove(target, source, size)


@implements("cudaMemcpy", c_size_t, c_size_t, c_size_t, c_int)
def _copy(target: int, source: int, size: int, kind: int) -> None:
    _copy_async(target, source, size, kind, 0)
    cupy_trace.emit(cupy_trace.Wait(current_device(), 0, "copy"))


@implements("cudaMemcpyPeerAsync", c_size_t, c_int, c_size_t, c_int, c_size_t, Handle)
def _copy_peer_async(
    target: int, _target_device: int, source: int, _source_device: int, size: int, stream: int
) -> None:
    _copy_async(target, source, size, 0, stream)


@implements("cudaMemcpyPeer", c_size_t, c_int, c_size_t, c_int, c_size_t)
def _copy_peer(target: int, _target_device: int, source: int, _source_device: int, size: int) -> None:
    _copy_async(target, source, size, 0, 0)  # despite its name, the host does not wait for it


@implements("cudaMemsetAsync", c_size_t, c_int, c_size_t, Handle)
def _set_async(target: int, value: int, size: int, stream: int) -> None:
    cupy_trace.emit(cupy_trace.Memset(_device_of(stream), stream, _place_of(target), size))
    ctypes.memset(target, value, size)


@implements("cudaMemset", c_size_t, c_int, c_size_t)
def _set(target: int, value: int, size: int) -> None:
    _set_async(target, value, size, 0)


# --- streams and events ---


@implements("cudaEventCreate", POINTER(Handle))
@implements("cudaEventCreateWithFlags", POINTER(Handle), c_uint)
def _create_on_device(result: Any, *_: int) -> None:
    result[0] = next(_handles)
    _devices[result[0]] = current_device()


@implements("cudaStreamCreate", POINTER(Handle))
@implements("cudaStreamCreateWithFlags", POINTER(Handle), c_uint)
@implements("cudaStreamCreateWithPriority", POINTER(Handle), c_uint, c_int)
def _create_stream(result: Any, flags: int = 0, _priority: int = 0) -> None:
    _create_on_device(result)
    _stream_flags[result[0]] = flags


@implements("cudaStreamGetFlags", Handle, POINTER(c_uint))
def _get_stream_flags(stream: int, result: Any) -> None:
    result[0] = _stream_flags.get(stream, 0)


@implements("cudaEventRecord", Handle, Handle)
def _record_event(event: int, stream: int) -> None:
    if _devices[event] != _device_of(stream):
        raise CudaError(INVALID_HANDLE, "the event and the stream belong to different devices")
    cupy_trace.emit(cupy_trace.EventRecord(_device_of(stream), stream, event))


@implements("cudaStreamWaitEvent", Handle, Handle, c_uint)
def _order_after_event(stream: int, event: int, _flags: int) -> None:
    cupy_trace.emit(cupy_trace.StreamWaitEvent(_device_of(stream), stream, event))


@implements("cudaStreamSynchronize", Handle)
def _wait_for_stream(stream: int) -> None:
    cupy_trace.emit(cupy_trace.Wait(_device_of(stream), stream, "stream"))


@implements("cudaEventSynchronize", Handle)
def _wait_for_event(event: int) -> None:
    cupy_trace.emit(cupy_trace.Wait(_devices[event], None, "event", event))


@implements("cudaDeviceSynchronize")
def _wait_for_device() -> None:
    cupy_trace.emit(cupy_trace.Wait(current_device(), None, "device"))
