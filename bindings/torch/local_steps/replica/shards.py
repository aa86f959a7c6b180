"""Converts between DTensors and whole tensors, with one collective for each bucket. All processes call it together."""

from __future__ import annotations

import math
from collections.abc import Hashable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING

import torch
from kvstore.bindings.torch.local_steps.replica.group import Replica
from kvstore.bindings.torch.model.parameters import as_stored, is_sharded
from kvstore.values.buckets import buckets, copy_all
from torch import Tensor

if TYPE_CHECKING:  # It is slow to import.
    from torch.distributed.tensor import DTensor


def all_gather(items: Iterable[tuple[str, Tensor, Tensor]]) -> Iterator[tuple[str, Tensor]]:
    """Gather sharded tensors in buckets, and yield each name with the whole tensor.

    Each item is a name, a tensor, and this process's part of that tensor on any device. For a tensor that is not
    sharded, the part itself is yielded.
    """
    # Only tensors with the same sharding by rows share a bucket. Any other tensor is gathered alone.
    by_sharding = (((name, tensor, part), _row_sharding(tensor), _whole_bytes(tensor)) for name, tensor, part in items)
    for bucket in buckets(by_sharding):
        names, tensors, parts = zip(*bucket, strict=True)
        wholes = [_gather_one(tensors[0], parts[0])] if len(bucket) == 1 else _gather_rows(tensors, parts)
        yield from zip(names, wholes, strict=True)


def scatter(pairs: Iterable[tuple[DTensor, Tensor | None]], replica: Replica) -> None:
    """Set each DTensor's local shard from the leader's whole tensor, in buckets.

    `pairs` has the DTensor and the whole tensor, for which followers pass None.
    """
    from torch.distributed.tensor import DTensor, Replicate

    for bucket in buckets(((tensor, whole), tensor.dtype, _whole_bytes(tensor)) for tensor, whole in pairs):
        # The leader fills whole tensors on its device, and broadcasts them into the followers' empty ones.
        tensors, wholes = zip(*bucket, strict=True)
        on_device = [
            torch.empty(dtensor.shape, dtype=dtensor.dtype, device=dtensor.device_mesh.device_type)
            for dtensor in tensors
        ]
        copy_all((target, whole.detach()) for target, whole in zip(on_device, wholes, strict=True) if whole is not None)
        replica.broadcast(on_device)

        # Every process now has the whole tensors, and cuts out its own shards.
        shards = []
        for tensor, whole in zip(tensors, on_device, strict=True):
            mesh = tensor.device_mesh
            replicated = DTensor.from_local(whole, mesh, [Replicate()] * mesh.ndim, run_check=False)
            shards.append((as_stored(tensor), as_stored(replicated.redistribute(placements=tensor.placements))))
        copy_all(shards)


def _whole_bytes(tensor: Tensor) -> int:
    """Return the size of the tensor in bytes. For a DTensor, that is the size of all shards together."""
    return int(tensor.numel() * tensor.element_size())


def _row_sharding(tensor: Tensor) -> Hashable:
    """Return the key by which `buckets` groups a DTensor that is sharded by rows: its mesh, placements and dtype.

    The result is None unless exactly one mesh dimension divides the tensor's rows, as by FSDP2's default.
    """
    if not is_sharded(tensor) or not tensor.numel():
        return None
    from torch.distributed.tensor import Shard

    dividing = [placement for placement in tensor.placements if not placement.is_replicate()]
    if len(dividing) != 1 or type(dividing[0]) is not Shard or dividing[0].dim != 0:
        return None
    return tensor.device_mesh, tensor.placements, tensor.dtype


def _gather_one(tensor: Tensor, part: Tensor) -> Tensor:
    """Return the whole tensor from every process's `part` of the DTensor `tensor`, or `part` if it is not sharded."""
    if not is_sharded(tensor):
        return part
    from torch.distributed.tensor import DTensor

    mesh = tensor.device_mesh
    on_device = part.to(mesh.device_type)
    shards = DTensor.from_local(on_device, mesh, tensor.placements, shape=tensor.shape, stride=tensor.stride())
    return shards.full_tensor()


def _gather_rows(tensors: Sequence[DTensor], parts: Sequence[Tensor]) -> list[Tensor]:
    """Gather several DTensors that are sharded by rows in one collective, and return the whole tensors.

    Each of this process's `parts` is padded to the size of the first process's part. Only the last parts of a tensor
    are smaller.
    """
    from torch.distributed.tensor import DTensor

    mesh = tensors[0].device_mesh
    placements = tensors[0].placements

    # Each tensor gets a slot with room for its largest shard, which has its rows divided by the processes, rounded up.
    shard_count = next(mesh.size(dim) for dim, placement in enumerate(placements) if placement.is_shard())
    slot_sizes = [math.ceil(tensor.shape[0] / shard_count) * math.prod(tensor.shape[1:]) for tensor in tensors]

    send_buffer = torch.zeros(sum(slot_sizes), dtype=tensors[0].dtype, device=mesh.device_type)
    copy_all(
        (slot[: part.numel()].view(part.shape), part)
        for slot, part in zip(send_buffer.split(slot_sizes), parts, strict=True)
    )

    # The result has a row for each process. A tensor is its slots from all rows in order, without the padding at the
    # end.
    by_process = DTensor.from_local(send_buffer, mesh, placements, run_check=False).full_tensor().view(shard_count, -1)
    padded = zip(by_process.split(slot_sizes, dim=1), tensors, strict=True)
    return [slots.reshape(-1)[: tensor.numel()].view(tensor.shape) for slots, tensor in padded]
