"""Encodes and decodes many chunks at once on a PyTorch device: `batch` for buckets, `pushes` for the stores.

Only `slots`, which says what can be encoded and into which bytes, can be imported without PyTorch.
"""
