"""Helpers of the PyTorch kernels: uploads, and joining and splitting the tensors of chunks."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import Any

import numpy as np
import torch
from torch import Tensor

type Fragments = list[list[Tensor]]
"""For each chunk, 1-d views that give its bytes or its elements when concatenated. One `cat` then joins all chunks."""


def upload(array: Any, device: torch.device, dtype: Any = None) -> Tensor:
    """Return an array as a tensor on the device, converted to the NumPy `dtype` if one is given.

    On CUDA and ROCm it is copied through pinned memory, and the host does not wait. On the CPU it may share the array's
    memory.
    """
    tensor = torch.from_numpy(np.ascontiguousarray(array, dtype))
    if device.type == "cuda":
        return tensor.pin_memory().to(device, non_blocking=True)
    return tensor.to(device)


@cache
def has_float64(device: torch.device) -> bool:
    """Return whether the device computes in float64, by creating such a tensor on it once. Apple's MPS does not."""
    try:
        torch.ones(1, dtype=torch.float64, device=device)
    except TypeError, RuntimeError:
        return False
    return True


def widest_float(device: torch.device) -> Any:
    """Return the NumPy type of the most precise floats that the device has."""
    return np.float64 if has_float64(device) else np.float32


def joined(parts: Sequence[Tensor]) -> Tensor:
    """Concatenate tensors. A single tensor is returned without a copy, so do not modify the result."""
    return parts[0] if len(parts) == 1 else torch.cat(list(parts))


def flattened(fragments: Fragments) -> list[Tensor]:
    """Return the fragments of all chunks in order, as one flat list of the same tensors."""
    return [fragment for chunk in fragments for fragment in chunk]


def as_bytes(tensor: Tensor) -> Tensor:
    """Return a flat uint8 view of a contiguous tensor."""
    return tensor.view(-1).view(torch.uint8)
