"""State of `LocalSteps` that differs between the processes of a replica.

Under DDP only the leader is a worker, so only the leader's registered state reaches the checkpoints of the store. It
collects the state of its followers before a checkpoint, and distributes it after a load.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

import torch
from kvstore.bindings.torch.checkpoint.registered import NamedTensors, is_shareable, persistent_buffers
from kvstore.bindings.torch.checkpoint.serialize import deserialize_into, serialize
from kvstore.bindings.torch.parameters import Parameters
from kvstore.errors import CheckpointError
from kvstore.values.dtypes import NDArray

if TYPE_CHECKING:
    from kvstore.bindings.torch.local_steps.replica import Replica

log = logging.getLogger("kvstore")

_SOURCE = "the checkpoint of its replica"


class ExcludedState:
    """The trained parameters and the buffers that belong to one rank. Another rank's never take their place."""

    def __init__(self, parameters: Parameters) -> None:
        self._parameters = parameters

    def state_dict(self) -> dict[str, Any]:
        buffers = persistent_buffers(self._parameters.source)
        tensors = {name: t for name, t in self._parameters.excluded.items() if t.requires_grad or name in buffers}
        return NamedTensors(lambda: tensors).state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        tensors = {name: self._parameters.excluded[name] for name, _ in state["tensors"]}
        NamedTensors(lambda: tensors).load_state_dict(state)


class PerProcess:
    """Represents an object that differs within the replica, such as a data loader, in the leader's checkpoints."""

    def __init__(self, stateful: Any, replica: Replica) -> None:
        self._stateful, self._replica = stateful, replica
        self._states: list[NDArray] = []
        """The serialized state of each process, by position."""

    def collect(self) -> None:
        """Take the state of every process. All of them call it."""
        try:
            self._replica.run_on_all_ranks(self._serialize_own)
        except CheckpointError as error:
            log.warning("the checkpoint will lack the state of %s: %s", type(self._stateful).__name__, error)
            self._states = []
        else:
            self._states = self._replica.all_gather_bytes(self._states[0])

    def distribute(self) -> None:
        """Give every process its part of the state that the leader has loaded, if any. All of them call it."""
        for position in range(self._replica.leader_value(len(self._states))):
            data = self._replica.leader_bytes(None if self._replica.position else self._states[position])
            if position == self._replica.position:
                deserialize_into(self._stateful, data, _SOURCE)

    def state_dict(self) -> dict[str, Any]:
        return {"processes": [torch.from_numpy(state) for state in self._states]}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._states = [tensor.numpy() for tensor in state["processes"]]

    def _serialize_own(self) -> None:
        self._states = [serialize(self._stateful)]


def shared_buffers(parameters: Parameters) -> dict[str, torch.Tensor]:
    """Return the model's persistent buffers that are not excluded."""
    return {name: b for name, b in persistent_buffers(parameters.source).items() if name not in parameters.excluded}


def is_equal_in_replica(stateful: Any, parameters: Parameters) -> bool:
    """Whether the leader's state serves its followers. With excluded parameters, each has its own optimizer state."""
    return is_shareable(stateful) and not any(tensor.requires_grad for tensor in parameters.excluded.values())


def wrap_for_leader(stateful: Any, replica: Replica, parameters: Parameters) -> Any:
    """Return the object that the leader registers in place of `stateful`."""
    if stateful is parameters.source or is_equal_in_replica(stateful, parameters):
        return stateful
    return PerProcess(stateful, replica) if hasattr(stateful, "state_dict") else stateful  # the worker refuses the rest


def collect(wrapped_objects: Iterable[Any]) -> None:
    """Bring results of `wrap_for_leader` up to date in the leader."""
    for wrapped in wrapped_objects:
        if isinstance(wrapped, PerProcess):
            wrapped.collect()


def distribute(wrapped_objects: Iterable[Any], replica: Replica, parameters: Parameters) -> None:
    """Give all processes the state that the leader has loaded into results of `wrap_for_leader`."""
    excluded = set(map(id, parameters.excluded.values()))
    for wrapped in wrapped_objects:
        if isinstance(wrapped, PerProcess):
            wrapped.distribute()
        elif isinstance(wrapped, torch.nn.Module):
            replica.broadcast(t for t in (*wrapped.parameters(), *wrapped.buffers()) if id(t) not in excluded)
        else:
            data = replica.leader_bytes(None if replica.position else serialize(wrapped))
            if replica.position:
                deserialize_into(wrapped, data, _SOURCE)
