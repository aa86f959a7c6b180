"""Fingerprints of tensors: random projections, which cost one read of the tensor.

PyTorch's version counters miss changes through `.data`, and count a swap that was undone. So values are compared. The
distance between two fingerprints estimates that between the tensors.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from functools import cache

import torch
from kvstore.bindings.torch.parameters import as_stored
from torch import Tensor

ROUNDING = 1e-6
"""A fingerprint may change by this share of its norm when it is computed on another device."""
BLOCK = 256
"""Elements of a large tensor to each element of its fingerprint."""


def fingerprint(tensor: Tensor) -> Tensor:
    """Return a new 1-d tensor, in float32 or float64: a random projection of each block, or all of a small tensor."""
    flat = as_stored(tensor).reshape(-1)
    dtype = torch.float64 if flat.dtype == torch.float64 else torch.float32
    if len(flat) <= 16 * BLOCK:
        return flat.to(dtype, copy=True)
    whole, probe = len(flat) - len(flat) % BLOCK, _probe(dtype, flat.device)
    parts = flat[:whole].view(-1, BLOCK).split(1 << 16)  # bounds the memory for converting half precision
    # With `out`, autocast leaves the precision alone.
    products = [torch.mv(part.to(dtype), probe, out=probe.new_empty(len(part))) for part in parts]
    return torch.cat([*products, flat[whole:].to(dtype)])


def checksum(tensor: Tensor) -> int:
    """Return a checksum of the fingerprint."""
    return zlib.crc32(fingerprint(tensor).cpu().numpy().data)


def norms(tensors: Sequence[Tensor]) -> list[float]:
    """Return the norms, with one wait for the device."""
    if not tensors:
        return []
    sizes: list[float] = torch.stack([tensor.norm().to(tensors[0].device) for tensor in tensors]).tolist()
    return sizes


def are_comparable(first: Tensor, second: Tensor) -> bool:
    return bool((first.shape, first.dtype, first.device) == (second.shape, second.dtype, second.device))


@cache
def _probe(dtype: torch.dtype, device: torch.device) -> Tensor:
    return torch.randn(BLOCK, generator=torch.Generator().manual_seed(0), device="cpu").to(device, dtype)
