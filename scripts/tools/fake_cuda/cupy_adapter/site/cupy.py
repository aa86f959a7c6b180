"""Answers `import cupy` under scripts/with-fake-cupy, which puts a copy on PYTHONPATH, and becomes the real CuPy."""

from scripts.tools.fake_cuda.cupy_adapter.loader import load_cupy as _load_cupy

_load_cupy()
