"""Shared by the tests of this folder: the twins of the kernels, CuPy, random numbers."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from importlib import import_module
from importlib.util import find_spec
from types import ModuleType
from typing import Any

import numpy as np
import pytest

from kvstore.compression.encoder import EncodedChunk, KeyEncoder
from kvstore.compression.kernels import choose as kernels
from scripts.tools.fake_cuda import cupy_adapter
from tests.preloaded import SEED

TWINS = ["numba", pytest.param("cupy", marks=[pytest.mark.gpu, pytest.mark.cupy])]
HOST_ARGUMENTS = {"dequantise": 2, "decode_fixed": 2}
"""So many leading arguments of these CuPy kernels lie on the host: QSGD's levels and norms."""


@pytest.fixture
def rng() -> np.random.Generator:
    """Random numbers from the run's seed, which KVSTORE_TEST_SEED sets."""
    return np.random.default_rng(int(os.environ[SEED]))


@pytest.fixture
def cupy() -> ModuleType:
    """CuPy with at least one device. Its tests need the marks `gpu` and `cupy`."""
    return cupy_or_skip()


@pytest.fixture(params=TWINS)
def twin_of(request: pytest.FixtureRequest) -> Callable[[str], Any]:
    """The kernels of one file (`dense`, `sparse`) in every folder but `reference`, for NumPy arrays."""
    return _loader(request)


@pytest.fixture(params=["numpy", *TWINS])
def twobit(request: pytest.FixtureRequest) -> Any:
    """The 2-bit kernels of every folder, for NumPy arrays."""
    return _loader(request)("twobit")


def _loader(request: pytest.FixtureRequest) -> Callable[[str], Any]:
    kind = request.param
    if kind in ("numpy", "numba"):
        return lambda family: kernels.load(kernels.backend_for(kind), family)
    cupy = cupy_or_skip()
    return lambda family: FamilyOnDevice(cupy, kernels.load("cuda", family))


def received(encoder: KeyEncoder, chunks: Iterable[EncodedChunk], dtype: Any = np.float32) -> Any:
    """What a server makes of the chunks of one push."""
    out = np.zeros(encoder.n, dtype)
    for chunk in chunks:
        chunk.add_to(out, encoder)
    return out


def cupy_or_skip(devices: int = 1) -> ModuleType:
    """CuPy, if it has so many devices. The fake CUDA runtime must provide both, so there a test fails instead."""
    give_up = pytest.fail if cupy_adapter.is_active() else pytest.skip
    if find_spec("cupy") is None:
        give_up("CuPy is not installed: scripts/test --cupy provides it")
    cupy = import_module("cupy")
    if not cupy.is_available() or cupy.cuda.runtime.getDeviceCount() < devices:
        give_up(f"CuPy has fewer CUDA devices than {devices}")
    return cupy


class FamilyOnDevice:
    """A family's CuPy kernels for NumPy arrays: all of them go to the device, and all that can change come back."""

    def __init__(self, cupy: ModuleType, family: ModuleType) -> None:
        self.cupy, self.family = cupy, family

    def __getattr__(self, name: str) -> Callable[..., Any]:
        function, staying = getattr(self.family, name), HOST_ARGUMENTS.get(name, 0)

        def call(*arguments: Any) -> Any:
            moved = [self._moved(argument) for argument in arguments[staying:]]
            result = function(*arguments[:staying], *moved)
            for on_host, there in zip(arguments[staying:], moved, strict=True):
                if isinstance(on_host, np.ndarray) and on_host.flags.writeable:
                    on_host[...] = there.get()
            if isinstance(result, tuple):
                return tuple(part.get() if hasattr(part, "get") else part for part in result)
            return result.get() if hasattr(result, "get") else result

        return call

    def _moved(self, argument: Any) -> Any:
        if isinstance(argument, list):
            return [self._moved(part) for part in argument]
        return self.cupy.asarray(argument) if isinstance(argument, np.ndarray) else argument
