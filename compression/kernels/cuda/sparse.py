"""The kernels of `reference/sparse` over CuPy's own partition and indexing: no thread of ours could select alone."""

from kvstore.compression.kernels.reference.sparse import select_largest

__all__ = ["select_largest"]
