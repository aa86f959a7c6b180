"""`StateRegistry`: the one place where a process's state enters the checkpoints of `LocalSteps`.

A component that has state calls `StateRegistry.add` with a name. These writers then include it, and they differ only in
when and where they write:

| writer | when | where | name of the entry |
|---|---|---|---|
| periodic checkpoints | at a round | the worker's file, and its copy for a takeover | `kept state NAME` |
| `local.kvstore.save` | when the script calls it | the store's file | `kept state NAME` |
| `save_checkpoint`, and frameworks | when the script calls it | a file of each process | `given NAME` |

The first two read the store's `Registry`, to which this one forwards each state. The third calls `select`.

The script's own objects are identified by their order instead. The weights, the step count and the modified frozen
parameters are not registered here, because a worker needs them before it can start; see `WorkerCheckpoints`.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from functools import cached_property, partial
from weakref import WeakValueDictionary

from kvstore.bindings.torch.checkpoint.optimizer_kind import optimizer_in
from kvstore.bindings.torch.checkpoint.registered import NamedTensors, shared_buffers
from kvstore.bindings.torch.checkpoint.serialize import holds_shards
from kvstore.bindings.torch.edits.hooks import unwrap
from kvstore.bindings.torch.local_steps.checkpoint import per_process
from kvstore.bindings.torch.local_steps.checkpoint.per_process import ExcludedState, PerProcess
from kvstore.bindings.torch.local_steps.link import WorkerLink
from kvstore.bindings.torch.local_steps.model import TrainedModel
from kvstore.bindings.torch.local_steps.replica.group import Replica
from kvstore.bindings.torch.local_steps.worker.worker import DISTRIBUTE_MODULES
from kvstore.bindings.torch.model.parameters import Parameters, named_tensors, refused
from kvstore.values.dtypes import NDArray
from torch import nn
from torch.optim import Optimizer

# The names of entries in the files of `save_checkpoint`.
HOLDER = "holder "
"""Followed by a position, this names one of the script's stateful objects."""
_GIVEN = "given "
"""The prefix of a state that was added by name."""
_BUFFERS = "buffers"


class Scope(Enum):
    """The processes of a replica that save a state in `save_checkpoint`."""

    WORKER = auto()
    """The state is equal in all processes, so a follower loads its leader's."""
    PROCESS = auto()
    """Each process saves its own."""
    SHARDS = auto()
    """The leader's file has every process's state, because the leader gathers the model's shards too."""


@dataclass(frozen=True)
class NamedState:
    """One entry of the files of `save_checkpoint`.

    Attributes:
        stateful: An object with `state_dict` and `load_state_dict`.
        is_optional: Whether a checkpoint may lack the entry, as one of an earlier release does. The object then keeps
            its state.
    """

    name: str
    stateful: object
    scope: Scope
    is_optional: bool


class StateRegistry:
    """Knows every stateful object of one process, and includes it in all kinds of checkpoint.

    All processes of a replica create it, and call its methods together.

    Attributes:
        registered: The script's objects, in the order of `register_state`.
    """

    def __init__(self, link: WorkerLink, model: TrainedModel) -> None:
        """Start with the state of the excluded tensors, if there are any."""
        self.registered: list[object] = []
        self._link = link
        self._parameters = model.parameters
        self._inner = model.optimizers
        self._named: WeakValueDictionary[str, object] = WeakValueDictionary()
        self._has_loaded_optimizer = False

        self._named_in_replica: dict[str, object] = {}
        """With followers, each named object or its `PerProcess`. All processes must keep it for the same time."""
        self._equal_in_replica: list[object] = []
        """The registered objects for which the leader's state also serves its followers."""
        self._proxies = 0
        """The number of `PerProcess` proxies that have been created."""

        if link.placement.has_followers:
            distribute = partial(_distribute_modules, self._equal_in_replica, link.replica, self._parameters)
            link.requests.add(DISTRIBUTE_MODULES, distribute)
        if self._parameters.excluded:
            self._register_with_worker([self.excluded], is_excluded_state=True)

    @cached_property
    def excluded(self) -> ExcludedState:
        """The state of the tensors that belong to this rank. Once created, it notices changes to the frozen ones."""
        return ExcludedState(self._parameters)

    # Adding state

    def add(self, name: str, stateful: object) -> bool:
        """Include an object with `state_dict` and `load_state_dict` in all checkpoints, for as long as it is alive.

        It replaces any earlier object of this `name`. If the job has resumed, or this worker replaces another, the
        object gets its saved state now, and the result says so. A checkpoint without the entry leaves it unchanged.

        A periodic checkpoint copies the state within the engine's step that starts a round. For a change later in that
        step, call `RegisteredState.copy_entry_again`.
        """
        self._drop(name)
        self._named[name] = saved = stateful
        has_followers = self._link.placement.has_followers
        if has_followers:
            self._named_in_replica[name] = saved = self._for_leader(stateful)

        is_loaded = bool(self._link.run(lambda worker: worker.checkpoints.registered.add_given(name, saved)))
        if has_followers:
            is_loaded = self._link.replica.leader_value(is_loaded)
            if is_loaded and saved is stateful:
                per_process.distribute([stateful], self._link.replica, self._parameters)
        return is_loaded

    def add_optimizers(self, optimizers: Sequence[Optimizer]) -> None:
        """Add `unsaved` optimizers. Each replaces an earlier optimizer of the same class and parameters."""
        for name, optimizer in _by_entry_name(optimizers, self._parameters).items():
            if name in self._named and self._link.has_periodic_checkpoints:
                self._inner.displaced.add(unwrap(self._named[name]))
            self._inner.displaced.discard(unwrap(optimizer))
            self._has_loaded_optimizer |= self.add(name, optimizer)

    def register(self, stateful_objects: Sequence[object]) -> None:
        """Append the script's objects to `registered`. They load their state if the job has a checkpoint for them."""
        # An optimizer that the script registers takes its place in the order, by which checkpoints identify it.
        for name, stateful in list(self._named.items()):
            if _is_among(stateful, stateful_objects):
                self._drop(name)

        self._inner.displaced.difference_update(filter(None, map(optimizer_in, stateful_objects)))
        self._register_with_worker(stateful_objects, is_excluded_state=False)
        self.registered += stateful_objects

    def _drop(self, name: str) -> None:
        """Stop saving the object `name`, if there is one. This does not communicate."""
        self._named.pop(name, None)
        if isinstance(proxy := self._named_in_replica.pop(name, None), PerProcess):
            proxy.close()
        if self._link.worker is not None:
            self._link.worker.checkpoints.registered.drop_given(name)

    def _register_with_worker(self, objects: Sequence[object], is_excluded_state: bool) -> None:
        """Register `objects` with the worker, and give the followers any state that it has loaded into them."""
        link = self._link
        if link.placement.has_followers:
            objects = [self._for_leader(stateful) for stateful in objects]
        link.run(lambda worker: worker.checkpoints.register(objects, is_excluded_state))

        # A `PerProcess` has already sent each process its own state.
        if link.placement.has_followers:
            equal_objects = [stateful for stateful in objects if not isinstance(stateful, PerProcess)]
            if link.replica.leader_value(link.worker is not None and link.worker.checkpoints.has_loaded_state):
                per_process.distribute(equal_objects, link.replica, self._parameters)
            self._equal_in_replica += equal_objects

    def _for_leader(self, stateful: object) -> object:
        """Return `stateful` itself, or a new `PerProcess` proxy if the leader must save every process's state of it."""
        if not per_process.needs_all_processes(stateful, self._parameters):
            return stateful

        # All processes have the same count, so it gives the proxy the same name in each.
        self._proxies += 1
        return PerProcess(stateful, f"registered {self._proxies}", self._link)

    # What is registered

    def is_registered(self, stateful: object) -> bool:
        """Return whether `stateful` is among the `registered` objects, apart from the wrappers around optimizers."""
        return _is_among(stateful, self.registered)

    @property
    def optimizers(self) -> list[object]:
        """The optimizers that were added by name."""
        return list(filter(optimizer_in, self._named.values()))

    @property
    def has_registered_optimizer(self) -> bool:
        """Whether any of the `registered` objects has `param_groups`."""
        return any(hasattr(stateful, "param_groups") for stateful in self.registered)

    @property
    def lacks_optimizer_state(self) -> bool:
        """Whether all optimizers were added by name, and none of them has found its state in a checkpoint."""
        return bool(self.optimizers) and not (self._has_loaded_optimizer or self.has_registered_optimizer)

    def unsaved(self, optimizers: Iterable[Optimizer]) -> list[Optimizer]:
        """Return the optimizers that checkpoints lack so far, each with its wrapper if that has a state."""
        saved = [*self.registered, *self._named.values()]
        unsaved: list[Optimizer] = []
        for optimizer in optimizers:
            stateful = optimizer if hasattr(optimizer, "state_dict") else unwrap(optimizer)
            if not _is_among(stateful, [*saved, *unsaved]):
                unsaved.append(stateful)
        return unsaved

    # Writing and loading

    def select(self, stateful_objects: Sequence[object]) -> list[NamedState]:
        """Return the entries of a `save_checkpoint` of these objects, or of the registered ones if none are given.

        The model's buffers and the named states are always included. Raises `ParameterError` for an object without
        `state_dict`.
        """
        parameters = self._parameters
        self._inner.follow_copies(stateful_objects)

        # The model is saved in any case, and a wrapper is saved by the object that it wraps.
        chosen = stateful_objects or self.registered
        selected = [getattr(item, "wrapped", item) for item in chosen if item is not parameters.source]
        for stateful in selected:
            if not hasattr(stateful, "state_dict"):
                raise refused(
                    "stateful_objects", type(stateful).__name__, "objects with state_dict and load_state_dict"
                )

        # Files that were written without `exclude` have the excluded buffers in this entry.
        buffers = NamedTensors(partial(shared_buffers, parameters), parameters.excluded)
        states = [NamedState(_BUFFERS, buffers, Scope.PROCESS, is_optional=False)]
        for number, stateful in enumerate(selected):
            states.append(NamedState(f"{HOLDER}{number}", stateful, self._scope_of(stateful), is_optional=False))
        for name, stateful in self._named.items():
            if not _is_among(stateful, selected):
                states.append(NamedState(_GIVEN + name, stateful, self._scope_of(stateful), is_optional=True))
        return states

    def _scope_of(self, stateful: object) -> Scope:
        """Return which processes have to save `stateful`."""
        if self._link.placement.gathers_shards and holds_shards(stateful):
            return Scope.SHARDS
        return Scope.WORKER if per_process.is_equal_in_replica(stateful, self._parameters) else Scope.PROCESS

    def distribute_loaded(self) -> None:
        """Give the followers the objects and buffers that `kvstore.load` has restored in their leader."""
        if self._link.placement.has_followers:
            named = [stateful for stateful in self._named_in_replica.values() if not isinstance(stateful, PerProcess)]
            per_process.distribute(self._equal_in_replica + named, self._link.replica, self._parameters)
            self._link.replica.broadcast(shared_buffers(self._parameters).values())


class PeriodicEntry:
    """A named entry of the periodic checkpoints, whose bytes all processes of a replica help to collect.

    It is for a framework's own state, which its other checkpoints have anyway. Each checkpoint calls `collect` in every
    process, and stores the leader's result. All processes must make the same calls.
    """

    def __init__(self, link: WorkerLink, name: str, collect: Callable[[], NDArray | None]) -> None:
        """Keep the arguments. The entry is in no checkpoint until `register` is called."""
        self._link = link
        self._name = name
        self._collect = collect
        self._collected: NDArray | None = None

    def register(self, source: str) -> NDArray | None:
        """Add the entry to future checkpoints, and return its bytes in the checkpoint that the replica resumes from.

        The leader reads those bytes, and broadcasts them to all processes of the replica.

        The result is None if there are none. `source` names the entry in errors.
        """
        self._link.requests.add(self._name, self._run_collect)
        data = self._link.run(lambda worker: worker.checkpoints.registered.add_to_periodic(self._name, self._serialize))
        return self._link.replica.broadcast_bytes(data, source)

    def collect_again(self) -> None:
        """Collect the entry again for the periodic checkpoint that waits to be written, if the job has checkpoints."""
        if self._link.has_periodic_checkpoints:
            self._link.run(lambda worker: worker.checkpoints.registered.copy_entry_again(self._name))

    def _run_collect(self) -> None:
        """Call `collect` and keep its result. This is the request that runs in every process."""
        self._collected = self._collect()

    def _serialize(self) -> NDArray | None:
        """Run `collect` in all processes and return the leader's result, or None if the followers cannot be asked."""
        if self._link.is_closed or not self._link.requests.are_served:
            return None
        self._link.requests.run(self._name)
        collected = self._collected
        self._collected = None
        return collected


def _is_among(stateful: object, others: Iterable[object]) -> bool:
    """Return whether `stateful` is one of the `others`, apart from the wrappers around optimizers."""
    inner = optimizer_in(stateful) or stateful
    return any(inner is (optimizer_in(other) or other) for other in others)


def _by_entry_name(optimizers: Iterable[Optimizer], parameters: Parameters) -> dict[str, Optimizer]:
    """Name each optimizer after its class, and a checksum of the names of the parameters in its first group.

    A count of the optimizers would not do, since a resumed script may skip those of its earlier phases.
    """
    known = [*named_tensors(parameters.source), *parameters.tensors.items(), *parameters.excluded.items()]
    names = {id(tensor): name for name, tensor in known}

    named: dict[str, Optimizer] = {}
    for optimizer in optimizers:
        inner = unwrap(optimizer)
        trained = [names.get(id(tensor), "") for tensor in inner.param_groups[0]["params"]]
        name = f"optimizer {type(inner).__name__} {zlib.crc32(' '.join(trained).encode(errors='replace')):08x}"
        while name in named:
            name += "+"
        named[name] = optimizer
    return named


def _distribute_modules(objects: Iterable[object], replica: Replica, parameters: Parameters) -> None:
    """Broadcast the leader's state of the modules among `objects`, after it has got them from another worker."""
    per_process.distribute([stateful for stateful in objects if isinstance(stateful, nn.Module)], replica, parameters)
