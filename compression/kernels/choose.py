"""Chooses the kernel backend for an array: `reference` (NumPy) or `cpu` (numba) on the host, `cuda` (CuPy) on a GPU.

`KVSTORE_KERNELS` is auto (numba if it can be imported, else NumPy), numba, or numpy. A *family* of kernels is a module
that has the same name in each backend's folder. `reference` specifies its functions.

With `auto`, pushes of PyTorch tensors on an accelerator are encoded there, by the backend `torch`; with the other
values they are encoded on the host. The `torch` kernels take many chunks at once, so they are called through `batched`,
not through `kernels_for`.
"""

from __future__ import annotations

import importlib
import logging
import os
from functools import cache
from types import ModuleType

import numpy as np

from kvstore.compression.codec import Array
from kvstore.compression.conversions import is_tensor
from kvstore.compression.kernels.threads import yielding
from kvstore.errors import ArrayError, ConfigError

log = logging.getLogger(__name__)

SETTING = "KVSTORE_KERNELS"
CHOICES = ("auto", "numba", "numpy")
_NOT_EAGER = ("meta", "lazy", "xla")
"""The PyTorch device types that do not execute eagerly, on which tensors are never encoded."""


def _chosen() -> str:
    """Return the value of `KVSTORE_KERNELS` in lower case, or "auto" if it is unset or empty."""
    return os.environ.get(SETTING, "").strip().lower() or "auto"


def kernels_for(family: str, array: Array) -> ModuleType:
    """Return the kernel module of `family`, such as "dense", in the backend that can work on `array`.

    Within a parallel task, host kernels are wrapped by `yielding`. Raises ArrayError unless `array` is a NumPy or CuPy
    array.
    """
    if isinstance(array, np.ndarray):
        kernels: ModuleType = yielding(load(host_backend(), family))
        return kernels
    if type(array).__module__.partition(".")[0] == "cupy":
        return load("cuda", family)
    raise ArrayError(f"codecs accept NumPy and CuPy arrays, got {type(array).__name__}; convert it first")


def encodes_on_device(array: Array) -> bool:
    """Return whether this is a PyTorch tensor that should be encoded on its accelerator, if its codec can be.

    That needs `KVSTORE_KERNELS` to be `auto`, and a device type other than cpu, meta, lazy and xla.
    """
    if not is_tensor(array) or array.device.type in ("cpu", *_NOT_EAGER):
        return False
    return prefers_devices()


def prefers_devices() -> bool:
    """Return whether tensors may be encoded on their accelerator, which needs `KVSTORE_KERNELS` to be `auto`."""
    return _chosen() == "auto"


@cache
def host_backend() -> str:
    """Return the backend for host arrays, "cpu" or "reference". `KVSTORE_KERNELS` is read only once for this.

    With `auto`, it is "cpu" if numba can be imported. Raises ConfigError as `backend_for` does.
    """
    return backend_for(_chosen())


def backend_for(choice: str) -> str:
    """Return the host backend, "cpu" or "reference", that a value of `KVSTORE_KERNELS` selects.

    If numba cannot be imported, `auto` logs a warning and falls back to "reference". Raises ConfigError for an unknown
    value, and for `numba` if that cannot be imported.
    """
    if choice not in CHOICES:
        raise ConfigError(f"{SETTING}={choice!r}: expected one of {', '.join(CHOICES)}")
    if choice == "numpy":
        return "reference"

    # Every numba kernel needs this module, so it shows whether numba can be imported.
    try:
        load("cpu", "pointers")
    except ImportError as error:
        if choice == "numba":
            raise ConfigError(f"{SETTING}=numba, but numba cannot be imported: {error}; install numba") from error
        log.warning(
            "numba cannot be imported (%s): falling back to the NumPy kernels, which are about ten times slower", error
        )
        return "reference"
    return "cpu"


@cache
def load(folder: str, family: str) -> ModuleType:
    """Import and return the kernel module `family` of the backend `folder`, such as `cpu.dense`."""
    return importlib.import_module(f"kvstore.compression.kernels.{folder}.{family}")
