"""`ReplicaCheckpoints`: one process's stateful objects, and their part in each kind of checkpoint."""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

import torch
from kvstore.bindings.torch.checkpoint.optimizer_kind import optimizer_in
from kvstore.bindings.torch.edits.hooks import unwrap
from kvstore.bindings.torch.local_steps.checkpoint import per_process
from kvstore.bindings.torch.local_steps.checkpoint.file_names import Retention
from kvstore.bindings.torch.local_steps.checkpoint.save_and_load import (
    GIVEN,
    HOLDER,
    CheckpointReader,
    CheckpointWriter,
)
from kvstore.bindings.torch.local_steps.link import WorkerLink
from kvstore.bindings.torch.local_steps.optim.optimizers import InnerOptimizers
from kvstore.bindings.torch.local_steps.replica.group import Replica
from kvstore.bindings.torch.local_steps.replica.layout import Layout
from kvstore.bindings.torch.model.parameters import Parameters, named_tensors, refused


class ReplicaCheckpoints:
    """Registers one process's stateful objects for checkpoints, and creates checkpoint writers and readers.

    All processes of a replica create it, and call its methods together.

    Attributes:
        registered: The objects that were passed to `register_state`.
        given: The optimizers that `LocalSteps` was given and that are not among those, by the name of their entry.
        has_loaded_given: Whether the worker has loaded one of those from the job's checkpoint.
    """

    def __init__(self, layout: Layout, link: WorkerLink, parameters: Parameters, optimizers: InnerOptimizers) -> None:
        """Start with no registered objects, but register the state of the excluded tensors if there are any.

        In a replica with followers, it also arranges that modules which the leader gets from another worker reach them.
        """
        self.registered: list[Any] = []
        self.given: WeakValueDictionary[str, Any] = WeakValueDictionary()
        self.has_loaded_given = False
        self._given_in_replica: dict[str, Any] = {}
        """With followers, each given optimizer or its `PerProcess`. All processes must keep it for the same time."""
        self._layout = layout
        self._link = link
        self._parameters = parameters
        self._optimizers = optimizers
        self._equal_in_replica: list[Any] = []
        """The registered objects for which the leader's state also serves its followers."""
        self._per_process = 0
        """The number of `PerProcess` proxies that have been registered."""
        self._retentions: dict[Path, Retention] = {}
        self._device = _accelerator_of(parameters) or torch.device("cpu")
        """The device on which this process trains.

        It outlasts a move of the model to the CPU, since NCCL is bound to it.
        """

        if layout.has_followers:
            _follow_handovers(link, self._equal_in_replica, layout.replica, parameters)
        if parameters.excluded:
            self._register_with_worker([per_process.ExcludedState(parameters)], is_excluded_state=True)

    def register(self, stateful_objects: Sequence[Any]) -> None:
        """Register objects for the store's checkpoints. They load their state if the job has a checkpoint for them.

        They are also appended to `registered`. In a replica with followers, an object whose state differs by process is
        saved from every process, and the others only from the leader.
        """
        # An optimizer that the script registers takes its place in the order, by which checkpoints identify it.
        for name, optimizer in list(self.given.items()):
            if _is_among(optimizer, stateful_objects):
                self._drop_given(name)

        self._optimizers.displaced -= set(filter(None, map(optimizer_in, stateful_objects)))
        self._register_with_worker(stateful_objects, is_excluded_state=False)
        self.registered += stateful_objects

    def unsaved(self, optimizers: Iterable[Any]) -> list[Any]:
        """Return the optimizers that are neither registered nor given, each with its wrapper if that has a state."""
        saved = [*self.registered, *self.given.values()]
        unsaved: list[Any] = []
        for optimizer in optimizers:
            stateful = optimizer if hasattr(optimizer, "state_dict") else unwrap(optimizer)
            if not _is_among(stateful, saved + unsaved):
                unsaved.append(stateful)
        return unsaved

    def add_given(self, optimizers: Sequence[Any]) -> None:
        """Include `unsaved` optimizers in all checkpoints, and load their state if the job has a checkpoint for them.

        Each replaces an earlier optimizer of the same class and parameters.
        """
        replica = self._layout.replica
        for name, optimizer in _by_entry_name(optimizers, self._parameters).items():
            if name in self.given and self._link.has_periodic_checkpoints:
                self._optimizers.displaced.add(unwrap(self.given[name]))
            self._optimizers.displaced.discard(unwrap(optimizer))
            self._drop_given(name)
            self.given[name] = stateful = optimizer
            if self._layout.has_followers:
                self._given_in_replica[name] = stateful = self._for_leader(optimizer)

            with self._link.call() as worker:
                is_loaded = worker is not None and worker.checkpoints.registered.add_given(name, stateful)
            self.has_loaded_given |= is_loaded
            if self._layout.has_followers and replica.leader_value(is_loaded) and stateful is optimizer:
                per_process.distribute([optimizer], replica, self._parameters)

    def _drop_given(self, name: str) -> None:
        """Stop saving the given optimizer `name`, if there is one. This does not communicate."""
        self.given.pop(name, None)
        if isinstance(proxy := self._given_in_replica.pop(name, None), per_process.PerProcess):
            proxy.close()
        if self._link.worker is not None:
            self._link.worker.checkpoints.registered.drop_given(name)

    def distribute_loaded(self) -> None:
        """Give the followers the registered objects and buffers that `kvstore.load` has restored in their leader."""
        if self._layout.has_followers:
            given = [item for item in self._given_in_replica.values() if not isinstance(item, per_process.PerProcess)]
            per_process.distribute(self._equal_in_replica + given, self._layout.replica, self._parameters)
            self._layout.replica.broadcast(per_process.shared_buffers(self._parameters).values())

    def writer(self, stateful_objects: Sequence[Any]) -> CheckpointWriter:
        """Return a `CheckpointWriter` for these objects, or for the registered ones if none are given."""
        objects = self._select(stateful_objects)
        self._device = _accelerator_of(self._parameters) or self._device
        return CheckpointWriter(self._layout, self._link, self._parameters, objects, self._retentions, self._device)

    def reader(self, stateful_objects: Sequence[Any]) -> CheckpointReader:
        """Return a `CheckpointReader` for these objects, or for the registered ones if none are given."""
        objects = self._select(stateful_objects)
        return CheckpointReader(self._layout, self._link, self._parameters, objects, self._retentions, self._device)

    def _select(self, stateful_objects: Sequence[Any]) -> dict[str, Any]:
        """Return the unwrapped objects of a checkpoint by entry: these or else the registered ones, and the `given`.

        The model is left out, since it is saved in any case. An object without `state_dict` raises `ParameterError`.
        """
        self._optimizers.follow_copies(stateful_objects)

        selected = []
        for stateful in stateful_objects or self.registered:
            if stateful is self._parameters.source:
                continue

            # A wrapper is saved by the object that it wraps.
            unwrapped = getattr(stateful, "wrapped", stateful)
            if not hasattr(unwrapped, "state_dict"):
                allowed = "objects with state_dict and load_state_dict"
                raise refused("stateful_objects", type(unwrapped).__name__, allowed)
            selected.append(unwrapped)

        objects = {f"{HOLDER}{number}": stateful for number, stateful in enumerate(selected)}
        return objects | {GIVEN + name: item for name, item in self.given.items() if not _is_among(item, selected)}

    def _register_with_worker(self, objects: Sequence[Any], is_excluded_state: bool) -> None:
        """Register `objects` with the worker, through a `PerProcess` proxy where their state differs by process.

        If the leader has loaded a checkpoint's state into the other objects, that state is distributed to the
        followers.
        """
        replica = self._layout.replica
        worker = self._link.worker
        if self._layout.has_followers:
            objects = [self._for_leader(stateful) for stateful in objects]
        self._link.run(lambda worker: worker.checkpoints.register(objects, is_excluded_state))

        if self._layout.has_followers:
            equal_objects = [stateful for stateful in objects if not isinstance(stateful, per_process.PerProcess)]
            if replica.leader_value(worker is not None and worker.checkpoints.has_loaded_state):
                per_process.distribute(equal_objects, replica, self._parameters)
            self._equal_in_replica += equal_objects

    def _for_leader(self, stateful: Any) -> Any:
        """Return `stateful` itself, or a new `PerProcess` proxy if the leader must save every process's state of it."""
        if not per_process.needs_all_processes(stateful, self._parameters):
            return stateful

        # All processes have the same count, so it gives the proxy the same name in each.
        self._per_process += 1
        name = f"registered {self._per_process}"
        layout = self._layout
        return per_process.PerProcess(stateful, name, layout.replica, self._link.requests, layout.gathers_shards)


def _is_among(optimizer: Any, stateful_objects: Iterable[Any]) -> bool:
    """Return whether `optimizer` is one of these objects, apart from the wrappers around either."""
    inner = optimizer_in(optimizer) or optimizer
    return any(inner is (optimizer_in(stateful) or stateful) for stateful in stateful_objects)


def _by_entry_name(optimizers: Iterable[Any], parameters: Parameters) -> dict[str, Any]:
    """Name each optimizer after its class, and a checksum of the names of the parameters in its first group.

    A count of the optimizers would not do, since a resumed script may skip those of its earlier phases.
    """
    known = [*named_tensors(parameters.source), *parameters.tensors.items(), *parameters.excluded.items()]
    names = {id(tensor): name for name, tensor in known}

    named: dict[str, Any] = {}
    for optimizer in optimizers:
        inner = unwrap(optimizer)
        trained = [names.get(id(tensor), "") for tensor in inner.param_groups[0]["params"]]
        name = f"optimizer {type(inner).__name__} {zlib.crc32(' '.join(trained).encode(errors='replace')):08x}"
        while name in named:
            name += "+"
        named[name] = optimizer
    return named


def _accelerator_of(parameters: Parameters) -> torch.device | None:
    """Return the device of the first trained parameter that is not on the CPU, or None if there is none."""
    return next((tensor.device for tensor in parameters.tensors.values() if not tensor.is_cpu), None)


def _follow_handovers(link: WorkerLink, objects: list[Any], replica: Replica, parameters: Parameters) -> None:
    """Arrange that the modules among `objects` are distributed whenever the leader gets them from another worker.

    Every process must call this. Objects that are added to the list later are included.
    """

    def distribute_modules() -> None:
        """Broadcast the leader's state of the modules that are in `objects` by now."""
        modules = [stateful for stateful in objects if isinstance(stateful, torch.nn.Module)]
        per_process.distribute(modules, replica, parameters)

    link.requests.add("distribute modules", distribute_modules)
    if link.worker is not None:
        link.worker.untrained.after_handover = partial(link.requests.run, "distribute modules")
