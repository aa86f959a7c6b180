"""Sums and broadcasts tensors among the GPUs of a machine, with NCCL.

NCCL is used only if the script has initialized a process group with it. A broken NCCL hangs or ends the process, as
with too little shared memory in a container, and that must not happen to a script that never asked for it. The
communicator is a new one, which only borrows that group's store and timeout. So the group may span the job or the
machine, and its ranks need not be the store's.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from itertools import chain, zip_longest
from typing import Any

import torch
import torch.distributed as dist
from kvstore.compression.batched import batch
from kvstore.compression.kernels.torch.tensors import joined
from kvstore.launchers.process_group import group_timeout
from kvstore.torch_internals import for_each, store_of
from torch import Tensor


def find_obstacle(
    tensors: Sequence[Tensor], name: str, rank: int, ranks: Sequence[int], all_gather: Callable[[Any], list[Any]]
) -> str | None:
    """Return why a machine's workers cannot sum these parameters' gradients with NCCL, or None if they can.

    The obstacles are, in this order: a worker has no NCCL process group, a parameter is not on a GPU, two workers share
    a GPU, or the workers are in different process groups.

    All workers of the machine must call this, and get the same answer.

    Args:
        tensors: This worker's parameters.
        name: The name of the machine's `MachineGpus`.
        rank: This worker's rank in the store.
        ranks: The ranks of the machine's workers.
        all_gather: Returns every one of those workers' values.
    """
    gpu = None
    if all(tensor.is_cuda for tensor in tensors):
        gpu = str(torch.cuda.get_device_properties(tensors[0].device).uuid)

    # Each worker leaves an entry in its process group's store, which shows whether they share one group.
    has_nccl = dist.is_available() and dist.is_initialized() and "cuda:nccl" in dist.get_backend_config().split(",")
    if has_nccl:
        _store(name).add(f"rank {rank}", 1)  # Unlike `set`, this returns only once the store has the entry.

    gpus, with_nccl = zip(*all_gather([gpu, has_nccl]), strict=True)
    if not all(with_nccl):
        return "they have no process group with NCCL: call torch.distributed.init_process_group('nccl') first"
    if None in gpus:
        return "some of their parameters are not on a GPU"
    if len(set(gpus)) < len(gpus):
        return "some of them share a GPU"
    if not all(all_gather(_store(name).check([f"rank {other}" for other in ranks]))):
        return "they are in different process groups"
    return None


class MachineGpus:
    """An NCCL communicator among the GPUs of the workers `ranks`, which must all make the same calls.

    Calls use the current stream, and do not block the host. Tensors are sent in slabs, so the scratch memory does not
    grow with the model.
    """

    def __init__(self, name: str, rank: int, ranks: Sequence[int], device: torch.device) -> None:
        """Open a new NCCL communicator on `device`, through the default process group's store. It lasts until exit."""
        # `ddp` imports this package, for `comm_hook`.
        from kvstore.bindings.torch.ddp.connect import nccl_channel

        self.device = device
        self._rank = rank
        self._ranks = ranks
        timeout = group_timeout(dist.group.WORLD)
        self._channel = nccl_channel(_store(name), ranks.index(rank), ranks, device, timeout)

    def reduce(self, tensors: Sequence[Tensor], owners: Sequence[int]) -> list[Tensor | None]:
        """Sum each tensor over the workers. Return a list with the sum where this worker is the owner, else None.

        The sums are bit-identical to those in host memory: they are added in rank order, in at least float32.
        """
        sums: list[Tensor | None] = [None] * len(tensors)

        # This worker's sums are views of one flat tensor for each dtype.
        for dtype, shares in self._shares(tensors, owners).items():
            owned_indices = shares[self._rank]
            sizes = [tensors[index].numel() for index in owned_indices]
            totals = torch.empty(sum(sizes), dtype=dtype, device=self.device)
            for index, total in zip(owned_indices, totals.split(sizes), strict=True):
                sums[index] = total.view(tensors[index].shape)

            # Each all-to-all sends every owner the next slab of its tensors. The owner adds the parts in rank order.
            slab_elements = max(batch.SLAB // len(self._ranks), 1)
            filled = 0
            slabs = [
                _slabs([tensors[index] for index in share], self.device, slab_elements) for share in shares.values()
            ]
            for parts in zip_longest(*slabs, fillvalue=[]):
                first, *others = self._all_to_all(parts)
                if len(first):
                    total = first.to(torch.promote_types(dtype, torch.float32))
                    for other in others:
                        total += other
                    totals[filled : filled + len(total)] = total
                    filled += len(total)
        return sums

    def broadcast(self, tensors: Sequence[Tensor], owners: Sequence[int]) -> None:
        """Overwrite each tensor, on all workers, with the values that its owner has."""
        dense = [tensor.to(self.device).contiguous() for tensor in tensors]  # Usually, these are not copies.
        for shares in self._shares(tensors, owners).values():
            for owner, share in shares.items():
                for parts in _slabs([dense[index] for index in share], self.device, batch.SLAB):
                    self._broadcast_slab(parts, owner)
        for tensor, received in zip(tensors, dense, strict=True):
            if received is not tensor:
                tensor.copy_(received)

    def _shares(self, tensors: Sequence[Tensor], owners: Sequence[int]) -> dict[torch.dtype, dict[int, list[int]]]:
        """Return the indices of the tensors, grouped by dtype and then by owner. Every worker has a list."""
        shares: dict[torch.dtype, dict[int, list[int]]] = defaultdict(lambda: {rank: [] for rank in self._ranks})
        for index, (tensor, owner) in enumerate(zip(tensors, owners, strict=True)):
            shares[tensor.dtype][owner].append(index)
        return shares

    def _all_to_all(self, parts: Sequence[list[Tensor]]) -> Sequence[Tensor]:
        """Send `parts[i]` to the i-th worker. Return one flat tensor from each worker, with its parts for this one."""
        sent = joined([*chain(*parts)])
        sizes = [sum(part.nbytes for part in share) for share in parts]
        receiving = [sizes[self._channel.rank]] * len(sizes)
        received = self._channel.all_to_all(sent.view(torch.uint8), sizes, receiving)()
        by_worker: Sequence[Tensor] = received.view(sent.dtype).split([size // sent.itemsize for size in receiving])
        return by_worker

    def _broadcast_slab(self, parts: list[Tensor], owner: int) -> None:
        """Broadcast the flat `parts` from `owner` in one NCCL call, overwriting them on the other workers."""
        sizes = [len(part) for part in parts]

        # A receiver with several parts needs a scratch slab, from which it copies them afterwards.
        is_in_place = owner == self._rank or len(parts) == 1
        slab = joined(parts) if is_in_place else parts[0].new_empty(sum(sizes))

        options = dist.BroadcastOptions()
        options.rootRank = self._ranks.index(owner)
        self._channel.backend.broadcast([slab], options).wait()
        if not is_in_place:
            for_each("copy_", parts, slab.split(sizes))


def _slabs(tensors: Sequence[Tensor], device: torch.device, elements: int) -> Iterator[list[Tensor]]:
    """Yield lists of flat parts of the tensors, with `elements` elements in each list except the last.

    The parts are on `device`, and are views wherever possible.
    """
    parts: list[Tensor] = []
    room = elements
    for tensor in tensors:
        remainder = tensor.to(device).contiguous().view(-1)
        while len(remainder):
            part = remainder[:room]
            remainder = remainder[room:]
            parts.append(part)
            room -= len(part)
            if not room:
                yield parts
                parts = []
                room = elements
    if parts:
        yield parts


def _store(name: str) -> Any:
    """Return the default process group's store, with a key prefix for `name`."""
    return dist.PrefixStore(f"gradkv/{name}/", store_of(dist.group.WORLD))
