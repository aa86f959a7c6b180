"""Moves many PyTorch tensors in flat buffers of bounded size, called buckets.

Each copy between a device and the host waits for the device, and each collective for the other processes. With buckets,
their number depends on the bytes and not on the number of tensors. Arguments are consumed lazily, so the extra memory
is that of a few buckets. Without room for one, its tensors move one by one.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Sequence

import numpy as np
import torch
from torch import Tensor

from kvstore.values.arrays import is_out_of_memory
from kvstore.values.chunks import group_by_size

BUCKET_BYTES = 1 << 24
"""The maximum size of a bucket."""
_ALIGNMENT = 64
"""The alignment in bytes of scratch tensors. The rounding of a product may depend on its operands' addresses."""


def buckets[T](items: Iterable[tuple[T, Hashable, int]]) -> Iterator[list[T]]:
    """Group (item, kind, bytes) triples into lists of items of one kind, with up to `BUCKET_BYTES` each.

    An item is alone in its bucket if it is large, or if its kind is None.
    """
    return group_by_size(items, BUCKET_BYTES)


def scratch(size: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return an uninitialized 1-d tensor of `size` elements for brief use. On the CPU, NumPy allocates it.

    glibc reuses PyTorch's aligned blocks so poorly that one for each bucket would grow the heap by the model's size.
    """
    if device.type != "cpu" or not size:
        return torch.empty(size, dtype=dtype, device=device)

    # Allocate a little more than needed, and begin at the first aligned address.
    memory = np.empty(size * dtype.itemsize + _ALIGNMENT, np.uint8)
    return torch.frombuffer(memory, dtype=dtype, count=size, offset=-memory.ctypes.data % _ALIGNMENT)


def pack(tensors: Sequence[Tensor], pinned: bool = False) -> Tensor:
    """Concatenate tensors of one device and dtype into a new flat tensor, in pinned memory if `pinned`."""
    flat = tensors[0].new_empty(sum(tensor.numel() for tensor in tensors), pin_memory=pinned)
    return torch.cat([tensor.reshape(-1) for tensor in tensors], out=flat)  # With `out`, autocast has no effect.


def unpack(flat: Tensor, like: Sequence[Tensor]) -> list[Tensor]:
    """Undo `pack`: return views of `flat` with the shapes of the tensors in `like`."""
    parts = flat.split([tensor.numel() for tensor in like])
    return [part.view(tensor.shape) for part, tensor in zip(parts, like, strict=True)]


def moved[T](items: Iterable[tuple[T, Tensor, torch.device]], pinned: bool = False) -> Iterator[tuple[T, Tensor]]:
    """Move (label, tensor, device) triples in buckets, and yield each label with its moved tensor, in any order.

    The results are detached. Those of one bucket are views of one buffer, and a tensor that is already on its device is
    not copied.

    With `pinned`, results on the host may be in pinned memory. That is faster, but PyTorch never returns it to the
    system, so use it only if each result is dropped at once.
    """
    # Each item is (payload, kind, bytes). A bucket that cannot be moved together is moved tensor by tensor.
    routed = (((label, tensor.detach(), to), _route(tensor, to), tensor.nbytes) for label, tensor, to in items)
    for bucket in buckets(routed):
        labels, tensors, devices = zip(*bucket, strict=True)
        arrived = _move_together(tensors, devices[0], pinned) or [tensor.to(devices[0]) for tensor in tensors]
        yield from zip(labels, arrived, strict=True)
        del arrived  # Free it before the next bucket is allocated.


def on_host[T](items: Iterable[tuple[T, Tensor]], pinned: bool = False) -> Iterator[tuple[T, Tensor]]:
    """Move (label, tensor) pairs to the CPU with `moved`, and yield each label with its tensor, in any order."""
    host = torch.device("cpu")
    return moved(((label, tensor, host) for label, tensor in items), pinned)


def copy_all(pairs: Iterable[tuple[Tensor, Tensor]]) -> None:
    """Do `target.copy_(source)` for each (target, source) pair of detached tensors, in buckets across devices.

    A large tensor needs no extra memory.
    """
    routed = (((target, source), _route(source, target.device), source.nbytes) for target, source in pairs)
    for bucket in buckets(routed):
        targets, sources = zip(*bucket, strict=True)
        values = _move_together(sources, targets[0].device, pinned=True) or sources
        for target, value in zip(targets, values, strict=True):
            target.copy_(value)


def _route(tensor: Tensor, device: torch.device) -> Hashable:
    """Return the source device, target device and dtype by which a tensor is bucketed, or None to move it alone.

    It is moved alone if it is already on `device`, or is of a subclass, which may not support `pack`.
    """
    if tensor.device == device or type(tensor) not in (Tensor, torch.nn.Parameter):
        return None
    return tensor.device, device, tensor.dtype


def _move_together(tensors: Sequence[Tensor], device: torch.device, pinned: bool) -> list[Tensor] | None:
    """Move `tensors` to `device` in one copy, and return views of the result with their shapes.

    Return None for a single tensor, or if memory runs out. The copy blocks, so that the next bucket reuses its pinned
    memory.
    """
    if len(tensors) == 1:
        return None
    try:
        # Pinned memory is used only on the host's side of a copy to or from CUDA.
        flat = pack(tensors, pinned=tensors[0].is_cpu and device.type == "cuda")
        arrived = torch.empty_like(flat, device=device, pin_memory=pinned and flat.is_cuda and device.type == "cpu")
    except Exception as error:
        if not is_out_of_memory(error):
            raise
        return None
    return unpack(arrived.copy_(flat), tensors)
