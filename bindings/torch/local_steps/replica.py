"""Collectives among the processes of one replica. In a replica of one process they do not touch `torch.distributed`."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import timedelta
from typing import Any

import numpy as np

import torch
import torch.distributed as dist
from kvstore.bindings.torch.parameters import as_stored, has_elements, is_sharded
from kvstore.checkpoint.consensus import all_gather_exchange, run_on_all_ranks
from kvstore.errors import ConfigError, MismatchError
from kvstore.launchers.process_group import new_subgroups
from kvstore.values.dtypes import NDArray

log = logging.getLogger("kvstore")

LEADER_TIMEOUT = timedelta(hours=6)
"""How long followers wait for a leader that is in a round. The leader has the store's deadlines, and if it dies, gloo
reports it at once. NCCL's watchdog would end the wait for a slow link after ten minutes."""
BARRIER_WARNING_SECONDS = 60.0


class Replica:
    """This process's replica. `position` is its place in it; the leader has 0."""

    def __init__(self, replicas: Sequence[Sequence[int]] = (), device_group: Any = None) -> None:
        """`replicas`: the ranks of all replicas, the same in every process. `device_group`: for tensors on a GPU."""
        self._ranks: Sequence[int] = (0,)
        self.position = 0
        self._device_group = device_group
        if any(len(ranks) > 1 for ranks in replicas):
            self._ranks = next(sorted(ranks) for ranks in replicas if dist.get_rank() in ranks)
            self.position = self._ranks.index(dist.get_rank())
            self._group = new_subgroups(replicas, LEADER_TIMEOUT, "gloo")
        self.size = len(self._ranks)
        self.exchanges = [all_gather_exchange(self.all_gather)] if self.size > 1 else []
        """The arguments with which `run_on_all_ranks` spans this replica."""

    def run_on_all_ranks(self, action: Callable[[], Any]) -> list[Any]:
        """Call `action` in every process, and return the results, which must fit JSON. If one fails, all raise."""
        return run_on_all_ranks(action, *self.exchanges)

    def check_equal(self, settings: Mapping[str, object]) -> None:
        """Raise MismatchError unless all processes pass the same settings. The store compares only the leaders'."""
        given = self.run_on_all_ranks(lambda: {name: _as_text(value) for name, value in settings.items()})
        for name in settings:
            if any(other[name] != given[0][name] for other in given):
                values = "; ".join(
                    f"rank {rank}: {name}={own[name]}" for rank, own in zip(self._ranks, given, strict=True)
                )
                raise MismatchError(f"the processes of one replica differ in a setting of LocalSteps: {values}")

    def leader_value(self, value: Any) -> Any:
        """Return the leader's `value`, which must fit JSON."""
        return self.run_on_all_ranks(lambda: value)[0]

    def barrier(self, call: str) -> None:
        """Wait until every process has entered the public method `call`. Raises ConfigError if one is in another."""
        if self.size == 1:
            return
        remedy = f"call {call} in every process, not only on rank 0"
        text = "rank %d is waiting for the other processes of its replica: %s"
        warning = threading.Timer(BARRIER_WARNING_SECONDS, log.warning, (text, dist.get_rank(), remedy))
        warning.start()
        try:
            calls = self.run_on_all_ranks(lambda: call)
        finally:
            warning.cancel()
        if any(other != call for other in calls):
            raise ConfigError(f"the other processes of replica {list(self._ranks)} made another call: {remedy}")

    def all_gather(self, data: NDArray) -> list[NDArray]:
        """Return the bytes of every process."""
        if self.size == 1:
            return [data]
        sizes = [torch.zeros(1, dtype=torch.int64, device="cpu") for _ in self._ranks]
        dist.all_gather(sizes, torch.tensor([len(data)], device="cpu"), self._group)
        parts = np.zeros((self.size + 1, max(map(int, sizes))), np.uint8)
        parts[-1, : len(data)] = data
        *received, own = torch.from_numpy(parts)
        dist.all_gather(received, own, self._group)
        return [part[: int(size)] for part, size in zip(parts, sizes, strict=False)]

    def broadcast(self, tensors: Iterable[torch.Tensor]) -> None:
        """Give all processes the leader's values, in place. Buffers also get the leader's shapes."""
        if self.size == 1:
            return
        tensors = [tensor for tensor in tensors if has_elements(tensor)]
        for tensor, shape in zip(tensors, self.leader_value([list(t.shape) for t in tensors]), strict=True):
            if list(tensor.shape) != shape and not is_sharded(tensor):
                tensor.resize_(shape)
            if (stored := as_stored(tensor)).numel():
                dense = stored.contiguous()
                dist.broadcast(dense.view(-1).view(torch.uint8), self._ranks[0], self._group_for(stored))
                if dense is not stored:
                    stored.copy_(dense)

    def broadcast_bytes(self, data: NDArray | None) -> NDArray:
        """Return the leader's bytes."""
        tensor = torch.empty(0, dtype=torch.uint8, device="cpu")
        if data is not None and self.position == 0:
            tensor = torch.from_numpy(data)
        self.broadcast([tensor])
        return np.asarray(tensor.numpy())

    def average(self, tensors: Iterable[torch.Tensor]) -> None:
        """Give all processes the mean of their values, in place."""
        for tensor in map(as_stored, tensors):
            total = tensor.to(torch.promote_types(tensor.dtype, torch.float32)).contiguous()
            dist.all_reduce(total, group=self._group_for(tensor))
            tensor.copy_(total / self.size)

    def _group_for(self, tensor: torch.Tensor) -> Any:
        return self._group if tensor.device.type == "cpu" else self._device_group


def _as_text(value: object) -> str:
    return str(dict(sorted(value.items())) if isinstance(value, Mapping) else value)
