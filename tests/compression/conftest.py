"""Shared by the tests of this folder: the twins of the kernels, the CUDA text run on the host, random numbers."""

from __future__ import annotations

import ctypes
import importlib.util
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray

from kvstore.compression.encoder import EncodedChunk, KeyEncoder
from kvstore.compression.kernels import choose as kernels
from kvstore.compression.kernels.cuda import sources as cuda_text
from tests.preloaded import SEED

SHIM = Path(__file__).resolve().parent / "kernels" / "cuda"
TWINS = [
    "numba",
    pytest.param("cuda_on_host", marks=pytest.mark.slow),  # starts a compiler
    pytest.param("cupy", marks=[pytest.mark.gpu, pytest.mark.cupy]),
]


@pytest.fixture
def rng() -> np.random.Generator:
    """Random numbers from the run's seed, which KVSTORE_TEST_SEED sets."""
    return np.random.default_rng(int(os.environ[SEED]))


@pytest.fixture(scope="session")
def cuda_files_on_host(tmp_path_factory: pytest.TempPathFactory) -> FilesOnHost:
    """Runs any kernel of `cuda` by its name on the CPU; its file is compiled when it is first needed."""
    return FilesOnHost(tmp_path_factory.mktemp("cuda_files"), _compiler())


@pytest.fixture(params=TWINS)
def twin_of(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], Any]:
    """The kernels of one file (`dense`, `sparse`) in every folder but `reference`, for NumPy arrays."""
    return _loader(request, monkeypatch)


@pytest.fixture(params=["numpy", *TWINS])
def twobit(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Any:
    """The 2-bit kernels of every folder, for NumPy arrays."""
    return _loader(request, monkeypatch)("twobit")


def _loader(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], Any]:
    """For `cuda_on_host` the launchers for CuPy get NumPy arrays and a `device` that runs the CUDA text on the host."""
    kind = request.param
    if kind in ("numpy", "numba"):
        return lambda family: kernels.load(kernels.folder_of(kind), family)
    if kind == "cupy":
        cupy = cupy_or_skip()
        return lambda family: FamilyOnDevice(cupy, kernels.load("cuda", family))
    files: FilesOnHost = request.getfixturevalue("cuda_files_on_host")
    device: Any = ModuleType("kvstore.compression.kernels.cuda.device")
    device.launch, device.check, device.address_of = files.launch, files.check, lambda array: array.ctypes.data
    monkeypatch.setitem(sys.modules, device.__name__, device)

    def load(family: str) -> Any:
        path = cuda_text.FOLDER / f"{family}.py"
        spec = importlib.util.spec_from_file_location(f"{family}_on_host", path)
        assert spec is not None
        assert spec.loader is not None
        module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
        return module

    return load


def received(encoder: KeyEncoder, chunks: Iterable[EncodedChunk], dtype: Any = np.float32) -> Any:
    """What a server makes of the chunks of one push."""
    out = np.zeros(encoder.n, dtype)
    for chunk in chunks:
        chunk.add_to(out, encoder)
    return out


def cupy_or_skip() -> ModuleType:
    """CuPy, where a device is there."""
    cupy: ModuleType = pytest.importorskip("cupy", reason="CuPy is not installed")
    if not cupy.is_available():
        pytest.skip("no CUDA device")
    return cupy


def missing_tool(text: str) -> None:
    """Skip by name; in CI fail, so that what must be checked there is checked."""
    if os.environ.get("CI"):
        pytest.fail(text)
    pytest.skip(text)


def _compiler() -> list[str]:
    for name in ("g++", "clang++", "c++"):
        if path := shutil.which(name):
            return [path]
    if importlib.util.find_spec("ziglang") is None:
        missing_tool("no C++ compiler: install g++ or the Python package ziglang")
    return [sys.executable, "-m", "ziglang", "c++"]


class FilesOnHost:
    """What `cuda/device` offers to its launchers, over NumPy arrays and the CUDA text compiled for the CPU."""

    def __init__(self, folder: Path, compiler: list[str]) -> None:
        self.folder, self.compiler = folder, compiler
        self.libraries: dict[str, ctypes.CDLL] = {}

    def launch(self, name: str, threads: int, *arguments: Any) -> None:
        """A small grid, so that every thread walks in strides."""
        library = self._library(cuda_text.files_by_kernel()[name])
        values = [_argument(argument) for argument in arguments]
        for block in range(3):
            for thread in range(5):
                library.place_thread(3, 5, block, thread)
                getattr(library, name)(*values)

    def check(self, array: Any, dtype: type, size: int) -> Any:
        assert isinstance(array, np.ndarray)
        assert (array.dtype, array.shape) == (dtype, (size,))
        assert array.flags.c_contiguous
        return array

    def _library(self, file: str) -> ctypes.CDLL:
        if file not in self.libraries:
            text, built = self.folder / f"{file}.cu", self.folder / f"{file}.so"
            text.write_text(cuda_text.source(file))
            command = [*self.compiler, "-std=c++17", "-O2", "-ffp-contract=off", "-shared", "-fPIC", f"-I{SHIM}"]
            command += [f'-DCUDA_TEXT="{text}"', "-o", str(built), str(SHIM / "file_on_host.cpp")]
            done = subprocess.run(command, capture_output=True, text=True, check=False)
            assert done.returncode == 0, done.stderr
            self.libraries[file] = ctypes.CDLL(str(built))
        return self.libraries[file]


class FamilyOnDevice:
    """A family's CuPy kernels for NumPy arrays: all of them go to the device, and all that can change come back."""

    def __init__(self, cupy: ModuleType, family: ModuleType) -> None:
        self.cupy, self.family = cupy, family

    def __getattr__(self, name: str) -> Callable[..., Any]:
        def call(*arguments: Any) -> Any:
            moved = [self._moved(argument) for argument in arguments]
            result = getattr(self.family, name)(*moved)
            for on_host, there in zip(arguments, moved, strict=True):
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


_C_TYPES: dict[str, Any] = {"u4": ctypes.c_uint32, "u8": ctypes.c_uint64, "i4": ctypes.c_int32, "i8": ctypes.c_int64}
_C_TYPES |= {"f4": ctypes.c_float, "f8": ctypes.c_double}


def _argument(value: Any) -> Any:
    if type(value) is int:
        return ctypes.c_longlong(value)
    return _pointer(value) if isinstance(value, np.ndarray) else _C_TYPES[value.dtype.str[1:]](value.item())


def _pointer(array: NDArray[Any]) -> ctypes.c_void_p:
    return ctypes.c_void_p(array.ctypes.data)
