"""Large transfers among all ranks: gathers their states for a checkpoint that is one file, and equalizes their models.

On a slow link they take longer than a process group's timeout. So they are sent in pieces, each with a deadline of its
own. Every rank takes part in every piece, so none waits in a later collective of the framework.
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from datetime import timedelta
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np

import torch
import torch.distributed as dist
from kvstore.bindings.torch.checkpoint.registered import persistent_buffers
from kvstore.bindings.torch.checkpoint.serialize import deserialize, serialize
from kvstore.bindings.torch.ddp.channel import BaseChannel, Channel, finish, sending_device, timeout_of
from kvstore.bindings.torch.ddp.streams.connect import fastest
from kvstore.bindings.torch.parameters import as_stored
from kvstore.errors import OperationTimeoutError, PeerLostError
from kvstore.launchers.process_group import new_subgroups
from kvstore.store import KVStore
from kvstore.values.dtypes import NDArray

PIECE_BYTES = 2**24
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
    data = torch.from_numpy(_serialized(state, dist.get_rank()))
    with _connected("gathering a checkpoint", device) as channel:
        sizes = [size for (size,) in _all_gather(channel, [len(data)])]
        routes = [(sender, 0, size) for sender, size in enumerate(sizes) if sender]
        received = _transfer(channel, data, routes, device)
    if channel.rank:
        return []
    return [state, *(deserialize(received.pop(rank).numpy(), f"the state of rank {rank}") for rank, _, _ in routes)]


def gather_through_store(state: Any, store: KVStore) -> list[Any]:
    """As `gather_states`, among the workers of a store. The servers hold one worker's state at a time."""
    received = store.group.gather_bytes(_serialized(state, store.rank), "the workers' states")
    if store.rank:
        return []
    return [state, *(deserialize(received.pop(rank), f"the state of worker {rank}") for rank in sorted(received))]


def equalize(model: torch.nn.Module, device: torch.device, exclude: Iterable[torch.Tensor] = ()) -> None:
    """Give all ranks rank 0's parameters and buffers. Only those whose checksums differ are sent."""
    excluded = set(map(id, exclude))
    tensors = [
        as_stored(t) for t in (*model.parameters(), *persistent_buffers(model).values()) if id(t) not in excluded
    ]
    with _connected("equalizing the model", device) as channel:
        checksums = _all_gather(channel, [zlib.crc32(_bytes_of(tensor).numpy().data) for tensor in tensors])
        differing = [tensor for tensor, *sums in zip(tensors, *checksums, strict=True) if len(set(sums)) > 1]
        if not differing:
            return
        data = torch.cat([_bytes_of(tensor) for tensor in differing])
        stale = [rank for rank, own in enumerate(checksums) if own != checksums[0]]
        received = _transfer(channel, data, [(0, rank, len(data)) for rank in stale], device)
    if channel.rank in stale:
        parts = received[0].split([tensor.nbytes for tensor in differing])
        for tensor, part in zip(differing, parts, strict=True):
            tensor.copy_(part.clone().view(tensor.dtype).view(tensor.shape))  # the clone is aligned


def _serialized(state: Any, rank: int) -> NDArray:
    return serialize(state) if rank else np.empty(0, np.uint8)


def _bytes_of(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.to("cpu", copy=True, memory_format=torch.contiguous_format).view(-1).view(torch.uint8)


@contextmanager
def _connected(purpose: str, device: torch.device) -> Iterator[Channel]:
    """Yield a channel among all ranks, and name the purpose in its errors."""
    world = dist.group.WORLD
    device = sending_device(world, device)
    if world not in _GLOO_GROUPS:
        ranks, can_connect = range(dist.get_world_size()), _gloo_can_connect(device)
        _GLOO_GROUPS[world] = new_subgroups([ranks], _piece_timeout(device), "gloo") if can_connect else None
    try:
        yield Channel(world, device) if _GLOO_GROUPS[world] is None else Channel(_GLOO_GROUPS[world])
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


def _piece_timeout(device: torch.device) -> timedelta:
    timeout: timedelta = max(timeout_of(dist.group.WORLD, device), dist.default_pg_timeout)
    return timeout


def _all_gather(channel: BaseChannel, numbers: Sequence[int]) -> list[list[int]]:
    """Return the numbers of each rank, which may need 64 bits."""
    own = torch.tensor(numbers, dtype=torch.int64, device="cpu").view(torch.int32)
    gathered = torch.tensor(channel.all_gather(own.tolist()), dtype=torch.int32, device="cpu")
    found: list[list[int]] = gathered.view(torch.int64).tolist()
    return found


def _transfer(
    channel: Channel, data: torch.Tensor, routes: Sequence[tuple[int, int, int]], device: torch.device
) -> dict[int, torch.Tensor]:
    """Send `data` along each route (sender, receiver, size) that starts here. Return the bytes received, by sender."""
    receivers = {receiver for sender, receiver, _ in routes if sender == channel.rank}
    received = {sender: data.new_empty(size) for sender, receiver, size in routes if receiver == channel.rank}
    ranks, longest = range(channel.world_size), max(size for _, _, size in routes)
    with closing(fastest(channel, _piece_timeout(device)) if longest > PIECE_BYTES else channel) as link:
        for start in range(0, longest, PIECE_BYTES):
            piece, nothing = data[start : start + PIECE_BYTES], data[:0]
            targets = [received.get(rank, nothing)[start : start + PIECE_BYTES] for rank in ranks]
            messages = [piece if rank in receivers else nothing for rank in ranks]
            arrived = finish(link.exchange(link.tag(), messages, [len(target) for target in targets], PIECE_BYTES))
            for target, message in zip(targets, arrived, strict=True):
                target.copy_(message)
    return received
