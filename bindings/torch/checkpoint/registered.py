"""Registered state: objects with `state_dict` that a binding includes in the checkpoints of its store."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack
from functools import cached_property, partial
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import torch
from kvstore.bindings.torch.checkpoint.frozen_state import FrozenState
from kvstore.bindings.torch.checkpoint.older_settings import OlderSettings
from kvstore.bindings.torch.checkpoint.optimizer_kind import kind_of, optimizer_in
from kvstore.bindings.torch.checkpoint.serialize import (
    deserialize,
    deserialize_into,
    names_optimizer,
    other_optimizer,
    serialize,
)
from kvstore.bindings.torch.checkpoint.serialize import represented as represented
from kvstore.bindings.torch.communication.store import BindingKeys
from kvstore.bindings.torch.edits.modified import ModifiedFrozen
from kvstore.bindings.torch.model.parameters import (
    Parameters,
    Source,
    as_stored,
    has_elements,
    is_sharded,
    refused,
)
from kvstore.checkpoint.format import Checkpoint
from kvstore.checkpoint.memory import ReusedMemory
from kvstore.checkpoint.registry import Entry
from kvstore.checkpoint.steps import StepCheckpoints
from kvstore.store import KVStore
from kvstore.values.dtypes import NDArray

log = logging.getLogger("kvstore")

_BINDINGS: WeakKeyDictionary[KVStore, WeakSet[Parameters]] = WeakKeyDictionary()
"""The parameters of each store's bindings. What one of them trains and saves may be frozen to another."""


class _BindingEntry(Entry):
    """Under `LocalSteps`, the store does not keep such an entry alive, so that a deleted model is freed."""

    _ends_with_local_steps = True


class RegisteredState:
    """Registers one binding's stateful `objects` with its store. They are identified by the order of `add`."""

    def __init__(self, keys: BindingKeys, parameters: Parameters, replicated: bool) -> None:
        """With `replicated`, all ranks of a resumed job get the state of one of them; otherwise each gets its own."""
        self.objects: list[Any] = []
        self._store = keys.store
        self._prefix = keys.prefix
        self._parameters = parameters
        self._replicated = replicated
        self._checkpoints = keys.store.checkpoints
        self._entries: list[Entry] = []
        self._frozen: dict[str, FrozenState] = {}
        """By the names of their entries."""
        self._bindings = _BINDINGS.setdefault(keys.store, WeakSet())
        self._warned = False
        self._loaded_groups: WeakKeyDictionary[Any, list[dict[str, Any]] | None] = WeakKeyDictionary()
        """The rates and betas that each optimizer has loaded from gradkv 0.6.0; None for another optimizer's entry."""
        self._memory: dict[int, ReusedMemory] = defaultdict(ReusedMemory)
        """For the periodic copies of `objects`, by index."""
        if replicated:  # no server holds the weights then
            self._bindings.add(parameters)
            self.add(NamedTensors(lambda: parameters.tensors, parameters.frozen))

    def add(self, *objects: Any) -> None:
        """Register them, and load their state if a checkpoint was read.

        Of a module with trained parameters, only the buffers and the modified frozen parameters count.

        Raises:
            ParameterError: one has no `state_dict`. CheckpointError: the checkpoint has another object's state.
        """
        trained = self._parameters.names.keys()
        for stateful in objects:
            if not hasattr(stateful, "state_dict"):
                raise refused("register_state", type(stateful).__name__, "objects with state_dict and load_state_dict")
            label = getattr(stateful, "stands_for", type(stateful).__name__)  # see `PerProcess`
            if isinstance(stateful, NamedTensors):
                label = "the model"
            if optimizer := optimizer_in(represented(stateful)):
                label = type(optimizer).__name__  # the user may not know a framework's wrapper
            if isinstance(stateful, torch.optim.Optimizer):
                # Unwrap it: a DistributedOptimizer would wait for the very push during which its state is copied.
                stateful = getattr(stateful, "wrapped", stateful)
            elif isinstance(stateful, torch.nn.Module) and trained & map(id, stateful.parameters()):
                self._add_unknown_parameters(stateful)
                if not _buffers(stateful, self._parameters):
                    continue
                stateful = NamedTensors(partial(_buffers, stateful, self._parameters))
                label = "the model's buffers"
            index = len(self.objects)
            self.objects.append(stateful)
            with ExitStack() as stack:
                for frozen in self._frozen.values():
                    stack.enter_context(frozen.keeping_buffers())
                self._register(str(index), stateful, label, self._replicated, partial(self._serialize_periodic, index))

    def add_per_rank(self, name: str, stateful: Any) -> None:
        """Register an object of which each rank has its own state. It is identified by `name`, not by its order."""
        self._register(name, stateful, name, False, partial(serialize, stateful))

    def add_frozen(self, frozen: FrozenState | Mapping[str, torch.Tensor]) -> None:
        """Register the untrained tensors of the binding's model, before any other call that may register some.

        Checkpoints have an entry for them only once a parameter is modified, so no warning tells of a missing one.
        """
        if not isinstance(frozen, FrozenState):
            frozen = self._frozen_state(frozen, self._parameters.module)
        store = self._store
        name = self._entry_name(f"frozen parameters {len(self._frozen)}")
        entry = _BindingEntry("the frozen parameters", self._replicated, partial(_serialize_frozen, frozen))
        if self._checkpoints.periodic:
            entry.serialize_periodic = partial(_serialize_frozen, frozen, self._checkpoints.steps)
        if not self._frozen:
            self.after_load(self._load_frozen)
        self._frozen[name] = frozen
        self._entries.append(entry)
        data = self._checkpoints.register(name, entry)
        if self._replicated and (store.joined_at or self._checkpoints.resuming):
            data = store.group.broadcast_bytes(data, "registered state")
        if data is None and self._checkpoints.lacks_own_checkpoint and frozen.modified.frozen:
            saved = (checkpoint.registered for _, checkpoint in filter(None, self._latest_states))
            data = next((registered[name] for registered in saved if name in registered), None)
        if data is not None:
            frozen.load_state_dict(deserialize(data, "the checkpoint's entry for the frozen parameters"))

    def untrained_modules(self) -> dict[int, Any]:
        """Return by index the registered modules, such as a moving average, that no registered optimizer updates."""
        objects = list(map(represented, self.objects))
        groups = [group for stateful in objects for group in getattr(stateful, "param_groups", ())]
        own = {id(tensor) for group in groups for tensor in group["params"]}
        own.update(map(id, self._parameters.excluded.values()))
        modules = {}
        for index, stateful in enumerate(objects):
            # One without parameters, such as a metric, describes this worker's data.
            parameters = set(map(id, stateful.parameters())) if isinstance(stateful, torch.nn.Module) else set()
            if parameters and parameters.isdisjoint(own):
                modules[index] = self.objects[index]
        return modules

    def _add_unknown_parameters(self, module: torch.nn.Module) -> None:
        """A registered module may contain both the binding's model and a teacher."""
        known = {*self._parameters.names, *map(id, self._parameters.excluded.values())}
        known.update(id(tensor) for frozen in self._frozen.values() for tensor in frozen.modified.frozen.values())
        unknown = {name: t for name, t in module.named_parameters() if id(t) not in known and not is_sharded(t)}
        if unknown and self._frozen:
            self.add_frozen(self._frozen_state(unknown, None))

    def _frozen_state(self, tensors: Mapping[str, torch.Tensor], module: torch.nn.Module | None) -> FrozenState:
        return FrozenState(ModifiedFrozen(tensors, partial(_trained, self._parameters, self._bindings)), module)

    def _load_frozen(self, checkpoint: Checkpoint) -> None:
        for name, frozen in self._frozen.items():
            if name in checkpoint.registered:
                frozen.load_state_dict(deserialize(checkpoint.registered[name], "the entry for the frozen parameters"))

    def _register(
        self, name: str, stateful: Any, label: str, replicated: bool, periodic: Callable[[], NDArray]
    ) -> None:
        store = self._store
        name = self._entry_name(name)
        restore = partial(deserialize_into, stateful)
        entry = _BindingEntry(label, replicated, partial(serialize, stateful), restore)
        entry.keep_settings = OlderSettings if isinstance(stateful, torch.optim.Optimizer) else None
        if self._checkpoints.periodic:  # otherwise avoid the reference cycle, which would delay freeing a model
            entry.serialize_periodic = periodic
        self._entries.append(entry)
        data = self._checkpoints.register(name, entry)
        if replicated and (store.joined_at or self._checkpoints.resuming):
            data = store.group.broadcast_bytes(data, "registered state")
        if data is not None:
            source = f"the checkpoint of round {store.joined_at}" if store.joined_at else "the loaded checkpoint"
            self._load(stateful, data, label, source)
        elif self._checkpoints.lacks_own_checkpoint:
            self._restore_replacement(stateful, name, label)
        elif store.joined_at:
            text = "worker %d resumes at round %d without the state of %s, which is not in its checkpoint"
            log.warning(text, store.rank, store.joined_at, label)

    def _load(self, stateful: Any, data: NDArray, label: str, source: str) -> bool:
        """Load an entry as training resumes. Return False if it is that of an optimizer which was replaced."""
        own = represented(stateful)
        optimizer = optimizer_in(own.optimizer if isinstance(own, torch.optim.lr_scheduler.LRScheduler) else own)
        if optimizer is not None and self._loaded_groups.get(optimizer, ()) is None:
            return False  # a scheduler would bring back the old optimizer's settings
        if optimizer is not None and (other := other_optimizer(stateful, data)):
            self._loaded_groups[optimizer] = None
            text = "worker %d has the optimizer %s, which starts without state: %s has that of %s"
            log.warning(text, self._store.rank, kind_of(optimizer), source, other)
            return False
        deserialize_into(stateful, data, f"the entry for {label} in {source}")
        if optimizer is None:
            return True
        if isinstance(own, torch.optim.Optimizer):
            groups = [] if names_optimizer(data) else optimizer.param_groups
            self._loaded_groups[optimizer] = list(map(_scaled_settings, groups))
        else:  # a scheduler's entry has newer settings, but gradkv 0.6.0 saved the values of `auto_scale` there
            for group, settings in zip(optimizer.param_groups, self._loaded_groups.get(optimizer) or (), strict=False):
                group.update(settings)
        return True

    def _entry_name(self, name: str) -> str:
        return f"{self._prefix}kept state {name}"

    def add_to_save(self, name: str, state_dict: Callable[[], Any]) -> Any:
        """Include more of this worker's state in `save` only. Return it if the job resumed from such a file, or None.

        After `load`, the binding gets it from `saved_state`.
        """
        self._entries.append(_BindingEntry(name, False, lambda: serialize(state_dict())))
        data = self._checkpoints.register(self._prefix + name, self._entries[-1])
        return deserialize(data, name) if self._checkpoints.resuming else None

    def add_to_periodic(self, name: str, state: Callable[[], NDArray | None]) -> NDArray | None:
        """Include more of this worker's state in periodic checkpoints only. Return it if this rank has saved it."""
        self._entries.append(_BindingEntry(name, False, lambda: None))
        if self._checkpoints.periodic:
            self._entries[-1].serialize_periodic = state
        data = self._checkpoints.register(self._entry_name(name), self._entries[-1])
        if data is None and self._checkpoints.lacks_own_checkpoint and (own := self._latest_states[0]):
            _, checkpoint = own
            return checkpoint.registered.get(self._entry_name(name))
        return data

    def copy_entry_again(self, name: str) -> None:
        """`copy_again` for an entry of `add_to_periodic`."""
        self._checkpoints.steps.copy_again([self._entry_name(name)])

    def saved_state(self, name: str, checkpoint: Checkpoint) -> Any:
        """Return what `add_to_save` put into a checkpoint, or None."""
        return deserialize(checkpoint.registered.get(self._prefix + name), name)

    def after_load(self, method: Callable[[Checkpoint], None]) -> None:
        """Have a method of the binding called at the end of each `load` of the store."""
        self._checkpoints.after_load(method)

    def _restore_replacement(self, stateful: Any, name: str, label: str) -> None:
        """Load the lost worker's last state. Another worker's serves too, unless it may describe that worker's data."""
        role = "joins the training" if self._checkpoints.elastic else "replaces a lost worker"
        # A joiner is expected to come without state. A worker of a resumed job is not.
        tell = log.info if self._checkpoints.elastic and self._store.replaces else log.warning
        intro, (own, other) = f"worker {self._store.rank} {role}", self._latest_states
        for source, checkpoint in filter(None, (own, other if is_shareable(stateful) else None)):
            if name in checkpoint.registered:
                if self._load(stateful, checkpoint.registered[name], label, source):
                    tell("%s, and loads the state of %s from %s", intro, label, source)
                return
        if not is_schedule(stateful):  # that can be recomputed, see `Schedules`
            tell("%s, and starts without the state of %s: no checkpoint of this job contains it", intro, label)

    @cached_property
    def _latest_states(self) -> list[tuple[str, Checkpoint] | None]:
        """The latest checkpoint files of this rank and of any other. They are read once, so that all state matches."""
        others = [rank for rank in range(self._store.num_workers) if rank != self._store.rank]
        return [self._checkpoints.latest_worker_state(ranks) for ranks in ([self._store.rank], others)]

    def release_checkpoints(self) -> None:
        """Free what a replacement has read; call it once training has begun."""
        vars(self).pop("_latest_states", None)

    def copy_again(self, objects: Collection[Any]) -> None:
        """Replace the state of these registered objects in the periodic checkpoint that waits to be written."""
        chosen = set(map(id, objects))
        names = [self._entry_name(str(index)) for index, stateful in enumerate(self.objects) if id(stateful) in chosen]
        names += [name for name, frozen in self._frozen.items() if id(frozen) in chosen]
        self._checkpoints.steps.copy_again(names)

    def _serialize_periodic(self, index: int) -> NDArray:
        self._warn_of_forgotten_scheduler()
        return serialize(self.objects[index], self._memory[index])

    def _warn_of_forgotten_scheduler(self) -> None:
        groups = [group for stateful in self.objects for group in getattr(stateful, "param_groups", ())]
        scheduled = any("initial_lr" in group for group in groups)  # a scheduler adds this entry
        if scheduled and not self._warned and not any(map(is_scheduler, self.objects)):
            self._warned = True
            log.warning("a resumed job would restart the learning-rate schedule: call register_state(scheduler)")


class NamedTensors:
    """Gives `state_dict` and `load_state_dict` to the named tensors that a function returns."""

    def __init__(
        self, tensors: Callable[[], Mapping[str, torch.Tensor]], others: Mapping[str, torch.Tensor] | None = None
    ) -> None:
        """`others` are not saved, but loaded if the state has them: parameters that were unfrozen in the meantime."""
        self._tensors = tensors
        self._others = {} if others is None else others

    def state_dict(self) -> dict[str, Any]:
        return {"tensors": [(name, as_stored(tensor)) for name, tensor in self._tensors().items()]}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        saved = dict(state["tensors"])
        others = {name: tensor for name, tensor in self._others.items() if name in saved}
        for name, whole in {**self._tensors(), **others}.items():
            tensor = as_stored(whole)
            is_buffer = type(whole) is torch.Tensor and not whole.requires_grad
            is_placeholder = min(whole.numel(), saved[name].numel()) <= 1  # as in quantization observers
            if is_buffer and is_placeholder and tensor.shape == whole.shape != saved[name].shape:
                tensor = whole.resize_(saved[name].shape)
            if saved[name].shape != tensor.shape:
                raise ValueError(f"{name!r} had shape {tuple(saved[name].shape)}, but now has {tuple(tensor.shape)}")
            tensor.copy_(saved[name])


def is_shareable(stateful: Any) -> bool:
    """Whether another process's state serves this one too, because it does not describe that process's data."""
    return isinstance(
        stateful, NamedTensors | torch.nn.Module | torch.optim.Optimizer | torch.optim.lr_scheduler.LRScheduler
    )


def is_scheduler(stateful: Any) -> bool:
    """Whether this is a learning-rate scheduler of any kind, or a framework's wrapper of one."""
    return hasattr(stateful, "get_last_lr")


def is_schedule(stateful: Any) -> bool:
    """Whether this is a scheduler whose state depends on nothing but the number of its steps."""
    return (
        isinstance(stateful, torch.optim.lr_scheduler.LRScheduler)
        and not isinstance(stateful, torch.optim.lr_scheduler.ReduceLROnPlateau)
        and hasattr(stateful, "last_epoch")
    )


def persistent_buffers(module: Source) -> dict[str, torch.Tensor]:
    """Return the dense buffers that belong to a module's state; the others are caches. Bare parameters have none."""
    if not isinstance(module, torch.nn.Module):
        return {}
    state = module.state_dict(keep_vars=True)
    saved = set(map(id, state.values()))  # some wrappers rename the entries
    return {name: b for name, b in module.named_buffers() if (name in state or id(b) in saved) and has_elements(b)}


def _scaled_settings(group: Mapping[str, Any]) -> dict[str, Any]:
    """Return those that `auto_scale` changes. A scheduler fills a tensor in place, so that is left out."""
    return {name: group[name] for name in ("lr", "betas") if isinstance(group.get(name), float | tuple)}


def _trained(own: Parameters, bindings: Collection[Parameters]) -> list[torch.Tensor]:
    return [tensor for parameters in (own, *bindings) for tensor in parameters.tensors.values()]


def _serialize_frozen(frozen: FrozenState, steps: StepCheckpoints | None = None) -> NDArray | None:
    """A checkpoint of `steps` that is copied again has had its search, which reads the whole base model."""
    state = frozen.state_dict(search=steps is None or not steps.has_copy)
    return serialize(state) if state else None


def _buffers(module: torch.nn.Module, parameters: Parameters) -> dict[str, torch.Tensor]:
    """Return those of `persistent_buffers` that the store's checkpoints have: not renamed, and not excluded."""
    state = module.state_dict()
    excluded = set(map(id, parameters.excluded.values()))
    return {name: b for name, b in persistent_buffers(module).items() if name in state and id(b) not in excluded}
