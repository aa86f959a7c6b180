"""Collectives among the processes of one replica. In a replica of one process they do not touch `torch.distributed`."""

from __future__ import annotations

import itertools
import logging
import threading
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any

import numpy as np

import torch
import torch.distributed as dist
from kvstore.bindings.torch.edits import checksums
from kvstore.bindings.torch.model.parameters import as_stored, has_elements, is_sharded
from kvstore.errors import ConfigError
from kvstore.group.group import Gathered, Group
from kvstore.launchers.process_group import leader_timeout, new_subgroups
from kvstore.values.buckets import buckets, pack, unpack
from kvstore.values.dtypes import NDArray

log = logging.getLogger("kvstore")

BARRIER_WARNING_SECONDS = 60.0
"""How long a process waits in `barrier` before it warns."""
_SIZE_BYTES = 8
"""The length of the int64 that holds a message's size."""
_HEAD_BYTES = 4096
"""The bytes of a message that are gathered together with its size. Most messages then need only one collective."""


class Replica(Group):
    """The group of processes in this process's replica, with collectives among them.

    Attributes:
        rank: This process's rank in the default process group, or 0 in a replica that has no group.
        position: Its index in the replica. The leader has 0.
        size: The number of processes in the replica.
    """

    def __init__(self, replicas: Sequence[Sequence[int]] = (), device_group: dist.ProcessGroup | None = None) -> None:
        """Find this process's replica, and create Gloo subgroups if any replica has several processes.

        Args:
            replicas: The ranks of all replicas, the same in every process. By default, the replica is this process
                alone.
            device_group: The process group for tensors on a GPU.
        """
        self._ranks: Sequence[int] = (0,)
        self.position = 0
        self._device_group = device_group
        if any(len(ranks) > 1 for ranks in replicas):
            self._ranks = next(sorted(ranks) for ranks in replicas if dist.get_rank() in ranks)
            self.position = self._ranks.index(dist.get_rank())
            # Not NCCL, whose watchdog would end the followers' wait for a round on a slow link.
            self._group = new_subgroups(replicas, leader_timeout(), "gloo")
        self.size = len(self._ranks)
        self.rank = self._ranks[self.position]

    def all_gather_json(self, text: bytes, topic: str) -> Gathered[bytes]:
        """Gather every process's encoded `text`, and return the texts by rank. `topic` is not used."""
        parts = self.all_gather_bytes(np.frombuffer(text, np.uint8))
        return Gathered({rank: part.tobytes() for rank, part in zip(self._ranks, parts, strict=True)})

    def transfer(
        self, data: NDArray | None, sizes: Mapping[int, int], receivers: Collection[int], topic: str
    ) -> dict[int, NDArray]:
        """Broadcast the bytes of each sender in `sizes`, and return them by sender if this rank is in `receivers`.

        Links within a replica are fast, so all processes simply receive everything.
        """
        received: dict[int, NDArray] = {}
        for sender, size in sizes.items():
            buffer = np.empty(size, np.uint8)
            if data is not None and sender == self.rank:
                buffer[:] = data
            if size:
                dist.broadcast(torch.from_numpy(buffer), sender, self._group)
            if self.rank in receivers:
                received[sender] = buffer
        return received

    def check_settings(self, owner: str, settings: Mapping[str, object]) -> None:
        """Compare `settings` within the replica by their text, since the values need not be serializable as JSON.

        This is the collective `Group.check_settings`, which raises if they differ.
        """
        texts = {name: _as_text(value) for name, value in settings.items()}
        super().check_settings(f"{owner} within one replica", texts)

    def leader_value(self, value: object) -> Any:
        """Return the leader's `value`, which must be serializable as JSON. Every process must call this."""
        return self.run_on_all_ranks(lambda: value)[0]

    def barrier(self, call: str) -> None:
        """Wait until every process has entered the public method `call`, and warn if that takes long.

        The warning comes after `BARRIER_WARNING_SECONDS`, and the wait continues. Raises `ConfigError` if a process is
        in another method. A replica of one process returns at once.
        """
        if self.size == 1:
            return

        # This thread blocks in the collective, so a timer's thread logs the warning.
        remedy = f"call {call} in every process, not only on rank 0"
        text = "rank %d is waiting for the other processes of its replica: %s"
        warning = threading.Timer(BARRIER_WARNING_SECONDS, log.warning, (text, dist.get_rank(), remedy))
        warning.start()
        try:
            calls = self.run_on_all_ranks(lambda: call)
        finally:
            warning.cancel()

        if any(other != call for other in calls):
            raise ConfigError(f"the other processes of replica {list(self._ranks)} made a different call: {remedy}")

    def all_gather_bytes(self, data: NDArray) -> list[NDArray]:
        """Return the bytes of every process, by position. Their sizes may differ."""
        if self.size == 1:
            return [data]

        # The first all-gather has each size and the first bytes. A second one is needed only for longer messages.
        own_size = np.array([len(data)], np.int64).view(np.uint8)
        heads = self._all_gather_padded(np.concatenate([own_size, data[:_HEAD_BYTES]]), _SIZE_BYTES + _HEAD_BYTES)
        sizes = heads.view(np.int64)[:, 0]
        parts = heads[:, _SIZE_BYTES:]
        if sizes.max() > _HEAD_BYTES:
            parts = self._all_gather_padded(data, int(sizes.max()))
        return [part[:size] for part, size in zip(parts, sizes, strict=True)]

    def _all_gather_padded(self, data: NDArray, length: int) -> NDArray:
        """All-gather `data`, padded with zeros to `length` bytes, and return an array with a row for each process."""
        # The extra last row is the send buffer, and the others receive.
        rows = np.zeros((self.size + 1, length), np.uint8)
        rows[-1, : len(data)] = data
        *received, to_send = map(torch.from_numpy, rows)
        dist.all_gather(received, to_send, self._group)
        return rows[:-1]

    def broadcast(self, tensors: Iterable[torch.Tensor]) -> None:
        """Overwrite `tensors` in all processes with the leader's values, packing small ones into buckets.

        A tensor that is not sharded is first resized to the leader's shape, which may differ for buffers.
        """
        if self.size == 1:
            return

        tensors = [tensor for tensor in tensors if has_elements(tensor)]
        shapes, devices = self._survey(tensors, lambda: [list(tensor.shape) for tensor in tensors])

        # Describe each tensor for `buckets`. Only plain tensors with the same devices and dtype are packed together.
        # The first shape of each tensor is the leader's.
        items = []
        for tensor, (leader_shape, *_), tensor_devices in zip(tensors, shapes, devices, strict=True):
            if list(tensor.shape) != leader_shape and not is_sharded(tensor):
                tensor.resize_(leader_shape)
            if (stored := as_stored(tensor)).numel():
                kind = (tensor_devices, stored.dtype) if type(stored) is torch.Tensor else None
                items.append(((stored, "cpu" in tensor_devices), kind, stored.nbytes))

        for bucket in buckets(items):
            members, uses_host = zip(*bucket, strict=True)
            if len(members) == 1:
                self._broadcast_one(members[0], uses_host[0])
            else:
                self._broadcast_packed(members, uses_host[0])

    def _broadcast_one(self, tensor: torch.Tensor, uses_host: bool) -> None:
        """Broadcast the leader's bytes into `tensor`, through a copy on the CPU if `uses_host`."""
        dense = (tensor.cpu() if uses_host else tensor).contiguous()

        # The tensor is sent as raw bytes, whatever its dtype.
        dist.broadcast(dense.view(-1).view(torch.uint8), self._ranks[0], self._group_for(dense))
        if dense is not tensor:
            tensor.copy_(dense)

    def _broadcast_packed(self, tensors: Sequence[torch.Tensor], uses_host: bool) -> None:
        """Pack `tensors` into one flat buffer, broadcast it, and copy the values back in the followers."""
        flat = pack(tensors)
        self._broadcast_one(flat, uses_host)
        if self.position == 0:
            return
        # As a collective does, this also writes inference tensors, and leaves autograd's version counters alone.
        with torch.inference_mode():
            for tensor, value in zip(tensors, unpack(flat, tensors), strict=True):
                tensor.data.copy_(value)

    def leader_bytes(self, data: NDArray | None) -> NDArray:
        """Broadcast the leader's `data` and return it in every process, or an empty array if the leader passes None."""
        received = self.broadcast_bytes(data, "the leader's state")
        return np.empty(0, np.uint8) if received is None else received

    def average_differing(self, tensors: Collection[torch.Tensor]) -> bool:
        """Replace each tensor whose checksum differs between processes with its mean. Return whether there was one."""
        all_checksums, devices = self._survey(tensors, lambda: checksums(tensors))
        differs = [len(set(by_process)) > 1 for by_process in all_checksums]

        # Reduce the tensors one by one. In a bucket, the order of a sum, and so its rounding, would depend on the other
        # tensors.
        for tensor, tensor_devices in itertools.compress(zip(tensors, devices, strict=True), differs):
            stored = as_stored(tensor)
            device = "cpu" if "cpu" in tensor_devices else stored.device
            sum_dtype = torch.promote_types(stored.dtype, torch.float32)
            total = stored.to(device, sum_dtype).contiguous()
            dist.all_reduce(total, group=self._group_for(total))
            stored.copy_(total / self.size)
        return any(differs)

    def _survey[T](
        self, tensors: Collection[torch.Tensor], describe: Callable[[], list[T]]
    ) -> tuple[list[tuple[T, ...]], list[tuple[str, ...]]]:
        """Gather each process's `describe()` entry and device for each tensor, and return them as two lists of tuples.

        The lists are by tensor, and the tuples by position. Callers need the devices because all processes must use the
        same group: a tensor that is on the CPU in any process is sent from the CPU in all.
        """
        by_process = self.run_on_all_ranks(lambda: (describe(), [str(tensor.device) for tensor in tensors]))
        descriptions, devices = zip(*by_process, strict=True)

        # Transpose both from lists by process to lists by tensor.
        return list(zip(*descriptions, strict=True)), list(zip(*devices, strict=True))

    def _group_for(self, tensor: torch.Tensor) -> dist.ProcessGroup | None:
        """Return the replica's Gloo group for a CPU tensor, and otherwise its device group."""
        return self._group if tensor.device.type == "cpu" else self._device_group


def _as_text(value: object) -> str:
    """Return `str(value)`, with a mapping's items sorted first."""
    return str(dict(sorted(value.items())) if isinstance(value, Mapping) else value)
