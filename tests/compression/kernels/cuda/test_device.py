"""What NVRTC is asked for, by the kind of GPU. The stand-in for CuPy knows compute capabilities 80 and 90."""

import importlib

import numpy as np
import pytest

from kvstore.errors import ArrayError, NotSupportedError
from tests.simulator import pretend_cupy


def test_an_unknown_gpu_gets_ptx_and_an_unfit_one_a_clear_error():
    with pretend_cupy.installed(None) as cupy:
        nvrtc, targets = cupy.cuda.nvrtc, []
        nvrtc.compileProgram = lambda program, options: targets.append(options[-1].partition("=")[2])
        nvrtc.getCUBIN, nvrtc.getPTX = lambda program: b"cubin", lambda program: b"ptx"
        binary = importlib.import_module("kvstore.compression.kernels.cuda.device")._binary
        assert [binary("twobit", capability) for capability in ("90", "120", "86")] == [b"cubin", b"ptx", b"ptx"]
        assert targets == ["sm_90", "compute_90", "compute_80"]
        with pytest.raises(NotSupportedError, match=r"capability 70.*at least 80"):
            binary("twobit", "70")
        cupy.cuda.runtime.is_hip = True
        with pytest.raises(NotSupportedError, match="built for ROCm"):
            binary("dense", "90")


@pytest.mark.parametrize("array", [np.zeros(4), np.zeros(3, "f4"), np.zeros(8, "f4")[::2]])
def test_an_array_that_a_kernel_would_misread_is_refused(array):
    with pretend_cupy.installed(None), pytest.raises(ArrayError, match="contiguous float32 array of 4 elements"):
        importlib.import_module("kvstore.compression.kernels.cuda.device").check(array, np.float32, 4)
