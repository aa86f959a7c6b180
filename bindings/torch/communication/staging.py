"""Host buffers for tensors on a device, through which a call of the store waits for that device at most twice."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import torch
from kvstore.compression.batched.transfers import copy_to_device, host_like
from kvstore.runtime.delivery import PendingDeviceWrites
from kvstore.runtime.handle import Handle
from kvstore.shared_types import Key
from torch import Tensor

_ALIGNMENT = 64
"""The alignment of the arrays within a pinned block, in bytes."""


def through_host(outs: Mapping[Key, Tensor], start: Callable[[dict[Key, Tensor]], Handle]) -> Handle:
    """Call `start` with host buffers in place of the device tensors in `outs`, and return the call's handle.

    The thread that waits for the handle then copies the buffers to their devices. CPU tensors are passed through
    unchanged.
    """
    buffers = host_buffers({key: out for key, out in outs.items() if not out.is_cpu})

    def write() -> None:
        """Copy each host buffer to its device tensor, and release it."""
        while buffers:
            key, buffer = buffers.popitem()
            copy_to_device(outs[key], buffer)

    handle = start({**outs, **buffers})
    return PendingDeviceWrites().add(handle, write) if buffers else handle


def host_buffers(tensors: Mapping[Key, Tensor]) -> dict[Key, Tensor]:
    """Return a new contiguous host tensor with the shape and dtype of each given tensor, by key.

    No values are copied. The buffers for CUDA tensors are views of a few blocks of pinned memory.
    """
    buffers = {key: host_like(tensor) for key, tensor in tensors.items() if not tensor.is_cuda}
    for size, offsets in pack({key: tensor.nbytes for key, tensor in tensors.items() if tensor.is_cuda}):
        block = torch.empty(size, dtype=torch.uint8, device="cpu", pin_memory=True)
        for key, offset in offsets.items():
            like = tensors[key]
            buffers[key] = block[offset : offset + like.nbytes].view(like.dtype).view(like.shape)
    return {key: buffers[key] for key in tensors}


def pack(nbytes: Mapping[Key, int]) -> list[tuple[int, dict[Key, int]]]:
    """Pack arrays of these byte sizes into power-of-two blocks. Return each block's size and its arrays' offsets.

    PyTorch rounds pinned allocations up to a power of two, so a single block for all arrays could be half empty.
    """
    largest_first = sorted(nbytes, key=lambda key: -nbytes[key])

    # Round each size up to the alignment. An eighth of the total may be wasted in a block.
    unplaced = {key: -(-nbytes[key] // _ALIGNMENT) * _ALIGNMENT for key in largest_first}
    tolerated_waste = sum(unplaced.values()) // 8

    blocks = []
    while unplaced:
        # Use one block for all remaining arrays, unless that wastes too much.
        size = _power_of_two(sum(unplaced.values()))
        if size - sum(unplaced.values()) > tolerated_waste:
            size = max(size // 2, _power_of_two(max(unplaced.values())))

        # Fill the block greedily, starting with the largest array.
        offsets = {}
        used = 0
        for key, length in list(unplaced.items()):
            if used + length <= size:
                offsets[key] = used
                used += unplaced.pop(key)
        blocks.append((size, offsets))

    return blocks


def copy_to_host(targets: Mapping[Key, Tensor], sources: Mapping[Key, Tensor]) -> None:
    """Copy each source tensor to the target with the same key, waiting once for each CUDA device.

    Only a device's last copy blocks, because the others precede it in the stream.
    """
    last_key = {source.device: key for key, source in sources.items() if source.numel()}
    for key, source in sources.items():
        targets[key].copy_(source, non_blocking=source.is_cuda and key != last_key.get(source.device))


def _power_of_two(least: int) -> int:
    """Return the smallest power of two that is at least `least` and at least `_ALIGNMENT`."""
    return 1 << (max(least, _ALIGNMENT) - 1).bit_length()
