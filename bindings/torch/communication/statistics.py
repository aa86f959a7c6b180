"""Pools the running statistics of normalization layers, such as BatchNorm, over all ranks in every step.

A binding that exchanges gradients is not told which step is the last, so the statistics are sent with each step's
gradients. They take eight bytes for each channel, and no extra round trip.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, NamedTuple

import numpy as np

import torch
from kvstore.bindings.torch.model.parameters import has_elements
from kvstore.piggyback import Piggyback
from kvstore.store import KVStore
from kvstore.values.dtypes import NDArray
from torch import Tensor, nn

_BUFFERS = ("running_mean", "running_var", "num_batches_tracked")
_EXTRA_COLUMNS = 3
"""After its means and variances, a layer sends its count of batches, their weight, and whether it has changed."""


class _Statistics(NamedTuple):
    """One layer's `_BUFFERS`, as float64 arrays on the host. `batches` has one element."""

    mean: NDArray
    variance: NDArray
    batches: NDArray


def tracks_statistics(module: nn.Module) -> bool:
    """Return whether the module is a normalization layer with running statistics."""
    buffers = [getattr(module, name, None) for name in _BUFFERS]
    return all(isinstance(buffer, Tensor) and has_elements(buffer) for buffer in buffers)


def normalization_layers(model: nn.Module | None, excluded: Collection[Tensor]) -> dict[str, Any]:
    """Return the model's layers with running statistics by name, except those that have an `excluded` tensor."""
    excluded_ids = set(map(id, excluded))
    return {
        name: layer
        for name, layer in (() if model is None else model.named_modules())
        if tracks_statistics(layer) and excluded_ids.isdisjoint(map(id, (*layer.parameters(), *layer.buffers())))
    }


def statistics_buffers(layers: dict[str, Any]) -> dict[str, Tensor]:
    """Return the buffers of `normalization_layers`, under their names in the model."""
    return {
        f"{path}.{name}" if path else name: getattr(layer, name) for path, layer in layers.items() for name in _BUFFERS
    }


class PooledStatistics(Piggyback):
    """A piggyback that gives all ranks the statistics that one process would have after the batches of all.

    The pooled variance includes the spread of the ranks' batch means. A layer that no rank has updated is left as it
    is, and non-finite statistics are left out.
    """

    def __init__(self, name: str, layers: dict[str, Any]) -> None:
        """Create the table for these `normalization_layers`. Call `accept` once they are equal on all ranks."""
        self.layers = layers
        self.samples = 1
        """The weight of this rank in the next round. All ranks count equally, unless their batch sizes are known."""
        self._widths = [2 * layer.running_mean.numel() + _EXTRA_COLUMNS for layer in layers.values()]

        # A row is multiplied by `samples`, which is also its last entry.
        super().__init__(f"{name}/statistics", (1, sum(self._widths) + 1), np.float32)
        self._pooled: list[_Statistics] = []
        """The values after the last round. A replacement worker has none before its first."""

    def define(self, kv: KVStore) -> None:
        """Create the key, on all ranks. No codec or optimizer applies to it."""
        kv.broadcast(self.key, self.initial_table(kv), out=self.table, trainable=False)

    def accept(self) -> None:
        """Take the layers' current statistics as those that all ranks have."""
        self._pooled = self._read()

    def after_step(self) -> dict[str, Tensor]:
        """Return the buffers by name as they were after the last round, without the forward passes since then."""
        values = [array for statistics in self._pooled for array in statistics]
        buffers = statistics_buffers(self.layers)
        return {
            name: torch.from_numpy(array).to(buffer.dtype).view(buffer.shape)
            for (name, buffer), array in zip(buffers.items(), values, strict=False)
        }

    def before_round(self) -> NDArray:
        """Return this rank's row, with each layer's means, variances and `_EXTRA_COLUMNS`."""
        current = self._read()
        row: list[Any] = []
        for layer, own, pooled in zip(self.layers.values(), current, self._pooled or current, strict=True):
            if not all(np.isfinite(array).all() for array in own):
                row += [*pooled, [0, 1]]
                continue

            # The mean has moved by `weight` times its distance from the new batches' mean. The square of that distance
            # is this rank's term of the spread between the ranks.
            weight = _weight_of_new_batches(layer.momentum, int(pooled.batches[0]), int(own.batches[0]))
            spread = (own.mean - pooled.mean) ** 2 / weight if weight else 0
            is_changed = not self._pooled or not all(map(np.array_equal, own, pooled))
            row += [own.mean, own.variance + spread, own.batches, [weight, is_changed]]

        self.own[0] = self.samples * np.concatenate([*row, [1]])
        return self.own

    def after_round(self) -> None:
        """Write the pooled statistics into the layers."""
        sums = self.table[0].astype(np.float64)
        parts = np.split(sums[:-1] / max(sums[-1], 1), np.cumsum(self._widths)[:-1])

        for index, (layer, part) in enumerate(zip(self.layers.values(), parts, strict=True)):
            mean, variance = np.split(part[:-_EXTRA_COLUMNS], 2)
            count, weight, is_changed = part[-_EXTRA_COLUMNS:]
            if not is_changed:
                continue

            # The ranks have sent their distances from the earlier mean, but the spread is that around the new one.
            if weight and self._pooled:
                variance = np.maximum(variance - (mean - self._pooled[index].mean) ** 2 / weight, 0)

            # Writing through `data` keeps valid any graph that has saved these buffers.
            for name, values in zip(_BUFFERS, (mean, variance, np.rint([count])), strict=True):
                buffer = getattr(layer, name)
                buffer.data.copy_(torch.from_numpy(values).view(buffer.shape))
        self.accept()

    def _read(self) -> list[_Statistics]:
        """Copy all layers' statistics to the host, with one transfer if they are on one device."""
        buffers = [buffer.detach().reshape(-1) for buffer in statistics_buffers(self.layers).values()]
        dtype = torch.float64 if any(buffer.dtype == torch.float64 for buffer in buffers) else torch.float32
        flat = torch.cat([buffer.to(buffers[0].device, dtype) for buffer in buffers]).cpu().double().numpy()
        arrays = np.split(flat, np.cumsum([len(buffer) for buffer in buffers])[:-1])
        return [_Statistics(*arrays[start : start + len(_BUFFERS)]) for start in range(0, len(arrays), len(_BUFFERS))]


def _weight_of_new_batches(momentum: float | None, old_count: int, new_count: int) -> float:
    """Return the share that the batches since `old_count` have in a running average. None is a cumulative one."""
    batches = new_count - old_count
    if batches <= 0:
        return 0.0
    return batches / new_count if momentum is None else 1 - (1 - momentum) ** batches
