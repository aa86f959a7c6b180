"""Copies many tensors between a PyTorch device and the host, with at most one wait for the device."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor


def host_like(tensor: Tensor) -> Tensor:
    """Return an uninitialized, contiguous host tensor with the shape and dtype of `tensor`.

    For a CUDA tensor it is pinned, which lets copies run asynchronously.
    """
    return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu", pin_memory=tensor.is_cuda)


def to_host(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Return host copies of the tensors, waiting once for each device. CPU tensors are returned as they are.

    Only each device's last copy blocks, because the others precede it on the same stream.
    """
    # Find the position of each device's last non-empty tensor. The second argument of `copy_` is `non_blocking`.
    last = {tensor.device: place for place, tensor in enumerate(tensors) if tensor.numel()}
    return [
        tensor
        if tensor.is_cpu
        else host_like(tensor).copy_(tensor.detach(), _is_asynchronous(tensor) and place != last.get(tensor.device))
        for place, tensor in enumerate(tensors)
    ]


def copy_to_device(target: Tensor, source: Tensor) -> Tensor:
    """Queue a copy from the host tensor `source` to `target`, and return `target`.

    A pinned `source` may be freed afterwards, but not modified.
    """
    return target.copy_(source, _is_asynchronous(target))


def _is_asynchronous(tensor: Tensor) -> bool:
    """Return whether copies to or from this tensor's device may be non-blocking, which holds except on MPS.

    MPS does not keep the host memory of an asynchronous copy alive.
    """
    return not tensor.is_mps
