"""A stand-in for the CUDA runtime and NCCL, on which PyTorch's CUDA build and CuPy run without a GPU.

    scripts/with-fake-cuda python train.py          # FAKE_CUDA_DEVICES=4 by default
    scripts/with-fake-cupy python train.py

Device memory is host memory, and everything runs at once, in the calling thread. PyTorch's CUDA host code, its checks
of dtypes and devices, pinned memory, streams, `ProcessGroupNCCL` and the frameworks' GPU branches are the real ones.

| file | job |
|---|---|
| `device.cpp` | the runtime: allocates, copies and counts; kernel launches do nothing |
| `nccl.cpp` | NCCL, through files |
| `kernels`, `operators.cpp` | have PyTorch's CPU kernels compute what the launches would |
| `batch_norm` | the operators of `SyncBatchNorm`, which have no CPU kernel |
| `counters` | launches, waits, copies and memory of this process |
| `cupy_adapter` | connects CuPy to `device.cpp`, and runs the PTX of its kernels on the CPU |
| `cupy_trace`, `cupy_memory` | for tests with CuPy: its launches, copies and waits, and a shortage of memory |

docs/how_to/gpus.md says what this can show.
"""
