"""Chooses the kernels for an array, by where it lies: `reference` (NumPy) and `cpu` (numba) on the host, `cuda` (CuPy).

`KVSTORE_KERNELS` = auto (numba if it can be imported, else NumPy), numba, or numpy. A family of kernels is a file of
the same name in each folder; its functions are documented in `reference`.

With `auto`, pushes of PyTorch tensors on an accelerator are encoded there, by the folder `torch`; with the other values
on the host. Those kernels take many chunks at once, so they are called through `batched`, not through `kernels_for`.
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


def _chosen() -> str:
    return os.environ.get(SETTING, "").strip().lower() or "auto"


def kernels_for(family: str, array: Array) -> ModuleType:
    """The kernels of one file, such as `dense`, that work where `array` lies, which is of NumPy or CuPy."""
    if isinstance(array, np.ndarray):
        kernels: ModuleType = yielding(load(host_folder(), family))
        return kernels
    if type(array).__module__.partition(".")[0] == "cupy":
        return load("cuda", family)
    raise ArrayError(f"codecs accept NumPy and CuPy arrays, got {type(array).__name__}; convert it first")


def encodes_on_device(array: Array) -> bool:
    """Return whether this is a PyTorch tensor that should be encoded on its accelerator, if its codec can be."""
    if not is_tensor(array) or array.device.type in ("cpu", *_NOT_EAGER):
        return False
    return prefers_devices()


def prefers_devices() -> bool:
    """Return False if the setting asks for the host's kernels."""
    return _chosen() == "auto"


@cache
def host_folder() -> str:
    """The folder of the kernels for arrays of the host, as `KVSTORE_KERNELS` asks; the setting is read once."""
    return folder_of(_chosen())


def folder_of(choice: str) -> str:
    """The folder that a value of `KVSTORE_KERNELS` means; ConfigError if there is none, or numba does not import."""
    if choice not in CHOICES:
        raise ConfigError(f"{SETTING}={choice!r}: expected one of {', '.join(CHOICES)}")
    if choice == "numpy":
        return "reference"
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
    return importlib.import_module(f"kvstore.compression.kernels.{folder}.{family}")
