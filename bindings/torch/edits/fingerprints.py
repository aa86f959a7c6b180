"""Fingerprints of tensors: random projections, which cost one read of the tensor.

PyTorch's version counters miss changes through `.data`, and count a swap that was undone. So values are compared. The
distance between two fingerprints estimates that between the tensors.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Sequence
from functools import cache

import torch
from kvstore.bindings.torch.model.parameters import as_stored
from kvstore.compression.batched.transfers import host_like
from kvstore.torch_internals import for_each
from kvstore.values.buckets import on_host
from torch import Tensor

ROUNDING = 1e-6
"""A fingerprint may change by this share of its norm when it is computed on another device."""
BLOCK = 256
"""Elements of a large tensor to each element of its fingerprint."""
_CONVERTED = 1 << 16
"""Blocks that are projected at once. It bounds the memory for converting half precision."""


def fingerprint(tensor: Tensor) -> Tensor:
    """Return a new 1-d tensor, in float32 or float64: a random projection of each block, or all of a small tensor."""
    flat = as_stored(tensor).reshape(-1)
    dtype = torch.float64 if flat.dtype == torch.float64 else torch.float32
    size = flat.numel()
    if size <= 16 * BLOCK:
        return flat.to(dtype, copy=True)
    whole, probe = size - size % BLOCK, _probe(dtype, flat.device)
    if whole == size <= _CONVERTED * BLOCK:  # for an adapter, the slicing below takes longer than the product
        return torch.mv(flat.view(-1, BLOCK).to(dtype), probe, out=probe.new_empty(size // BLOCK))
    blocks, rest = flat[:whole].view(-1, BLOCK), flat[whole:]
    result = probe.new_empty(len(blocks) + len(rest))
    for part, product in zip(blocks.split(_CONVERTED), result[: len(blocks)].split(_CONVERTED), strict=True):
        torch.mv(part.to(dtype), probe, out=product)  # with `out`, autocast leaves the precision alone
    if len(rest):
        result[len(blocks) :] = rest
    return result


def checksum(tensor: Tensor) -> int:
    """Return a checksum of the fingerprint."""
    return checksums([tensor])[0]


def checksums(tensors: Iterable[Tensor]) -> list[int]:
    """Return the `checksum` of each, with one wait for the device per bucket of fingerprints."""
    fingerprints = on_host(enumerate(map(fingerprint, tensors)), pinned=True)
    found = {index: zlib.crc32(values.numpy().data) for index, values in fingerprints}
    return [found[index] for index in range(len(found))]


def norms(tensors: Sequence[Tensor]) -> list[float]:
    """Return the norms, with one wait for the device."""
    return start_norms(tensors)()


def start_norms(tensors: Sequence[Tensor]) -> Callable[[], list[float]]:
    """Return a function that waits for the norms. With CUDA it does not wait for work that is queued meanwhile."""
    if not tensors:
        return list
    device = tensors[0].device
    sizes = torch.stack([size.to(device) for size in for_each("norm", list(tensors))])
    copied = None
    if sizes.is_cuda:
        sizes = host_like(sizes).copy_(sizes, non_blocking=True)
        copied = torch.cuda.current_stream(device).record_event()

    def wait() -> list[float]:
        if copied is not None:
            copied.synchronize()
        found: list[float] = sizes.tolist()
        return found

    return wait


def are_comparable(first: Tensor, second: Tensor) -> bool:
    return bool((first.shape, first.dtype, first.device) == (second.shape, second.dtype, second.device))


@cache
def _probe(dtype: torch.dtype, device: torch.device) -> Tensor:
    return torch.randn(BLOCK, generator=torch.Generator().manual_seed(0), device="cpu").to(device, dtype)
