"""Pools the running statistics of normalization layers, such as BatchNorm, over several workers.

Each worker's statistics give a `summand`, and `pool` turns the sum of these into the statistics of all workers' data.
Local steps do that once, for the final model. A binding that exchanges gradients is not told which step is the last, so
`PooledStatistics` does it in every step. That takes eight bytes for each channel, and no extra round trip.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any, NamedTuple

import numpy as np

import torch
from kvstore.bindings.torch.model.parameters import has_elements, is_sharded
from kvstore.piggyback import Piggyback
from kvstore.store import KVStore
from kvstore.values.dtypes import NDArray
from torch import Tensor, nn

type Layers = dict[str, Any]
"""A model's normalization layers, by name."""

_MOMENTS = ("running_mean", "running_var")
_BUFFERS = (*_MOMENTS, "num_batches_tracked")
"""The buffers of a layer. A layer that is not PyTorch's own may lack the last one, which then counts as zero."""
_EXTRA_COLUMNS = 3
"""After the means and variances, a `summand` has the count of batches, their weight, and a 1 that sums the shares."""


class Statistics(NamedTuple):
    """One layer's `_BUFFERS`, as flat float64 arrays on the host. `batches` has one element."""

    mean: NDArray
    variance: NDArray
    batches: NDArray

    def is_finite(self) -> bool:
        """Return whether there is neither NaN nor infinity."""
        return all(np.isfinite(array).all() for array in self)


def normalization_layers(model: nn.Module | None, excluded: Collection[Tensor]) -> Layers:
    """Return the model's layers with running statistics, except those that are sharded or have an `excluded` tensor."""
    excluded_ids = set(map(id, excluded))
    return {
        name: layer
        for name, layer in (() if model is None else model.named_modules())
        if _has_moments(layer) and excluded_ids.isdisjoint(map(id, (*layer.parameters(), *layer.buffers())))
    }


def _has_moments(layer: nn.Module) -> bool:
    buffers = dict(layer.named_buffers(recurse=False))
    return all(name in buffers and has_elements(buffers[name]) and not is_sharded(buffers[name]) for name in _MOMENTS)


def statistics_buffers(layers: Layers) -> dict[str, Tensor]:
    """Return the three `_BUFFERS` of each layer, under their names in the model. A missing count is a new zero."""
    return {
        f"{path}.{name}" if path else name: torch.tensor(0)
        if (buffer := getattr(layer, name, None)) is None
        else buffer
        for path, layer in layers.items()
        for name in _BUFFERS
    }


def read_flat(layers: Layers) -> NDArray:
    """Return the `statistics_buffers` as one float64 vector, with one transfer if they are on one device."""
    buffers = [buffer.detach().reshape(-1) for buffer in statistics_buffers(layers).values()]
    dtype = torch.float64 if any(buffer.dtype == torch.float64 for buffer in buffers) else torch.float32
    flat: NDArray = torch.cat([buffer.to(buffers[0].device, dtype) for buffer in buffers]).cpu().double().numpy()
    return flat


def split_by_layer(layers: Layers, flat: NDArray) -> list[Statistics]:
    """Return each layer's part of a vector that `read_flat` has returned on any worker."""
    sizes = [size for layer in layers.values() for size in (layer.running_mean.numel(), layer.running_var.numel(), 1)]
    arrays = np.split(flat, np.cumsum(sizes)[:-1])
    return [Statistics(*arrays[start : start + len(_BUFFERS)]) for start in range(0, len(arrays), len(_BUFFERS))]


def summand(own: Statistics, center: NDArray, weight: float) -> NDArray:
    """Return a worker's term for `pool`, which the caller multiplies by the worker's share of the data.

    By the law of total variance, the spread of the workers' means adds to their mean variance.

    Args:
        own: The worker's statistics of one layer.
        center: The mean from which all workers' means have moved. With a `weight` of 1, any common point will do.
        weight: The share that the worker's own batches have in its running averages.
    """
    # The mean has moved by `weight` times its distance from the mean of these batches.
    spread = (own.mean - center) ** 2 / weight if weight else 0
    return np.concatenate([own.mean, own.variance + spread, own.batches, [weight, 1]])


def pool(total: NDArray, center: NDArray | None) -> Statistics:
    """Return the statistics of all workers' data, given the weighted sum of their `summand`s around `center`."""
    average = total / total[-1]
    mean, variance = np.split(average[:-_EXTRA_COLUMNS], 2)
    batches, weight, _ = average[-_EXTRA_COLUMNS:]

    # The summands have the distances from `center`, but the spread is that around the pooled mean.
    if weight and center is not None:
        variance = np.maximum(variance - (mean - center) ** 2 / weight, 0)
    return Statistics(mean, variance, np.rint([batches]))


def write(layer: nn.Module, arrays: Iterable[NDArray]) -> None:
    """Overwrite the layer's buffers with the fields of a `Statistics`, or with its first fields."""
    for buffer, array in zip(statistics_buffers({"": layer}).values(), arrays, strict=False):
        # Writing through `data` keeps valid any graph that has saved these buffers.
        buffer.data.copy_(torch.from_numpy(array).view(buffer.shape))


class PooledStatistics(Piggyback):
    """A piggyback that gives all ranks the statistics that one process would have after the batches of all.

    Its row has each layer's `summand`, and then for each layer whether it has changed. A layer that no rank has updated
    is left as it is, and non-finite statistics are left out.
    """

    def __init__(self, name: str, layers: Layers) -> None:
        """Create the table for these `normalization_layers`. Call `accept` once they are equal on all ranks."""
        self.layers = layers
        self.samples = 1
        """The weight of this rank in the next round. All ranks count equally, unless their batch sizes are known."""
        self._widths = [2 * layer.running_mean.numel() + _EXTRA_COLUMNS for layer in layers.values()]
        super().__init__(f"{name}/statistics", (1, sum(self._widths) + len(layers)), np.float32)
        self._pooled: list[Statistics] = []
        """The values after the last round. A replacement worker has none before its first."""

    def define(self, kv: KVStore) -> None:
        """Create the key, on all ranks. No codec or optimizer applies to it."""
        kv.broadcast(self.key, self.initial_table(kv), out=self.table, trainable=False)

    def accept(self) -> None:
        """Take the layers' current statistics as those that all ranks have."""
        self._pooled = split_by_layer(self.layers, read_flat(self.layers))

    def after_step(self) -> dict[str, Tensor]:
        """Return the buffers by name as they were after the last round, without the forward passes since then."""
        values = [array for statistics in self._pooled for array in statistics]
        buffers = statistics_buffers(self.layers)
        return {
            name: torch.from_numpy(array).to(buffer.dtype).view(buffer.shape)
            for (name, buffer), array in zip(buffers.items(), values, strict=False)
        }

    def before_round(self) -> NDArray:
        """Return this rank's row, multiplied by `samples`."""
        current = split_by_layer(self.layers, read_flat(self.layers))
        summands = []
        changes = []
        for layer, own, pooled in zip(self.layers.values(), current, self._pooled or current, strict=True):
            changes.append(not self._pooled or not all(map(np.array_equal, own, pooled, strict=True)))
            sent = own if own.is_finite() else pooled
            weight = _weight_of_new_batches(layer, int(pooled.batches[0]), int(sent.batches[0]))
            summands.append(summand(sent, pooled.mean, weight))

        self.own[0] = self.samples * np.concatenate([*summands, changes])
        return self.own

    def after_round(self) -> None:
        """Write the pooled statistics into the layers."""
        *totals, changes = np.split(self.table[0].astype(np.float64), np.cumsum(self._widths))
        for index, layer in enumerate(self.layers.values()):
            if changes[index]:
                write(layer, pool(totals[index], self._pooled[index].mean if self._pooled else None))
        self.accept()


def _weight_of_new_batches(layer: Any, old_count: int, new_count: int) -> float:
    """Return the share that the batches since `old_count` have in the layer's running averages."""
    batches = new_count - old_count
    if batches <= 0:
        return 0.0

    momentum: float | None = getattr(layer, "momentum", None)  # None makes the averages cumulative.
    return batches / new_count if momentum is None else 1 - (1 - momentum) ** batches
