"""Runs the real CuPy wheel on the fake CUDA runtime.

    scripts/with-fake-cupy python train.py          # FAKE_CUDA_DEVICES=4 by default

CuPy and NVRTC are the real ones. The PTX that NVRTC makes, of gradkv's kernels and of CuPy's own, is translated to C++,
compiled by g++ and run in the calling thread. So all work is complete when its call returns, whatever its stream.

| file | job |
|---|---|
| `site/cupy.py`, `loader` | answer `import cupy`; other processes load nothing of this |
| `tables` | redirects the function tables of cuda-bindings, through which CuPy calls CUDA |
| `runtime` | the calls that are traced or checked; the others go straight to `device.cpp` |
| `stream_check` | finds the copies of gradkv that do not run on the stream of their array's device |
| `ptx` | parses PTX |
| `instructions`, `prelude.h` | what each instruction computes |
| `translate` | assembles the C++ of a module, compiles it and caches the result |
| `grid.cpp`, `grid.h` | run the threads of a launch, with barriers and warp exchanges, and check addresses |
| `substitutes` | NumPy in place of Thrust's sorts, cuBLAS and cuSOLVER, which exist only as machine code |

A kernel is aborted, and its launch raises a CUDA error with the reason, if it uses a misaligned address, pageable
memory or another device's memory, or if its threads deadlock. An unknown instruction raises when its module is loaded.

This cannot show speed, data races, missing synchronization other than what `stream_check` finds, an overrun within
CuPy's memory pool, or the exact results of approximate instructions. CuPy's reductions use its own kernels, not CUB.
Lanes do not run in lockstep: a kernel must call `__syncwarp` before it reads what another lane has written.
"""

import os


def is_active() -> bool:
    """Whether `import cupy` gives this process CuPy on the fake runtime."""
    return "FAKE_CUPY_LIBRARY" in os.environ
