"""Fixtures for the tests with CuPy, which need the marks `gpu` and `cupy`."""

import pytest

from scripts.tools.fake_cuda import cupy_adapter
from tests.compression.conftest import cupy_or_skip
from tests.kvstore.conftest import make_job

__all__ = ["make_job"]


@pytest.fixture
def cupy():
    """CuPy with at least two devices, which may be real ones."""
    return cupy_or_skip(devices=2)


@pytest.fixture
def fake_cupy(cupy):
    """The same for a test that uses `cupy_trace` or `cupy_memory`, which do nothing on a real GPU."""
    if not cupy_adapter.is_active():
        pytest.skip("needs the fake CUDA runtime: scripts/test --cupy")
    return cupy


@pytest.fixture
def put(cupy):
    """put(values, device) copies an array to a device. The current device does not change."""

    def put(values, device):
        with cupy.cuda.Device(device):
            return cupy.array(values)

    return put
