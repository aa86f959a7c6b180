"""One process's stateful objects under `LocalSteps`, and how they get into each kind of checkpoint."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from kvstore.bindings.torch.checkpoint import local_steps_per_process as per_process
from kvstore.bindings.torch.checkpoint.local_steps import CheckpointReader, CheckpointWriter
from kvstore.bindings.torch.parameters import Parameters, refused

if TYPE_CHECKING:
    from kvstore.bindings.torch.local_steps.layout import Layout
    from kvstore.bindings.torch.local_steps.link import WorkerLink
    from kvstore.bindings.torch.local_steps.optimizers import InnerOptimizers

log = logging.getLogger("kvstore")


class ReplicaCheckpoints:
    """All processes of a replica create it, and call its methods together. `registered`: see `register_state`."""

    def __init__(self, layout: Layout, link: WorkerLink, parameters: Parameters, optimizers: InnerOptimizers) -> None:
        self.registered: list[Any] = []
        self._layout = layout
        self._link = link
        self._parameters = parameters
        self._optimizers = optimizers
        self._in_leader: list[Any] = []
        """The objects that the leader has registered for the whole replica, if that has followers."""
        self._is_periodic = layout.replica.leader_value(layout.store is not None and layout.store.checkpoints.periodic)
        if parameters.excluded:
            self._register_with_worker([per_process.ExcludedState(parameters)], is_excluded_state=True)

    def register(self, stateful_objects: Sequence[Any]) -> None:
        self._register_with_worker(stateful_objects, is_excluded_state=False)
        self.registered += stateful_objects

    def before_round(self) -> None:
        """A periodic checkpoint may be taken in any round, and only the leader knows in which."""
        if self._is_periodic:
            self.before_store_save()

    def before_store_save(self) -> None:
        """Give the leader the state of its followers."""
        per_process.collect(self._in_leader)

    def after_store_load(self) -> None:
        """Give the followers the state that `kvstore.load` has restored in their leader."""
        if self._layout.has_followers:
            per_process.distribute(self._in_leader, self._layout.replica, self._parameters)
            self._layout.replica.broadcast(per_process.shared_buffers(self._parameters).values())

    def writer(self, stateful_objects: Sequence[Any]) -> CheckpointWriter:
        if not (stateful_objects or self.registered) and self._optimizers.with_state(self._parameters):
            log.warning(
                "this checkpoint lacks the state of the inner optimizer, which differs between replicas: pass the "
                "optimizer when you save and load, or call local.register_state(optimizer)"
            )
        return CheckpointWriter(self._layout, self._link.worker, self._parameters, self._select(stateful_objects))

    def reader(self, stateful_objects: Sequence[Any]) -> CheckpointReader:
        return CheckpointReader(self._layout, self._link.worker, self._parameters, self._select(stateful_objects))

    def _select(self, stateful_objects: Sequence[Any]) -> list[Any]:
        """Return the objects of a checkpoint: these, or else the registered ones. The model is saved in any case."""
        selected = []
        for stateful in stateful_objects or self.registered:
            if stateful is self._parameters.source:
                continue
            unwrapped = getattr(stateful, "wrapped", stateful)
            if not hasattr(unwrapped, "state_dict"):
                allowed = "objects with state_dict and load_state_dict"
                raise refused("stateful_objects", type(unwrapped).__name__, allowed)
            selected.append(unwrapped)
        return selected

    def _register_with_worker(self, objects: Sequence[Any], is_excluded_state: bool) -> None:
        replica = self._layout.replica
        if self._layout.has_followers:
            objects = [per_process.wrap_for_leader(stateful, replica, self._parameters) for stateful in objects]
        with self._link.call() as worker:
            if worker is not None:
                worker.register_state(objects, is_excluded_state)
        if self._layout.has_followers:
            if replica.leader_value(worker is not None and worker.has_loaded_state):
                per_process.distribute(objects, replica, self._parameters)
            self._in_leader += objects
