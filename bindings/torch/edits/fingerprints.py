"""Fingerprints of tensors: random projections, which cost one read of the tensor.

PyTorch's version counters miss changes through `.data`, and count a swap that was undone, so values are compared
instead. The distance between two fingerprints estimates the distance between their tensors.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from functools import cache

import torch
from kvstore.bindings.torch.model.parameters import as_stored
from kvstore.compression.batched.transfers import host_like
from kvstore.torch_internals import for_each
from kvstore.values.buckets import buckets, on_host, scratch
from torch import Tensor

ROUNDING = 1e-6
"""A fingerprint may change by this fraction of its norm when it is computed on another device."""
BLOCK = 256
"""The number of a large tensor's elements that are projected onto one element of its fingerprint."""
_CONVERTED = 1 << 16
"""The number of blocks that are projected at once. It bounds the memory for converting half precision."""
_SMALL = 16 * BLOCK
"""A tensor of up to this many elements is its own fingerprint."""
_LARGE = 1 << 22
"""From this many elements, copying a tensor into a bucket costs more than the operations that it saves."""
_LARGE_ON_HOST = 1 << 18
"""From this many elements, a CPU tensor whose size is a multiple of `BLOCK` is not copied into a bucket."""


def fingerprint(tensor: Tensor) -> Tensor:
    """Return a new 1-d float32 or float64 tensor with a fixed random projection of each block of `tensor`.

    A small tensor, and the elements after the last whole block, are copied instead.
    """
    flat = as_stored(tensor).reshape(-1)
    dtype = torch.float64 if flat.dtype == torch.float64 else torch.float32
    size = flat.numel()
    if size <= _SMALL:
        return flat.to(dtype, copy=True)

    whole_size = size - size % BLOCK
    probe = _probe(dtype, flat.device)
    if whole_size == size <= _CONVERTED * BLOCK:  # For an adapter, the slicing below takes longer than the product.
        return torch.mv(flat.view(-1, BLOCK).to(dtype), probe, out=probe.new_empty(size // BLOCK))

    # Project the whole blocks a part at a time, and append the remaining elements unchanged.
    blocks = flat[:whole_size].view(-1, BLOCK)
    rest = flat[whole_size:]
    result = probe.new_empty(len(blocks) + len(rest))
    for part, product in zip(blocks.split(_CONVERTED), result[: len(blocks)].split(_CONVERTED), strict=True):
        torch.mv(part.to(dtype), probe, out=product)  # With `out`, autocast does not change the precision.
    if len(rest):
        result[len(blocks) :] = rest
    return result


def fingerprints(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return each tensor's fingerprint, computing those of small tensors together in buckets.

    That takes three operations per bucket, which matters for LoRA's hundreds of small tensors. Compare the results only
    with other results of this function. They depend on the rest of their bucket, within `ROUNDING`.
    """
    flats = {name: as_stored(tensor).reshape(-1) for name, tensor in tensors.items()}
    kinds = {name: _bucket_kind(flat) for name, flat in flats.items()}
    results = {name: fingerprint(flats[name]) for name, kind in kinds.items() if kind is None}
    # A GPU's buckets are four times as large, since its allocator reuses their memory.
    sizes = {name: flat.numel() * (4 if flat.is_cpu else 1) for name, flat in flats.items() if name not in results}
    for names in buckets((name, kinds[name], size) for name, size in sizes.items()):
        results.update(zip(names, _of_bucket([flats[name] for name in names]), strict=True))
    return {name: results[name] for name in tensors}


def _bucket_kind(flat: Tensor) -> Hashable:
    """Return a key that is equal for tensors that can share a bucket, or None if `flat` is fingerprinted alone.

    The key is the device, the dtype, and whether the tensor has at most `_SMALL` elements. Large tensors and tensor
    subclasses give None.
    """
    size = flat.numel()
    # Only whole blocks have the same fingerprint in a bucket and alone, which a move to another device requires.
    if size >= (_LARGE_ON_HOST if flat.is_cpu and size % BLOCK == 0 else _LARGE) or type(flat) is not Tensor:
        return None
    return flat.device, flat.dtype, size <= _SMALL


def _of_bucket(flats: Sequence[Tensor]) -> Sequence[Tensor]:
    """Return the fingerprints of flat tensors of one `_bucket_kind`, by projecting their padded concatenation."""
    first = flats[0]
    sizes = [flat.numel() for flat in flats]
    dtype = torch.float64 if first.dtype == torch.float64 else torch.float32

    # A small tensor is its own fingerprint, which is a block size of 1. Lengths are rounded up to whole blocks.
    block = 1 if sizes[0] <= _SMALL else BLOCK
    lengths = [-(-size // block) for size in sizes]

    # Pad each tensor with zeros to whole blocks, so that no block spans two tensors.
    pieces = []
    for flat, size in zip(flats, sizes, strict=True):
        pieces += [flat, _padding(first.dtype, first.device)[size % block :]] if size % block else [flat]
    values = torch.cat(pieces, out=scratch(sum(lengths) * block, first.dtype, first.device))

    if values.dtype != dtype:
        values = scratch(len(values), dtype, first.device).copy_(values)
    if block > 1:
        values = torch.mv(values.view(-1, BLOCK), _probe(dtype, first.device), out=values.new_empty(sum(lengths)))
    return list(values.split(lengths))


def checksum(tensor: Tensor) -> int:
    """Return the CRC-32 of the tensor's fingerprint."""
    return checksums([tensor])[0]


def checksums(tensors: Iterable[Tensor]) -> list[int]:
    """Return the `checksum` of each tensor, waiting for the device once per bucket of fingerprints."""
    fingerprints = on_host(enumerate(map(fingerprint, tensors)), pinned=True)
    by_index = {index: zlib.crc32(values.numpy().data) for index, values in fingerprints}
    return [by_index[index] for index in range(len(by_index))]


def norms(tensors: Sequence[Tensor]) -> list[float]:
    """Return the L2 norm of each tensor, waiting for the device only once."""
    return start_norms(tensors)()


def start_norms(tensors: Sequence[Tensor]) -> Callable[[], list[float]]:
    """Start computing the tensors' norms, and return a function that waits for them.

    With CUDA, that function does not wait for work that is queued in the meantime.
    """
    if not tensors:
        # `list()` returns the empty list of norms.
        return list

    device = tensors[0].device
    sizes = torch.stack([size.to(device) for size in for_each("norm", list(tensors))])
    copied = None
    if sizes.is_cuda:
        sizes = host_like(sizes).copy_(sizes, non_blocking=True)
        copied = torch.cuda.current_stream(device).record_event()

    def wait() -> list[float]:
        """Wait for the copy to the host, if there is one, and return the norms as floats."""
        if copied is not None:
            copied.synchronize()
        found: list[float] = sizes.tolist()
        return found

    return wait


def are_comparable(first: Tensor, second: Tensor) -> bool:
    """Return whether two fingerprints have the same shape, dtype and device."""
    return bool((first.shape, first.dtype, first.device) == (second.shape, second.dtype, second.device))


@cache
def _padding(dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return a cached 1-d tensor of `BLOCK` zeros."""
    return torch.zeros(BLOCK, dtype=dtype, device=device)


@cache
def _probe(dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return the cached random vector onto which blocks are projected. It is the same in every process."""
    return torch.randn(BLOCK, generator=torch.Generator().manual_seed(0), device="cpu").to(device, dtype)
