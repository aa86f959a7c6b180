"""One process's stateful objects under `LocalSteps`, and how they get into each kind of checkpoint."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from kvstore.bindings.torch.local_steps.checkpoint import per_process
from kvstore.bindings.torch.local_steps.checkpoint.file_names import Retention
from kvstore.bindings.torch.local_steps.checkpoint.save_and_load import CheckpointReader, CheckpointWriter
from kvstore.bindings.torch.local_steps.link import WorkerLink
from kvstore.bindings.torch.local_steps.optim.optimizers import InnerOptimizers
from kvstore.bindings.torch.local_steps.replica.layout import Layout
from kvstore.bindings.torch.model.parameters import Parameters, refused

log = logging.getLogger("kvstore")


class ReplicaCheckpoints:
    """All processes of a replica create it, and call its methods together. `registered`: see `register_state`."""

    def __init__(self, layout: Layout, link: WorkerLink, parameters: Parameters, optimizers: InnerOptimizers) -> None:
        self.registered: list[Any] = []
        self._layout = layout
        self._link = link
        self._parameters = parameters
        self._optimizers = optimizers
        self._equal_in_replica: list[Any] = []
        """The objects of which the leader has registered its own state for its followers too."""
        self._per_process = 0
        """How many `PerProcess` the leader has registered."""
        self._retentions: dict[Path, Retention] = {}
        self._device = _accelerator_of(parameters) or torch.device("cpu")
        """Where this process trains. It outlasts a move of the model to the CPU, for NCCL is bound to that GPU."""
        if layout.has_followers:
            per_process.follow_handovers(link, self._equal_in_replica, layout.replica, parameters)
        if parameters.excluded:
            self._register_with_worker([per_process.ExcludedState(parameters)], is_excluded_state=True)

    def register(self, stateful_objects: Sequence[Any]) -> None:
        self._register_with_worker(stateful_objects, is_excluded_state=False)
        self.registered += stateful_objects

    def distribute_loaded(self) -> None:
        """Give the followers the state that `kvstore.load` has restored in their leader."""
        if self._layout.has_followers:
            per_process.distribute(self._equal_in_replica, self._layout.replica, self._parameters)
            self._layout.replica.broadcast(per_process.shared_buffers(self._parameters).values())

    def writer(self, stateful_objects: Sequence[Any]) -> CheckpointWriter:
        objects = self._select(stateful_objects)
        if not (stateful_objects or self.registered) and self._optimizers.with_state(self._parameters):
            log.warning(
                "this checkpoint lacks the state of the inner optimizer, which differs between replicas: pass the "
                "optimizer when you save and load, or call local.register_state(optimizer)"
            )
        self._device = _accelerator_of(self._parameters) or self._device
        return CheckpointWriter(self._layout, self._link, self._parameters, objects, self._retentions, self._device)

    def reader(self, stateful_objects: Sequence[Any]) -> CheckpointReader:
        objects = self._select(stateful_objects)
        return CheckpointReader(self._layout, self._link, self._parameters, objects, self._retentions, self._device)

    def _select(self, stateful_objects: Sequence[Any]) -> list[Any]:
        """Return the objects of a checkpoint: these, or else the registered ones. The model is saved in any case."""
        self._optimizers.follow_copies(stateful_objects)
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
        worker = self._link.worker
        if self._layout.has_followers:
            objects = [self._for_leader(stateful) for stateful in objects]
        self._link.run(lambda worker: worker.checkpoints.register(objects, is_excluded_state))
        if self._layout.has_followers:
            equal = [stateful for stateful in objects if not isinstance(stateful, per_process.PerProcess)]
            if replica.leader_value(worker is not None and worker.checkpoints.has_loaded_state):
                per_process.distribute(equal, replica, self._parameters)
            self._equal_in_replica += equal

    def _for_leader(self, stateful: Any) -> Any:
        """Return the object that the leader registers in place of `stateful`."""
        if not per_process.needs_all_processes(stateful, self._parameters):
            return stateful
        self._per_process += 1
        name = f"registered {self._per_process}"
        layout = self._layout
        return per_process.PerProcess(stateful, name, layout.replica, self._link.requests, layout.gathers_shards)


def _accelerator_of(parameters: Parameters) -> torch.device | None:
    """Return the device of the first trained parameter that is not on the CPU."""
    return next((tensor.device for tensor in parameters.tensors.values() if not tensor.is_cpu), None)
