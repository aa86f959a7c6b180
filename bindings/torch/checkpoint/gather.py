"""Large transfers among all ranks: gathering their states for a single-file checkpoint, and equalizing their models.

On a slow link, these transfers take longer than a process group's timeout. So they use a channel, which sends the data
in pieces that each have their own deadline.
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
from kvstore.bindings.torch.ddp.reduce.channel import BaseChannel, CollectiveChannel, sending_device
from kvstore.bindings.torch.ddp.streams.connect import fastest_channel
from kvstore.errors import OperationTimeoutError, PeerLostError
from kvstore.group.group import Group
from kvstore.launchers.process_group import group_timeout, new_subgroups
from kvstore.store import KVStore
from kvstore.values.dtypes import NDArray

STREAMS_ABOVE_BYTES = 2**24
"""Transfers above this size may use parallel streams. Opening those takes too many round trips for smaller ones."""
_GLOO_GROUPS: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()
"""The gloo group for these transfers, by default process group. None means that the default group is used."""


def gather_states(state: Any, device: torch.device) -> list[Any]:
    """Gather every rank's `state` on rank 0. Return the list in rank order there, and [] on the other ranks.

    Without a process group, or with a single rank, this returns `[state]` at once.

    Every rank of the default process group must call this. Received tensors are on the CPU. Nothing is pickled, and
    rank 0's own state is not copied.

    Args:
        state: Tensors and plain values that `serialize` accepts.
        device: The device on which this rank trains.
    """
    if not dist.is_initialized() or dist.get_world_size() == 1:
        return [state]
    with _connected("gathering a checkpoint", device) as channel:
        return _gather(state, channel)


def gather_through_store(state: Any, store: KVStore) -> list[Any]:
    """Gather the `state` of every worker of a store. Return the list on rank 0, and [] on the other ranks.

    The servers hold one worker's state at a time.
    """
    return _gather(state, store.group)


def equalize(model: torch.nn.Module, device: torch.device, exclude: Iterable[torch.Tensor] = ()) -> None:
    """Copy rank 0's parameters and persistent buffers to all ranks, except for the tensors in `exclude`.

    Every rank must call this. Only the tensors whose checksums differ are sent.
    """
    excluded = set(map(id, exclude))
    tensors = dict(model.named_parameters()) | persistent_buffers(model)
    included = {name: tensor for name, tensor in tensors.items() if id(tensor) not in excluded}
    with _connected("equalizing the model", device) as channel:
        equalize_tensors(channel, included, "the model")


def _gather(state: Any, group: Group) -> list[Any]:
    """Send each rank's serialized state to rank 0. Return the states in rank order there, and [] elsewhere.

    Rank 0's own `state` is put into the list as it is, without being serialized.
    """
    topic = "the ranks' states"
    if group.rank != 0:
        group.gather_bytes(serialize(state), topic)
        return []

    # Rank 0 sends nothing, because it uses its own state directly.
    received = group.gather_bytes(np.empty(0, np.uint8), topic)
    # Popping frees each rank's bytes before the next state is built.
    return [state, *(deserialize(received.pop(rank), f"the state of rank {rank}") for rank in sorted(received))]


class _TransferChannel(CollectiveChannel):
    """A process-group channel that switches to the fastest available channel at its first large transfer."""

    def __init__(self, group: Any, device: torch.device | None, timeout: timedelta) -> None:
        """Set up the channel over `group`. The faster channel, with this `timeout`, is opened only when needed."""
        super().__init__(group, device)
        self._timeout = timeout
        self._fastest: BaseChannel | None = None

    def transfer(
        self, data: NDArray | None, sizes: Mapping[int, int], receivers: Collection[int], topic: str
    ) -> dict[int, NDArray]:
        """Transfer over the process group, until a size exceeds `STREAMS_ABOVE_BYTES`.

        That call opens the fastest available channel, which then carries all later transfers, including small ones.
        """
        if self._fastest is None:
            if max(sizes.values()) <= STREAMS_ABOVE_BYTES:
                return super().transfer(data, sizes, receivers, topic)
            self._fastest = fastest_channel(CollectiveChannel(self.backend, self.device), self._timeout)
        return self._fastest.transfer(data, sizes, receivers, topic)

    def close(self) -> None:
        """Close the faster channel if one was opened, and then this one."""
        if self._fastest is not None:
            self._fastest.close()
        super().close()


@contextmanager
def _connected(purpose: str, device: torch.device) -> Iterator[Group]:
    """Yield a channel among all ranks, over gloo if possible, and close it afterwards.

    The first call for a default group is a collective, which creates and caches a gloo group if gloo can connect.
    Otherwise, the channel uses the default group.

    Timeouts and lost peers are re-raised with a message that names `purpose`.
    """
    world = dist.group.WORLD
    device = sending_device(world, device)
    timeout = max(group_timeout(world), dist.default_pg_timeout)

    # Creating a group is a collective, so do it only once for each default group.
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
    """Return whether every rank already uses gloo or has GLOO_SOCKET_IFNAME set. This is a collective.

    Without that variable, gloo may choose an address that other machines cannot reach, even though NCCL works.
    """
    # The minimum over all ranks is 1 only if every rank is configured.
    is_configured = "gloo" in dist.get_backend_config() or "GLOO_SOCKET_IFNAME" in os.environ
    configured = torch.tensor([int(is_configured)], device=device)
    dist.all_reduce(configured, dist.ReduceOp.MIN)
    return bool(configured)
