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
    """Replacements for the `Accelerator`'s collectives, which span only the processes of one replica.

    Each method takes a tensor, or nested lists, tuples and dicts of tensors.
    """

    def __init__(self, replica: Replica) -> None:
        """Keep the `replica` whose processes take part. The accelerator is not patched here."""
        self._replica = replica

    def gather(self, tensor: Any) -> Any:
        """Return each tensor concatenated over the replica's processes, along its first dimension."""
        return _map(lambda own: torch.cat(self._all_gather(torch.atleast_1d(own))), tensor)

    def gather_for_metrics(self, input_data: Any, use_gather_object: bool = False) -> Any:
        """Gather tensors within the replica, or any other objects from all processes.

        Unlike in accelerate, the samples that pad an epoch's last batch are kept, since they are trained on.
        """
        if not use_gather_object and _has_only_tensors(input_data):
            return self.gather(input_data)

        # Only accelerate can send arbitrary objects, and it gathers them from all processes.
        return list(_utils().gather_object(input_data))

    def reduce(self, tensor: Any, reduction: str = "sum", scale: float = 1.0) -> Any:
        """Return each tensor's sum, mean or maximum over the replica's processes.

        `scale` is ignored: as in accelerate, it applies only to XLA.
        """

        def reduce_one(own: torch.Tensor) -> torch.Tensor:
            """All-gather one tensor, and reduce the parts."""
            parts = torch.stack(self._all_gather(own))
            result = parts.amax(0) if reduction == "max" else parts.sum(0, dtype=own.dtype)
            return result / len(parts) if reduction == "mean" else result

        return _map(reduce_one, tensor)

    def pad_across_processes(self, tensor: Any, dim: int = 0, pad_index: int = 0, pad_first: bool = False) -> Any:
        """Pad each tensor with `pad_index` along `dim`, to the largest size that a process of the replica has."""

        def pad(own: torch.Tensor) -> torch.Tensor:
            """Pad one tensor. A nested tensor, or one without the dimension `dim`, is returned unchanged."""
            if own.is_nested or not -own.ndim <= dim < own.ndim:
                return own

            # `shape` becomes that of the padding: along `dim`, the difference to the largest size.
            shape = list(own.shape)
            shape[dim] = max(self._exchange(shape[dim])) - shape[dim]
            padding = own.new_full(shape, pad_index)
            return torch.cat([padding, own] if pad_first else [own, padding], dim)

        return _map(pad, tensor)

    def _all_gather(self, own: torch.Tensor) -> list[torch.Tensor]:
        """Return this tensor from every process of the replica, detached and on the device of `own`."""
        return [part.to(own.device) for part in self._exchange(own.detach())]

    def _exchange(self, value: Any) -> list[Any]:
        """Return `value` from every process of the replica. It is sent in serialized form.

        This is an all-gather, which all of them must call. A replica of one process returns `[value]` without
        serializing.
        """
        if self._replica.size == 1:
            return [value]
        return [deserialize(part) for part in self._replica.all_gather_bytes(serialize(value))]


def _utils() -> Any:
    """Return `accelerate.utils`, which the Trainer has imported. This module must be importable without it."""
    return sys.modules["accelerate.utils"]


def _map(function: Callable[[torch.Tensor], torch.Tensor], data: Any) -> Any:
    """Apply `function` to each tensor in nested containers. Raises TypeError for a value of any other type."""
    return _utils().recursively_apply(function, data, error_on_other_type=True)


def _has_only_tensors(data: Any) -> bool:
    """Return whether `data` is a tensor, or nested lists, tuples and dicts with nothing but tensors."""
    try:
        _map(lambda tensor: tensor, data)
    except TypeError:
        return False
    return True
