"""Gives all workers the same buffers, which each of them has updated with its own batches."""

from __future__ import annotations

import numpy as np

import torch
from kvstore.bindings.torch.communication.differing_tensors import equalize
from kvstore.bindings.torch.model.parameters import Exclusion
from kvstore.errors import PeerLostError
from kvstore.group.group import Group
from kvstore.shared_types import Role
from torch import Tensor, nn

_STATISTICS = ("running_mean", "running_var")


def merge_buffers(group: Group, net: nn.Module, samples: int) -> None:
    """Give all ranks the same buffers. Running statistics are averaged, weighted by each rank's `samples`.

    A mean of other buffers, such as counters and masks, may make no sense, so they get rank 0's values, as under DDP.
    Buffers that are not in the `state_dict`, or that DDP is set to ignore, stay local.

    This uses the group and not keys of the store, whose codec and optimizer are meant for gradients.
    """
    saved = net.state_dict().keys()
    excluded = Exclusion().select(net)
    buffers = {name: buffer for name, buffer in net.named_buffers() if name in saved and id(buffer) not in excluded}

    # The root gets the mean of the statistics, which `equalize` then sends to all ranks with the other buffers.
    if statistics := [buffer for name, buffer in buffers.items() if name.rpartition(".")[2] in _STATISTICS]:
        _average_on_root(group, statistics, samples)
    if buffers:
        equalize(group, buffers, "the model's buffers")


def _average_on_root(group: Group, tensors: list[Tensor], samples: int) -> None:
    """Gather the tensors on the root, and replace them there by their mean, weighted by `samples`.

    Ranks without samples or with non-finite values are left out. The other ranks' tensors do not change, and neither do
    the root's if a worker is lost during the gather.
    """
    # A rank's row is its number of samples, followed by all its values.
    own_row = np.concatenate([[samples], *(tensor.detach().cpu().double().numpy().ravel() for tensor in tensors)])
    try:
        others = group.gather_bytes(own_row.view(np.uint8), "the running statistics")
    except PeerLostError as error:
        if error.role != Role.WORKER:
            raise

        # If the job continues without that worker, all ranks take the root's values. Otherwise `equalize` raises.
        return

    # Only the root has received the other ranks' rows.
    rows = [own_row, *(others[rank].view(np.float64) for rank in sorted(others))]
    rows = [row for row in rows if row[0] and np.isfinite(row).all()]
    if not others or not rows:
        return

    table = np.stack(rows)

    # Averaging the differences keeps statistics that are equal on all ranks exactly as they are.
    mean = table[0, 1:] + np.average(table[:, 1:] - table[0, 1:], axis=0, weights=table[:, 0])
    for tensor, part in zip(tensors, torch.from_numpy(mean).split([tensor.numel() for tensor in tensors]), strict=True):
        tensor.detach().copy_(part.view(tensor.shape).to(tensor.dtype))
