"""Top-k selection on a CUDA device. It has no custom kernel: the reference runs on CuPy arrays."""

from kvstore.compression.kernels.reference.sparse import select_largest

__all__ = ["select_largest"]
