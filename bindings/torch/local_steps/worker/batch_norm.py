"""Pools the running statistics of BatchNorm and similar layers over the workers, for the final model."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import torch
from kvstore.bindings.torch.model.parameters import Parameters, has_elements, is_sharded
from kvstore.errors import PeerLostError
from kvstore.group.group import Group
from kvstore.shared_types import Role
from kvstore.values.dtypes import NDArray
from torch import Tensor

_TOPIC = "the running statistics"


class RunningStatistics(NamedTuple):
    """The buffers of one normalization layer. `batches` is its `num_batches_tracked`, if it has that."""

    mean: Tensor
    variance: Tensor
    batches: Tensor | None


def running_statistics(parameters: Parameters) -> list[RunningStatistics]:
    """Return the statistics of the model's normalization layers, without those that are excluded or sharded."""
    excluded = set(map(id, parameters.excluded.values()))
    layers = []
    for module in () if parameters.module is None else parameters.module.modules():
        buffers = dict(module.named_buffers(recurse=False))
        pair = [buffers[name] for name in ("running_mean", "running_var") if name in buffers]
        if len(pair) == 2 and all(id(t) not in excluded and has_elements(t) and not is_sharded(t) for t in pair):
            layers.append(RunningStatistics(pair[0], pair[1], buffers.get("num_batches_tracked")))
    return layers


def pool_on_root(group: Group, layers: list[RunningStatistics], contributes: bool, keeps_own: bool) -> bool:
    """Replace the root's statistics by those of all workers' data together. All workers must call this.

    Args:
        group: The workers.
        layers: This worker's statistics.
        contributes: Whether they describe the final weights. Otherwise they are left out.
        keeps_own: Whether this worker, if it is the root, leaves its statistics as they are.

    Returns:
        Whether this worker has the pooled statistics, which the caller has to broadcast.
    """
    if not layers:
        return False

    # Each layer has one row of its count, means and variances. The count of 0 leaves a worker out.
    own = [_row(layer, contributes) for layer in layers]
    received = _gather(group, torch.cat(own).view(torch.uint8).numpy())
    if keeps_own or not received:
        return False

    sizes = list(map(len, own))
    others = [torch.tensor(data).view(torch.float64) for data in received.values()]
    table = torch.stack([torch.cat(own), *(row for row in others if len(row) == sum(sizes))])
    for layer, rows in zip(layers, table.split(sizes, dim=1), strict=True):
        _pool(layer, rows)
    return bool(table[:, 0].any())


def _row(layer: RunningStatistics, contributes: bool) -> Tensor:
    """Return a layer's count of batches, its means and its variances, as one float64 vector on the host."""
    batches = 1 if layer.batches is None else max(int(layer.batches), 1)
    parts = torch.tensor([batches * contributes]), layer.mean, layer.variance
    return torch.cat([part.detach().cpu().double().flatten() for part in parts])


def _gather(group: Group, data: NDArray) -> Mapping[int, NDArray]:
    """Gather `data` on the root, and start over if a worker is lost. That raises in a job that needs the worker."""
    lost: set[int | None] = set()
    while True:
        try:
            return group.gather_bytes(data, _TOPIC)
        except PeerLostError as error:
            if error.role != Role.WORKER or error.rank in lost:
                raise
            lost.add(error.rank)


def _pool(layer: RunningStatistics, rows: Tensor) -> None:
    """Set a layer's statistics from the workers' finite rows, weighted by their counts of batches."""
    rows = rows[rows.isfinite().all(dim=1) & (rows[:, 0] > 0)]
    if not len(rows):
        return

    # By the law of total variance, the spread of the workers' means adds to their mean variance.
    weights = rows[:, :1] / rows[:, 0].sum()
    means, variances = rows[:, 1:].split([layer.mean.numel(), layer.variance.numel()], dim=1)
    mean = (weights * means).sum(dim=0)
    variance = (weights * (variances + (means - mean).square())).sum(dim=0)
    layer.mean.detach().copy_(mean.view_as(layer.mean))
    layer.variance.detach().copy_(variance.view_as(layer.variance))
