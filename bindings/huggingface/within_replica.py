"""The accelerator's collectives over the processes of one replica. Names and arguments are those of `Accelerator`."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

import torch

from kvstore.bindings.torch.checkpoint.serialize import deserialize, serialize
from kvstore.bindings.torch.local_steps.replica.group import Replica

COLLECTIVES = ("gather", "gather_for_metrics", "reduce", "pad_across_processes")


class WithinReplica:
    """Each method takes a tensor, or nested lists, tuples and dicts of tensors."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica

    def gather(self, tensor: Any) -> Any:
        return _map(lambda own: torch.cat(self._all_gather(torch.atleast_1d(own))), tensor)

    def gather_for_metrics(self, input_data: Any, use_gather_object: bool = False) -> Any:
        """Keep the samples that fill up an epoch's last batch, since they are trained on."""
        if not use_gather_object and _has_only_tensors(input_data):
            return self.gather(input_data)
        return list(_utils().gather_object(input_data))  # from all processes: only accelerate can send any object

    def reduce(self, tensor: Any, reduction: str = "sum", scale: float = 1.0) -> Any:
        """`scale` is for XLA only, as in accelerate."""

        def reduce_one(own: torch.Tensor) -> torch.Tensor:
            parts = torch.stack(self._all_gather(own))
            result = parts.amax(0) if reduction == "max" else parts.sum(0, dtype=own.dtype)
            return result / len(parts) if reduction == "mean" else result

        return _map(reduce_one, tensor)

    def pad_across_processes(self, tensor: Any, dim: int = 0, pad_index: int = 0, pad_first: bool = False) -> Any:
        def pad(own: torch.Tensor) -> torch.Tensor:
            if own.is_nested or not -own.ndim <= dim < own.ndim:
                return own
            shape = list(own.shape)
            shape[dim] = max(self._exchange(shape[dim])) - shape[dim]
            padding = own.new_full(shape, pad_index)
            return torch.cat([padding, own] if pad_first else [own, padding], dim)

        return _map(pad, tensor)

    def _all_gather(self, own: torch.Tensor) -> list[torch.Tensor]:
        return [part.to(own.device) for part in self._exchange(own.detach())]

    def _exchange(self, value: Any) -> list[Any]:
        if self._replica.size == 1:
            return [value]
        return [deserialize(part) for part in self._replica.all_gather_bytes(serialize(value))]


def _utils() -> Any:
    """A Trainer has imported accelerate. This module has to be importable without it."""
    return sys.modules["accelerate.utils"]


def _map(function: Callable[[torch.Tensor], torch.Tensor], data: Any) -> Any:
    return _utils().recursively_apply(function, data, error_on_other_type=True)


def _has_only_tensors(data: Any) -> bool:
    try:
        _map(lambda tensor: tensor, data)
    except TypeError:
        return False
    return True
