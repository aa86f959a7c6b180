"""Encodes and decodes many chunks at once on a PyTorch device: `batch` for buckets, `pushes` for the stores.

`cupy_twobit` does the same for CuPy arrays. Of the others, only `slots`, which says what can be encoded and into which
bytes, can be imported without PyTorch.
"""
