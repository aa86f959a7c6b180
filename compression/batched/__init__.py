"""Encodes and decodes many chunks at once on a PyTorch device: `batch` for DDP's buckets, `pushes` for the stores.

`cupy_twobit` does the same for CuPy arrays. Of the other modules, only `slots` can be imported without PyTorch. It
defines which chunks can be encoded on a device, and their bytes.
"""
