"""What NVRTC is asked for, by the kind of GPU, and which arrays a kernel accepts."""

import importlib

import numpy as np
import pytest

from kvstore.errors import ArrayError, NotSupportedError

pytestmark = [pytest.mark.gpu, pytest.mark.cupy]


@pytest.fixture
def device(cupy):
    return importlib.import_module("kvstore.compression.kernels.cuda.device")


def test_an_unknown_gpu_gets_ptx_and_an_unfit_one_a_clear_error(cupy, device, monkeypatch):
    nvrtc, targets = cupy.cuda.nvrtc, []
    monkeypatch.setattr(nvrtc, "getSupportedArchs", lambda: (80, 90))
    monkeypatch.setattr(nvrtc, "compileProgram", lambda program, options: targets.append(options[-1].partition("=")[2]))
    monkeypatch.setattr(nvrtc, "getCUBIN", lambda program: b"cubin")
    monkeypatch.setattr(nvrtc, "getPTX", lambda program: b"ptx")
    binary = device._binary.__wrapped__  # its cache must not keep these results
    assert [binary("twobit", capability) for capability in ("90", "120", "86")] == [b"cubin", b"ptx", b"ptx"]
    assert targets == ["sm_90", "compute_90", "compute_80"]
    with pytest.raises(NotSupportedError, match=r"capability 70.*at least 80"):
        binary("twobit", "70")
    monkeypatch.setattr(cupy.cuda.runtime, "is_hip", True)
    with pytest.raises(NotSupportedError, match="built for ROCm"):
        binary("dense", "90")


@pytest.mark.parametrize(("size", "dtype", "step"), [(4, "f8", 1), (3, "f4", 1), (8, "f4", 2)])
def test_an_array_that_a_kernel_would_misread_is_refused(cupy, device, size, dtype, step):
    with pytest.raises(ArrayError, match="contiguous float32 array of 4 elements"):
        device.check(cupy.zeros(size, dtype)[::step], np.float32, 4)
