"""Pools the running statistics of BatchNorm and similar layers over the workers, for the final model."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from kvstore.bindings.torch.communication import statistics
from kvstore.bindings.torch.communication.statistics import Layers
from kvstore.bindings.torch.model.parameters import Parameters
from kvstore.errors import PeerLostError
from kvstore.group.group import Group
from kvstore.shared_types import Role
from kvstore.values.dtypes import NDArray
from torch import nn

_TOPIC = "the running statistics"


def running_statistics(parameters: Parameters) -> Layers:
    """Return the model's normalization layers, without those whose statistics are excluded or sharded."""
    excluded_buffers = [tensor for tensor in parameters.excluded.values() if not isinstance(tensor, nn.Parameter)]
    return statistics.normalization_layers(parameters.module, excluded_buffers)


def pool_on_root(group: Group, layers: Layers, contributes: bool, keeps_own: bool) -> bool:
    """Replace the root's statistics by those of all workers' data together. All workers must call this.

    Args:
        group: The workers.
        layers: This worker's normalization layers.
        contributes: Whether their statistics describe the final weights. Otherwise they are left out.
        keeps_own: Whether this worker, if it is the root, leaves its statistics as they are.

    Returns:
        Whether this worker has the pooled statistics, which the caller has to broadcast.
    """
    if not layers:
        return False

    # A worker's row has its statistics, and ends with whether they count.
    own = np.append(statistics.read_flat(layers), contributes)
    received = _gather(group, own.view(np.uint8))
    if keeps_own or not received:
        return False

    rows = [own, *(np.frombuffer(data, np.float64) for data in received.values() if data.nbytes == own.nbytes)]
    by_worker = [statistics.split_by_layer(layers, row[:-1]) for row in rows if row[-1]]
    for index, layer in enumerate(layers.values()):
        # Each worker with finite statistics counts by its number of batches. The layer keeps its own count.
        if finite := [worker[index] for worker in by_worker if worker[index].is_finite()]:
            center = finite[0].mean
            terms = [max(each.batches[0], 1) * statistics.summand(each, center, weight=1) for each in finite]
            mean, variance, _ = statistics.pool(np.sum(terms, axis=0), center)
            statistics.write(layer, [mean, variance])
    return bool(by_worker)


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
