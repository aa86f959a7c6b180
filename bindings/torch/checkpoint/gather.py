"""Large transfers among all ranks: gathers their states for a checkpoint that is one file, and equalizes their models.

On a slow link they take longer than a process group's timeout. So they use a channel, which sends them in pieces that
each have a deadline.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager
from datetime import timedelta
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np

import torch
import torch.distributed as dist
from kvstore.bindings.torch.checkpoint.registered import persistent_buffers
from kvstore.bindings.torch.checkpoint.serialize import deserialize, serialize
from kvstore.bindings.torch.communication.differing_tensors import equalize as equalize_tensors
from kvstore.bindings.torch.ddp.reduce.channel import BaseChannel, Channel, sending_device
from kvstore.bindings.torch.ddp.streams.connect import fastest
from kvstore.errors import OperationTimeoutError, PeerLostError
from kvstore.group.group import Group
from kvstore.launchers.process_group import group_timeout, new_subgroups
from kvstore.store import KVStore
from kvstore.values.dtypes import NDArray

STREAMS_ABOVE_BYTES = 2**24
"""Opening parallel streams takes many round trips, which only a larger transfer makes up for."""
_GLOO_GROUPS: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()
"""The group for these transfers, by default process group. None: the pieces are sent over the default group."""


def gather_states(state: Any, device: torch.device) -> list[Any]:
    """Return the `state` of every rank on rank 0, with its tensors on the CPU, and an empty list on the others.

    Every rank of the default process group calls it. Nothing is pickled, and rank 0's own state is not copied.

    Args:
        state: tensors and plain values, as for `serialize`.
        device: where this rank trains.
    """
    if not dist.is_initialized() or dist.get_world_size() == 1:
        return [state]
    with _connected("gathering a checkpoint", device) as channel:
        return _gather(state, channel)


def gather_through_store(state: Any, store: KVStore) -> list[Any]:
    """As `gather_states`, among the workers of a store. The servers hold one worker's state at a time."""
    return _gather(state, store.group)


def equalize(model: torch.nn.Module, device: torch.device, exclude: Iterable[torch.Tensor] = ()) -> None:
    """Give all ranks rank 0's parameters and buffers. Only those whose checksums differ are sent."""
    excluded = set(map(id, exclude))
    tensors = dict(model.named_parameters()) | persistent_buffers(model)
    included = {name: tensor for name, tensor in tensors.items() if id(tensor) not in excluded}
    with _connected("equalizing the model", device) as channel:
        equalize_tensors(channel, included, "the model")


def _gather(state: Any, group: Group) -> list[Any]:
    topic = "the ranks' states"
    if group.rank != 0:
        group.gather_bytes(serialize(state), topic)
        return []
    received = group.gather_bytes(np.empty(0, np.uint8), topic)
    # Popping frees each rank's bytes before the next state is built.
    return [state, *(deserialize(received.pop(rank), f"the state of rank {rank}") for rank in sorted(received))]


class _TransferChannel(Channel):
    """A channel that looks for a faster one when the first large transfer begins."""

    def __init__(self, group: Any, device: torch.device | None, timeout: timedelta) -> None:
        super().__init__(group, device)
        self._timeout = timeout
        self._fastest: BaseChannel | None = None

    def transfer(
        self, data: NDArray | None, sizes: Mapping[int, int], receivers: Collection[int], topic: str
    ) -> dict[int, NDArray]:
        if self._fastest is None:
            if max(sizes.values()) <= STREAMS_ABOVE_BYTES:
                return super().transfer(data, sizes, receivers, topic)
            self._fastest = fastest(Channel(self.backend, self.device), self._timeout)
        return self._fastest.transfer(data, sizes, receivers, topic)

    def close(self) -> None:
        if self._fastest is not None:
            self._fastest.close()
        super().close()


@contextmanager
def _connected(purpose: str, device: torch.device) -> Iterator[Group]:
    """Yield a channel among all ranks, and name the purpose in its errors."""
    world = dist.group.WORLD
    device = sending_device(world, device)
    timeout = max(group_timeout(world), dist.default_pg_timeout)
    if world not in _GLOO_GROUPS:
        gloo_group = None
        if _gloo_can_connect(device):
            gloo_group = new_subgroups([range(dist.get_world_size())], timeout, "gloo")
        _GLOO_GROUPS[world] = gloo_group
    if _GLOO_GROUPS[world] is None:
        channel = _TransferChannel(world, device, timeout)
    else:
        channel = _TransferChannel(_GLOO_GROUPS[world], None, timeout)
    try:
        with closing(channel):
            yield channel
    except (OperationTimeoutError, PeerLostError) as error:
        raise type(error)(
            f"rank {dist.get_rank()} failed while {purpose}: another rank has ended, hangs, or does not take part. "
            f"Make the call on every rank ({error.__cause__ or error})"
        ) from error


def _gloo_can_connect(device: torch.device) -> bool:
    """Without GLOO_SOCKET_IFNAME gloo may choose an address that other machines cannot reach, although NCCL works."""
    configured = torch.tensor(
        [int("gloo" in dist.get_backend_config() or "GLOO_SOCKET_IFNAME" in os.environ)], device=device
    )
    dist.all_reduce(configured, dist.ReduceOp.MIN)
    return bool(configured)
