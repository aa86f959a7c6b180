"""The function tables of cuda-bindings.

CuPy's extension modules copy pointers from these tables when they are imported, and the functions behind them open
NVIDIA's libraries themselves. LD_PRELOAD does not reach that, so the entries are replaced before CuPy is imported.
"""

from __future__ import annotations

import ctypes
import threading
from collections.abc import Callable
from ctypes import c_char_p, c_int, c_void_p, py_object
from functools import cache
from importlib import import_module
from typing import Any, TypeVar

Function = TypeVar("Function", bound=Callable[..., None])

UNKNOWN_ERROR = 999

_name_of = ctypes.PYFUNCTYPE(c_char_p, py_object)(("PyCapsule_GetName", ctypes.pythonapi))
_get_pointer = ctypes.PYFUNCTYPE(c_void_p, py_object, c_char_p)(("PyCapsule_GetPointer", ctypes.pythonapi))
_set_pointer = ctypes.PYFUNCTYPE(c_int, py_object, c_void_p)(("PyCapsule_SetPointer", ctypes.pythonapi))
_callbacks: dict[str, Any] = {}
_last_failure = threading.local()


class CudaError(Exception):
    """Makes a function that was defined with `implements` return this status."""

    def __init__(self, status: int, reason: str) -> None:
        super().__init__(reason)
        self.status = status


@cache
def entries() -> dict[str, object]:
    """The capsule of each function of the driver, the runtime and NVRTC."""
    modules = [import_module(f"cuda.bindings.{name}") for name in ("cydriver", "cyruntime", "cynvrtc")]
    return {name: capsule for module in modules for name, capsule in module.__pyx_capi__.items()}


def redirect(name: str, function: Any) -> None:
    """Point an entry at a C function, given by ctypes or by its address."""
    _set_pointer(entries()[name], ctypes.cast(function, c_void_p))


def address_of(name: str) -> int:
    capsule = entries()[name]
    address: int = _get_pointer(capsule, _name_of(capsule))
    return address


def implements(name: str, *parameters: Any) -> Callable[[Function], Function]:
    """Register a Python function as the CUDA function `name`, which has parameters of these C types.

    Exceptions cannot pass through C, so they become a status, and `last_failure` keeps their text.
    """

    def register(function: Function) -> Function:
        def call(*arguments: Any) -> int:
            try:
                function(*arguments)
            except BaseException as error:
                status = error.status if isinstance(error, CudaError) else UNKNOWN_ERROR
                _last_failure.value = status, f"fake CUDA: {name}: {type(error).__name__}: {error}".encode()
                return status
            return 0

        _callbacks[name] = ctypes.CFUNCTYPE(c_int, *parameters)(call)
        return function

    return register


def redirect_to_implementations() -> None:
    """Point the entries at all functions that were registered with `implements`."""
    for name, callback in _callbacks.items():
        redirect(name, callback)


def last_failure(status: int) -> bytes:
    """Why this thread last got `status`. The text stays alive until its next failure, so C may point to it."""
    last, text = getattr(_last_failure, "value", (0, b""))
    return text if last == status else b"fake CUDA: no further details"
