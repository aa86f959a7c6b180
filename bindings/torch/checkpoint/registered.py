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
    other_optimizer,
    records_optimizer_kind,
    represented,
    serialize,
)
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
"""The parameters of each store's bindings. A tensor that one binding trains and saves may be frozen to another."""


class _BindingEntry(Entry):
    """A checkpoint entry that a binding has registered.

    Under `LocalSteps`, the store does not keep such an entry alive, so that a deleted model is freed.
    """

    _ends_with_local_steps = True


class RegisteredState:
    """Registers one binding's stateful `objects` with its store, and restores them when a job resumes.

    Checkpoints identify the objects by the order in which they were added.
    """

    def __init__(self, keys: BindingKeys, parameters: Parameters, replicated: bool) -> None:
        """Create the registry of one binding, which is empty unless `replicated`.

        With `replicated`, the trained parameters are registered at once, and loaded if a checkpoint was read. All ranks
        of a resumed job then get one rank's state. Otherwise, each rank gets its own.
        """
        self.objects: list[Any] = []
        self._store = keys.store
        self._prefix = keys.prefix
        self._parameters = parameters
        self._replicated = replicated
        self._checkpoints = keys.store.checkpoints
        self._entries: list[Entry] = []
        self._frozen: dict[str, FrozenState] = {}
        """The registered frozen tensors, by the name of their checkpoint entry."""
        self._bindings = _BINDINGS.setdefault(keys.store, WeakSet())
        self._warned = False
        self._loaded_groups: WeakKeyDictionary[Any, list[dict[str, Any]] | None] = WeakKeyDictionary()
        """For each optimizer, the rates and betas that it loaded from a checkpoint of gradkv 0.6.0.

        None marks an optimizer whose entry was skipped, because it belongs to another kind of optimizer.
        """
        self._memory: dict[int, ReusedMemory] = defaultdict(ReusedMemory)
        """The buffers that periodic checkpoints reuse for their copies of `objects`, by index."""

        # With replicated state no server holds the weights, so checkpoints need them from the workers.
        if replicated:
            self._bindings.add(parameters)
            self.add(NamedTensors(lambda: parameters.tensors, parameters.frozen))

    def add(self, *objects: Any) -> None:
        """Register objects for checkpoints, and load their state if a checkpoint was read.

        For a module that has trained parameters, only the buffers and the modified frozen parameters are registered.

        Raises:
            ParameterError: An object has no `state_dict`.
            CheckpointError: The checkpoint has the state of a different object in this position.
        """
        trained_ids = self._parameters.names.keys()
        for stateful in objects:
            if not hasattr(stateful, "state_dict"):
                raise refused("register_state", type(stateful).__name__, "objects with state_dict and load_state_dict")

            # Choose the name by which messages refer to the object.
            label = getattr(stateful, "stands_for", type(stateful).__name__)  # See `PerProcess`.
            if isinstance(stateful, NamedTensors):
                label = "the model"
            if optimizer := optimizer_in(represented(stateful)):
                label = type(optimizer).__name__  # The user may not know a framework's wrapper.

            if isinstance(stateful, torch.optim.Optimizer):
                # Unwrap it: a DistributedOptimizer would wait for the very push during which its state is copied.
                stateful = getattr(stateful, "wrapped", stateful)

            # The trained weights are saved elsewhere, so register only the rest of this module.
            elif isinstance(stateful, torch.nn.Module) and trained_ids & map(id, stateful.parameters()):
                self._add_unknown_parameters(stateful)
                if not _buffers(stateful, self._parameters):
                    continue
                stateful = NamedTensors(partial(_buffers, stateful, self._parameters))
                label = "the model's buffers"

            # Registering may load the object's state, which must not overwrite the buffers that a frozen entry has
            # loaded.
            index = len(self.objects)
            self.objects.append(stateful)
            with ExitStack() as stack:
                for frozen in self._frozen.values():
                    stack.enter_context(frozen.keeping_buffers())
                self._register(str(index), stateful, label, self._replicated, partial(self._serialize_periodic, index))

    def add_per_rank(self, name: str, stateful: Any) -> None:
        """Register an object whose state differs between ranks, and load its saved state if there is any.

        It is identified by `name`, not by its order, and is not added to `objects`.
        """
        self._register(name, stateful, name, False, partial(serialize, stateful))

    def add_frozen(self, frozen: FrozenState | Mapping[str, torch.Tensor]) -> None:
        """Register the untrained tensors of the binding's model, and load them if a checkpoint has them.

        For replicated state in a resumed job, the saved values are broadcast, so all ranks must call it. A worker
        without a checkpoint of its own takes them from the job's latest files.

        Call this before any other method that may register frozen tensors. Checkpoints have an entry for them only once
        a parameter is modified, so a missing entry causes no warning.
        """
        if not isinstance(frozen, FrozenState):
            frozen = self._frozen_state(frozen, self._parameters.module)

        store = self._store
        name = self._entry_name(f"frozen parameters {len(self._frozen)}")
        entry = _BindingEntry("the frozen parameters", self._replicated, partial(_serialize_frozen, frozen))
        if self._checkpoints.periodic:
            entry.serialize_periodic = partial(_serialize_frozen, frozen, self._checkpoints.steps)

        # One callback loads all sets of frozen tensors, so only the first set adds it.
        if not self._frozen:
            self.after_load(self._load_frozen)
        self._frozen[name] = frozen
        self._entries.append(entry)

        # Look for saved values in this rank's checkpoint, or else, for a worker without one, in the job's latest files.
        data = self._checkpoints.register(name, entry)
        if self._replicated and (store.joined_at or self._checkpoints.resuming):
            data = store.group.broadcast_bytes(data, "registered state")
        if data is None and self._checkpoints.lacks_own_checkpoint and frozen.modified.frozen:
            saved = (checkpoint.registered for _, checkpoint in filter(None, self._latest_states))
            data = next((registered[name] for registered in saved if name in registered), None)

        if data is not None:
            frozen.load_state_dict(deserialize(data, "the checkpoint's entry for the frozen parameters"))

    def untrained_modules(self) -> dict[int, Any]:
        """Return the registered modules that no registered optimizer updates, such as a moving average, by index.

        Modules without parameters, and modules with excluded parameters, are left out.
        """
        objects = list(map(represented, self.objects))
        groups = [group for stateful in objects for group in getattr(stateful, "param_groups", ())]
        skipped_ids = {id(tensor) for group in groups for tensor in group["params"]}
        skipped_ids.update(map(id, self._parameters.excluded.values()))

        modules = {}
        for index, stateful in enumerate(objects):
            # A module without parameters, such as a metric, describes this worker's data.
            parameter_ids = set(map(id, stateful.parameters())) if isinstance(stateful, torch.nn.Module) else set()
            if parameter_ids and parameter_ids.isdisjoint(skipped_ids):
                modules[index] = self.objects[index]
        return modules

    def _add_unknown_parameters(self, module: torch.nn.Module) -> None:
        """Register as frozen the unsharded parameters of `module` that the binding does not know yet.

        A registered module may contain both the binding's model and a teacher. This does nothing unless `add_frozen`
        has been called.
        """
        known_ids = {*self._parameters.names, *map(id, self._parameters.excluded.values())}
        known_ids.update(id(tensor) for frozen in self._frozen.values() for tensor in frozen.modified.frozen.values())
        unknown = {name: t for name, t in module.named_parameters() if id(t) not in known_ids and not is_sharded(t)}
        if unknown and self._frozen:
            self.add_frozen(self._frozen_state(unknown, None))

    def _frozen_state(self, tensors: Mapping[str, torch.Tensor], module: torch.nn.Module | None) -> FrozenState:
        """Create a `FrozenState` for `tensors` that knows which parameters the store's bindings train."""
        return FrozenState(ModifiedFrozen(tensors, partial(_trained, self._parameters, self._bindings)), module)

    def _load_frozen(self, checkpoint: Checkpoint) -> None:
        """Load each registered set of frozen tensors that has an entry in `checkpoint`."""
        for name, frozen in self._frozen.items():
            if name in checkpoint.registered:
                frozen.load_state_dict(deserialize(checkpoint.registered[name], "the entry for the frozen parameters"))

    def _register(
        self, name: str, stateful: Any, label: str, replicated: bool, periodic: Callable[[], NDArray]
    ) -> None:
        """Add a checkpoint entry for `stateful`, and load its saved state if there is any.

        A replacement or joiner without a checkpoint of its own falls back to the job's latest files.

        Args:
            name: Identifies the entry within this binding.
            stateful: The object to save and restore.
            label: The object's name in messages.
            replicated: Whether all ranks get the same state. If so, the state is broadcast on a resume.
            periodic: Serializes the object for periodic checkpoints.
        """
        store = self._store
        name = self._entry_name(name)
        restore = partial(deserialize_into, stateful)

        entry = _BindingEntry(label, replicated, partial(serialize, stateful), restore)
        entry.keep_settings = OlderSettings if isinstance(stateful, torch.optim.Optimizer) else None
        if self._checkpoints.periodic:  # Otherwise avoid this reference cycle, which would delay freeing a model.
            entry.serialize_periodic = periodic

        # Registering returns the entry's saved bytes, if a checkpoint was read. `joined_at` is the round at which a
        # worker resumes, or 0.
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
        """Load serialized state into `stateful` as training resumes, and return whether it was loaded.

        If the script has switched to another kind of optimizer, the states of that optimizer (with a warning) and of
        its schedulers are skipped. Only then is the result False. `label` and `source` name the object and the
        checkpoint in messages.

        The `lr` and `betas` that an optimizer loads from a checkpoint of gradkv 0.6.0 are remembered, and restored
        after its scheduler has loaded.
        """
        unwrapped = represented(stateful)

        # For a scheduler, `optimizer` is the one that it schedules.
        optimizer = optimizer_in(
            unwrapped.optimizer if isinstance(unwrapped, torch.optim.lr_scheduler.LRScheduler) else unwrapped
        )
        if optimizer is not None and self._loaded_groups.get(optimizer, ()) is None:
            return False  # A scheduler's state would bring back the old optimizer's settings.
        if optimizer is not None and (saved_kind := other_optimizer(stateful, data)):
            self._loaded_groups[optimizer] = None
            text = "worker %d has the optimizer %s, which starts without state: %s contains the state of %s"
            log.warning(text, self._store.rank, kind_of(optimizer), source, saved_kind)
            return False

        deserialize_into(stateful, data, f"the entry for {label} in {source}")
        if optimizer is None:
            return True

        # A scheduler's entry has newer settings than its optimizer's, but gradkv 0.6.0 saved the values of `auto_scale`
        # in it. So remember the settings from such an old optimizer entry, and restore them after the scheduler has
        # loaded.
        if isinstance(unwrapped, torch.optim.Optimizer):
            groups = [] if records_optimizer_kind(data) else optimizer.param_groups
            self._loaded_groups[optimizer] = list(map(_scaled_settings, groups))
        else:
            for group, settings in zip(optimizer.param_groups, self._loaded_groups.get(optimizer) or (), strict=False):
                group.update(settings)
        return True

    def _entry_name(self, name: str) -> str:
        """Return the name under which checkpoints store this binding's entry: `<prefix>kept state <name>`."""
        return f"{self._prefix}kept state {name}"

    def add_to_save(self, name: str, state_dict: Callable[[], Any]) -> Any:
        """Register extra state of this worker for `save` only, and not for periodic checkpoints.

        Return the saved state if the job resumed from such a file, and otherwise None. After a `load`, the binding gets
        the state from `saved_state`.
        """
        self._entries.append(_BindingEntry(name, False, lambda: serialize(state_dict())))
        data = self._checkpoints.register(self._prefix + name, self._entries[-1])
        return deserialize(data, name) if self._checkpoints.resuming else None

    def add_to_periodic(self, name: str, state: Callable[[], NDArray | None]) -> NDArray | None:
        """Register a function that returns extra bytes of this worker for periodic checkpoints only.

        Return the bytes that this rank has saved earlier, or None. They come from the checkpoint that was read, or for
        a replacement or joiner, from the latest file of its own rank.
        """
        self._entries.append(_BindingEntry(name, False, lambda: None))
        if self._checkpoints.periodic:
            self._entries[-1].serialize_periodic = state
        data = self._checkpoints.register(self._entry_name(name), self._entries[-1])

        # A replacement or joiner has read no checkpoint, so look in the latest file of its rank.
        if data is None and self._checkpoints.lacks_own_checkpoint and (own_latest := self._latest_states[0]):
            _, checkpoint = own_latest
            return checkpoint.registered.get(self._entry_name(name))
        return data

    def copy_entry_again(self, name: str) -> None:
        """Refresh an entry of `add_to_periodic` in the periodic checkpoint that is waiting to be written."""
        self._checkpoints.steps.copy_again([self._entry_name(name)])

    def saved_state(self, name: str, checkpoint: Checkpoint) -> Any:
        """Deserialize and return the state that `checkpoint` holds for the `add_to_save` entry `name`, or None."""
        return deserialize(checkpoint.registered.get(self._prefix + name), name)

    def after_load(self, method: Callable[[Checkpoint], None]) -> None:
        """Have the store call a bound method, held weakly, with the checkpoint at the end of each `load`."""
        self._checkpoints.after_load(method)

    def _restore_replacement(self, stateful: Any, name: str, label: str) -> None:
        """Load an object's state for a replacement or joiner from the latest checkpoint files, and log the outcome.

        This rank's own file is preferred. Another worker's file is used only if the object `is_shareable`.
        """
        role = "joins the training" if self._checkpoints.elastic else "replaces a lost worker"
        # A joiner is expected to come without state. A worker of a resumed job is not.
        log_outcome = log.info if self._checkpoints.elastic and self._store.replaces else log.warning
        intro = f"worker {self._store.rank} {role}"
        (own_latest, other_latest) = self._latest_states

        for source, checkpoint in filter(None, (own_latest, other_latest if is_shareable(stateful) else None)):
            if name in checkpoint.registered:
                if self._load(stateful, checkpoint.registered[name], label, source):
                    log_outcome("%s, and loads the state of %s from %s", intro, label, source)
                return

        if not is_schedule(stateful):  # A schedule can be recomputed. See `Schedules`.
            log_outcome("%s, and starts without the state of %s: no checkpoint of this job contains it", intro, label)

    @cached_property
    def _latest_states(self) -> list[tuple[str, Checkpoint] | None]:
        """This rank's latest checkpoint and the latest of any other rank, each with its description, or None.

        They are read only once, so that all objects are restored from the same files.
        """
        others = [rank for rank in range(self._store.num_workers) if rank != self._store.rank]
        return [self._checkpoints.latest_worker_state(ranks) for ranks in ([self._store.rank], others)]

    def release_checkpoints(self) -> None:
        """Drop the cached `_latest_states` that a replacement worker has read, to free their memory.

        Call this once training has begun.
        """
        vars(self).pop("_latest_states", None)

    def copy_again(self, objects: Collection[Any]) -> None:
        """Refresh the state of these registered objects in the periodic checkpoint that is waiting to be written."""
        chosen_ids = set(map(id, objects))
        names = [
            self._entry_name(str(index)) for index, stateful in enumerate(self.objects) if id(stateful) in chosen_ids
        ]
        names += [name for name, frozen in self._frozen.items() if id(frozen) in chosen_ids]
        self._checkpoints.steps.copy_again(names)

    def _serialize_periodic(self, index: int) -> NDArray:
        """Serialize `objects[index]` into its reused buffer, and warn if the scheduler is not registered."""
        self._warn_of_forgotten_scheduler()
        return serialize(self.objects[index], self._memory[index])

    def _warn_of_forgotten_scheduler(self) -> None:
        """Warn once if a registered optimizer has a learning-rate scheduler, but no scheduler is registered."""
        groups = [group for stateful in self.objects for group in getattr(stateful, "param_groups", ())]
        scheduled = any("initial_lr" in group for group in groups)  # A scheduler adds this entry.
        if scheduled and not self._warned and not any(map(is_scheduler, self.objects)):
            self._warned = True
            log.warning("a resumed job would restart the learning-rate schedule: call register_state(scheduler)")


class NamedTensors:
    """An adapter that provides `state_dict` and `load_state_dict` for the named tensors that a function returns."""

    def __init__(
        self, tensors: Callable[[], Mapping[str, torch.Tensor]], others: Mapping[str, torch.Tensor] | None = None
    ) -> None:
        """Wrap the function `tensors`.

        The tensors in `others` are not saved, but are loaded if the state has them. These are frozen parameters that
        the saving run had unfrozen.
        """
        self._tensors = tensors
        self._others = {} if others is None else others

    def state_dict(self) -> dict[str, Any]:
        """Return `{"tensors": [(name, tensor), ...]}` with the current tensors, or their local shards, not copied."""
        return {"tensors": [(name, as_stored(tensor)) for name, tensor in self._tensors().items()]}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Copy the saved values into the tensors in place. Raise ValueError if a shape differs.

        A buffer is resized instead if it, or its saved value, has at most one element. A tensor that the state lacks
        raises KeyError, unless it is one of `others`. Saved values without a tensor are ignored.
        """
        saved = dict(state["tensors"])
        others = {name: tensor for name, tensor in self._others.items() if name in saved}

        for name, whole in {**self._tensors(), **others}.items():
            tensor = as_stored(whole)
            is_buffer = type(whole) is torch.Tensor and not whole.requires_grad
            is_placeholder = min(whole.numel(), saved[name].numel()) <= 1  # Quantization observers have such buffers.
            if is_buffer and is_placeholder and tensor.shape == whole.shape != saved[name].shape:
                tensor = whole.resize_(saved[name].shape)

            if saved[name].shape != tensor.shape:
                raise ValueError(f"{name!r} had shape {tuple(saved[name].shape)}, but now has {tuple(tensor.shape)}")
            tensor.copy_(saved[name])


def is_shareable(stateful: Any) -> bool:
    """Return whether this process may load another process's state of the object.

    That holds for tensors, modules, optimizers and schedulers. Any other object may describe one process's data.
    """
    return isinstance(
        stateful, NamedTensors | torch.nn.Module | torch.optim.Optimizer | torch.optim.lr_scheduler.LRScheduler
    )


def is_scheduler(stateful: Any) -> bool:
    """Return whether the object has `get_last_lr`, as learning-rate schedulers and their wrappers do."""
    return hasattr(stateful, "get_last_lr")


def is_schedule(stateful: Any) -> bool:
    """Return whether the object is a scheduler whose state depends only on the number of its steps.

    That is any `LRScheduler` with a `last_epoch`, except for `ReduceLROnPlateau`.
    """
    return (
        isinstance(stateful, torch.optim.lr_scheduler.LRScheduler)
        and not isinstance(stateful, torch.optim.lr_scheduler.ReduceLROnPlateau)
        and hasattr(stateful, "last_epoch")
    )


def persistent_buffers(module: Source) -> dict[str, torch.Tensor]:
    """Return the dense buffers in a module's state dict, by name, or {} if `module` is only a list of parameters.

    Non-persistent buffers are caches, and are left out.
    """
    if not isinstance(module, torch.nn.Module):
        return {}
    state = module.state_dict(keep_vars=True)
    saved_ids = set(map(id, state.values()))  # Some wrappers rename the entries.
    return {
        name: buffer
        for name, buffer in module.named_buffers()
        if (name in state or id(buffer) in saved_ids) and has_elements(buffer)
    }


def _scaled_settings(group: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of a parameter group that `auto_scale` changes: `lr` and `betas`.

    Only floats and tuples are included. A setting that is a tensor is left out, because a scheduler fills it in place.
    """
    return {name: group[name] for name in ("lr", "betas") if isinstance(group.get(name), float | tuple)}


def _trained(own: Parameters, bindings: Collection[Parameters]) -> list[torch.Tensor]:
    """Return the tensors that this binding, or any of the store's `bindings`, trains."""
    return [tensor for parameters in (own, *bindings) for tensor in parameters.tensors.values()]


def _serialize_frozen(frozen: FrozenState, steps: StepCheckpoints | None = None) -> NDArray | None:
    """Serialize the modified frozen parameters, or return None if there are none.

    The search for changes reads the whole base model, so it is skipped when `steps` refreshes an existing copy.
    """
    state = frozen.state_dict(search=steps is None or not steps.has_copy)
    return serialize(state) if state else None


def _buffers(module: torch.nn.Module, parameters: Parameters) -> dict[str, torch.Tensor]:
    """Return the module's persistent buffers that the store's checkpoints hold, by name.

    A buffer is left out if the state dict has it under another name, or if it is in `parameters.excluded`.
    """
    state = module.state_dict()
    excluded = set(map(id, parameters.excluded.values()))
    return {name: b for name, b in persistent_buffers(module).items() if name in state and id(b) not in excluded}
