"""Exchanges tensors with a distributed store through host buffers, so that a call waits for a device at most twice."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from kvstore.compression.batched.transfers import copy_to_device, host_like, to_host
from kvstore.distributed.hierarchy.sum_within_machine import Hierarchy
from kvstore.distributed.store import DistStore
from kvstore.runtime.delivery import Deliveries
from kvstore.runtime.handle import Handle
from kvstore.shared_types import Key
from kvstore.values.arrays import torch_tensor
from kvstore.values.dtypes import NDArray
from torch import Tensor


def all_reduce(
    store: DistStore,
    hierarchy: Hierarchy | None,
    values: Mapping[Key, Tensor],
    outs: Mapping[Key, Tensor],
    priority: int,
) -> Handle:
    """Start a `pushpull`, within the machine first if there is a `hierarchy`. A caller that waits writes devices."""
    buffers = {key: host_like(out) for key, out in outs.items() if not out.is_cpu}
    targets = {**outs, **buffers}

    def place(key: Key, total: NDArray) -> Any:
        like = values[key]
        return total if like.is_cpu else copy_to_device(like.new_empty(total.shape), torch_tensor(total))

    def write() -> None:
        while buffers:
            key, buffer = buffers.popitem()
            copy_to_device(outs[key], buffer)

    if hierarchy is None:
        handle = store.pushpull_async([*values], [*values.values()], out=[*targets.values()], priority=priority)
    else:
        summed = [key for key in values if hierarchy.covers(key)]
        on_host = dict(zip(summed, to_host([values[key] for key in summed]), strict=True))
        handle = hierarchy.all_reduce({**values, **on_host}, targets, priority, place)
    return Deliveries().add(handle, write) if buffers else handle
