"""Imports the real CuPy, after CUDA's functions have been redirected."""

from __future__ import annotations

import ctypes
import os
import sys
from importlib.machinery import PathFinder
from pathlib import Path


def load_cupy() -> None:
    """Turn the module `cupy`, which is being imported from site/cupy.py, into the real package."""
    packages = os.environ["FAKE_CUPY_PACKAGES"]
    sys.path.append(packages)
    os.environ.update(
        CUDA_PATH=str(Path(packages, "nvidia", "cu13")),
        CUPY_CACHE_DIR=str(Path(os.environ["FAKE_CUPY_CACHE"], "ptx")),
        CUPY_ACCELERATORS="",  # CUB's reductions are machine code
        CUPY_COMPILE_WITH_PTX="1",  # saves the time of assembling CuPy's kernels
    )
    from scripts.tools.fake_cuda.cupy_adapter import runtime, stream_check, substitutes

    _load_own_nvrtc(packages)
    runtime.install()
    _execute_real_package(packages)
    substitutes.install(sys.modules["cupy"])
    stream_check.install(sys.modules["cupy"])


def _load_own_nvrtc(packages: str) -> None:
    """Load the NVRTC that scripts/with-fake-cupy installs if the environment has none.

    NVRTC opens its builtins by name, and cuda-pathfinder preloads those only from site-packages.
    """
    for pattern in ("libnvrtc-builtins.so.*", "libnvrtc.so.*"):
        for library in Path(packages, "nvidia", "cu13", "lib").glob(pattern):
            ctypes.CDLL(str(library), ctypes.RTLD_GLOBAL)


def _execute_real_package(packages: str) -> None:
    """The module object stays the same, because other threads may hold it while they wait for the import."""
    module, real = sys.modules["cupy"], PathFinder.find_spec("cupy", [packages])
    if real is None or real.loader is None or module.__spec__ is None:
        raise ImportError(f"CuPy is missing from {packages}: remove that folder, and scripts/with-fake-cupy fills it")
    for name in ("origin", "loader", "submodule_search_locations"):
        setattr(module.__spec__, name, getattr(real, name))
    vars(module).update(
        __file__=real.origin, __loader__=real.loader, __path__=real.submodule_search_locations, __package__="cupy"
    )
    real.loader.exec_module(module)
