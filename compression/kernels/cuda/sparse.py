"""Selection has no CUDA kernel of ours: the reference runs on CuPy arrays, with CuPy's partition and indexing."""

from kvstore.compression.kernels.reference.sparse import select_largest

__all__ = ["select_largest"]
