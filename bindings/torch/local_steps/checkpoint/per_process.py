"""State of `LocalSteps` that differs between the processes of a replica.

Only the leader is a worker, so only the leader's registered state reaches the checkpoints of the store. It collects
the state of its followers when a checkpoint is written, and distributes it when one is loaded.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import torch
from kvstore.bindings.torch.checkpoint.registered import NamedTensors, is_shareable, persistent_buffers
from kvstore.bindings.torch.checkpoint.serialize import (
    PER_PROCESS_OF,
    deserialize_into,
    holds_shards,
    serialize,
    stored_name,
    warn_of_other_replica,
)
from kvstore.bindings.torch.edits.modified import ModifiedFrozen
from kvstore.bindings.torch.local_steps.link import WorkerLink
from kvstore.bindings.torch.local_steps.replica.group import Replica
from kvstore.bindings.torch.model.parameters import Parameters, is_sharded
from kvstore.errors import CheckpointError
from kvstore.values.dtypes import NDArray

_SOURCE = "the checkpoint of its replica"
"""How error messages name the origin of a state that comes from another process of the replica."""


class ExcludedState:
    """A stateful object for the tensors that are excluded from synchronization, and so belong to one rank.

    It saves those that are trained or modified, and the persistent buffers. Another rank's values never replace them.
    """

    def __init__(self, parameters: Parameters) -> None:
        """Record the present values of the excluded frozen tensors, to find later changes."""
        self._parameters = parameters
        frozen = {name: tensor for name, tensor in parameters.excluded.items() if not tensor.requires_grad}
        self._modified = ModifiedFrozen(frozen, parameters.tensors.values)
        self._modified.record(frozen)

    def state_dict(self) -> Mapping[str, object]:
        """Return the state, in the format of `NamedTensors`, of the excluded tensors that have to be saved.

        These are the trained ones, the persistent buffers, and the frozen ones that are now found to be modified.
        """
        untrained = {*persistent_buffers(self._parameters.source), *self._modified.find()}
        tensors = {
            name: tensor
            for name, tensor in self._parameters.excluded.items()
            if tensor.requires_grad or name in untrained
        }
        return NamedTensors(lambda: tensors).state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Copy the saved tensors into the excluded ones, and mark them as modified for later checkpoints."""
        tensors = {name: self._parameters.excluded[name] for name, _ in state["tensors"]}
        NamedTensors(lambda: tensors).load_state_dict(state)
        self._modified.add(tensors)


class PerProcess:
    """A stateful proxy through which the leader saves and loads every process's state of one object.

    The object differs within the replica, as a data loader or an optimizer of shards does. Every process creates the
    proxy, and the leader calls its methods within a `WorkerLink.call`.
    """

    def __init__(self, stateful: object, name: str, link: WorkerLink) -> None:
        """Register the requests that collect and distribute the state of `stateful`. `name` is equal everywhere."""
        self.stands_for = stored_name(stateful)
        self.own = stateful
        self.processes = link.replica.size
        self._replica = link.replica
        self._requests = requests = link.requests
        self._sharded = link.placement.gathers_shards

        self._collect = f"collect {name}"
        self._distribute = f"distribute {name}"
        self._states: list[NDArray] = []
        """The serialized state of each process by position, in the leader and during a request."""
        requests.add(self._collect, self._send_own)
        requests.add(self._distribute, self._receive_own)

    def state_dict(self) -> Mapping[str, object]:
        """Collect the serialized state of every process of the replica, and return it as a list of byte tensors.

        Raises `CheckpointError` if the followers cannot be asked, or one cannot serialize its state.
        """
        self._check_served()
        self._requests.run(self._collect)

        states = self._states
        self._states = []
        processes = [torch.from_numpy(state) for state in states]
        return {"processes": processes, "sharded": self._sharded, PER_PROCESS_OF: self.stands_for}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Send each process its own saved state, which it loads.

        Processes without a saved state keep theirs. A state whose sharding does not fit this replica is skipped with a
        warning.
        """
        saved = state["processes"]
        if not saved:
            return

        # Shards fit only a replica that is sharded over the same number of processes.
        if state.get("sharded", False) != self._sharded or (self._sharded and len(saved) != self._replica.size):
            warn_of_other_replica(self.stands_for)
            return

        self._check_served()
        self._states = [tensor.numpy() for tensor in saved]
        try:
            self._requests.run(self._distribute, min(len(saved), self._replica.size))
        finally:
            self._states = []

    def close(self) -> None:
        """Remove the two requests, which would keep the object alive."""
        self._requests.remove(self._collect)
        self._requests.remove(self._distribute)

    def _check_served(self) -> None:
        """Raise `CheckpointError` unless the followers are waiting in a call, where they answer requests."""
        if not self._requests.are_served:
            raise CheckpointError(
                "the replica's other processes are not in this call: call local.kvstore.save or load in every process"
            )

    def _send_own(self) -> None:
        """Serialize this process's object, and gather all states into the leader's `_states`. Runs in every process."""
        own_state: list[NDArray] = []

        # If serializing fails in one process, all raise before any of them sends.
        self._replica.run_on_all_ranks(lambda: own_state.append(serialize(self.own)))
        other_states = self._replica.gather_bytes(own_state[0], _SOURCE)
        if self._replica.position == 0:
            self._states = [own_state[0], *other_states.values()]

    def _receive_own(self, count: int) -> None:
        """Broadcast the leader's first `count` states, and load the one at this process's position, if any."""
        own_state = None
        for position in range(count):
            data = self._replica.leader_bytes(None if self._replica.position else self._states[position])
            if position == self._replica.position:
                own_state = data

        # Load only after all transfers, since loading may fail.
        if own_state is not None:
            deserialize_into(self.own, own_state, _SOURCE)


def is_equal_in_replica(stateful: object, parameters: Parameters) -> bool:
    """Return whether `stateful` has the same state in all processes, so that the leader's serves its followers.

    It does not if it holds shards or is not shareable. If excluded parameters are trained, each process has its own
    optimizer state, so no object counts as equal.
    """
    if holds_shards(stateful):
        return False
    return is_shareable(stateful) and not any(tensor.requires_grad for tensor in parameters.excluded.values())


def needs_all_processes(stateful: object, parameters: Parameters) -> bool:
    """Return whether the leader has to register a `PerProcess` for `stateful`, because its state differs by process.

    It never has to for the model itself, or for an object without `state_dict`. For a module with shards, it has to
    only if the module has none of the trained parameters. Any other object needs one unless it `is_equal_in_replica`.
    """
    if stateful is parameters.source or not hasattr(stateful, "state_dict"):  # The worker refuses the latter.
        return False
    if isinstance(stateful, torch.nn.Module) and holds_shards(stateful):
        # Of the trained model, or of a wrapper around it, the worker registers only the buffers.
        return parameters.names.keys().isdisjoint(map(id, stateful.parameters()))
    return not is_equal_in_replica(stateful, parameters)


def distribute(objects: Iterable[object], replica: Replica, parameters: Parameters) -> None:
    """Copy the leader's state of `objects` to all processes of the replica, which must all call this.

    The tensors of modules are broadcast in place, except excluded and sharded ones. Other objects are serialized.
    """
    excluded = set(map(id, parameters.excluded.values()))
    for stateful in objects:
        if isinstance(stateful, torch.nn.Module):
            tensors = (*stateful.parameters(), *stateful.buffers())
            replica.broadcast(tensor for tensor in tensors if id(tensor) not in excluded and not is_sharded(tensor))
        else:
            # Position 0 is the leader, which sends its state. The followers load it.
            data = replica.leader_bytes(None if replica.position else serialize(stateful))
            if replica.position:
                deserialize_into(stateful, data, _SOURCE)
