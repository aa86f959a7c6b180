"""Registered state in a DDP replica, where only the leader is a worker and so only its state reaches checkpoints."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

import torch
from kvstore.bindings.torch.checkpoint.registered import is_shareable
from kvstore.bindings.torch.checkpoint.serialize import deserialize_into, serialize
from kvstore.bindings.torch.local_steps.replica import Replica
from kvstore.errors import CheckpointError
from kvstore.values.dtypes import NDArray

log = logging.getLogger("kvstore")


class PerProcess:
    """Stands in the leader's checkpoints for an object that may differ within the replica, such as a data loader."""

    def __init__(self, holder: Any, replica: Replica) -> None:
        self._holder, self._replica = holder, replica
        self._states: list[NDArray] = []

    def collect(self) -> None:
        """Take the state of every process. All of them call it."""
        own: list[NDArray] = []
        try:
            self._replica.together(lambda: own.append(serialize(self._holder)))
        except CheckpointError as error:
            log.warning("the checkpoint will lack the state of %s: %s", type(self._holder).__name__, error)
            self._states = []
        else:
            self._states = self._replica.gather(own[0])

    def distribute(self) -> None:
        """Give every process its part of the state that the leader has loaded, if any. All of them call it."""
        count = self._replica.together(lambda: len(self._states))[0]
        for position in range(count):
            data = self._replica.share_bytes(None if self._replica.position else self._states[position])
            if position == self._replica.position:
                deserialize_into(self._holder, data, "the checkpoint of its replica")

    def state_dict(self) -> dict[str, Any]:
        return {"processes": [torch.from_numpy(state) for state in self._states]}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._states = [tensor.numpy() for tensor in state["processes"]]


def for_leader(holder: Any, replica: Replica) -> Any:
    """Return what the leader registers for an object."""
    return holder if is_shareable(holder) or not hasattr(holder, "state_dict") else PerProcess(holder, replica)


def distribute(holder: Any, replica: Replica) -> None:
    """Give all processes the state that the leader has loaded into a result of `for_leader`."""
    if isinstance(holder, PerProcess):
        holder.distribute()
    elif isinstance(holder, torch.nn.Module):
        replica.share([*holder.parameters(), *holder.buffers()])
    else:
        data = replica.share_bytes(None if replica.position else serialize(holder))
        if replica.position:
            deserialize_into(holder, data, "the checkpoint of its replica")
