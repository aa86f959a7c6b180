"""Checkpoints of PyTorch objects."""
