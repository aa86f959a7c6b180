"""Registered state: objects with `state_dict` that a binding includes in the checkpoints of its store."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import ExitStack
from functools import cached_property, partial
from typing import Any, NamedTuple, TypeGuard
from weakref import WeakKeyDictionary, WeakSet, WeakValueDictionary, ref

import torch
from kvstore.bindings.torch.checkpoint.frozen_state import FrozenState
from kvstore.bindings.torch.checkpoint.older_settings import OlderSettings
from kvstore.bindings.torch.checkpoint.optimizer_kind import kind_of, optimizer_in
from kvstore.bindings.torch.checkpoint.scheduler_chain import SchedulerChain
from kvstore.bindings.torch.checkpoint.schedulers import SchedulerCheck
from kvstore.bindings.torch.checkpoint.serialize import (
    deserialize,
    deserialize_into,
    has_other_processes,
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
from kvstore.errors import CheckpointError
from kvstore.group.mismatch import RESUME_ADVICE, accepts_mismatch
from kvstore.store import KVStore
from kvstore.values.dtypes import NDArray
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

log = logging.getLogger("kvstore")

_BINDINGS: WeakKeyDictionary[KVStore, WeakSet[Parameters]] = WeakKeyDictionary()
"""The parameters of each store's bindings. A tensor that one binding trains and saves may be frozen to another."""
_REGISTRIES: WeakKeyDictionary[KVStore, WeakSet[RegisteredState]] = WeakKeyDictionary()
"""The registries of each store's bindings. A script may register one binding's scheduler with another."""

_BUFFERS = "the model's buffers"
"""The name of the entry of `add_buffers`, in checkpoints and in messages.

The entry is the state of a `NamedTensors`, in the versioned format of `serialize`. Without it, the buffers keep their
values.
"""


class _ModelBuffers(NamedTuple):
    """A model, with its buffers as they are now, and as they were at the end of the last step."""

    module: torch.nn.Module
    current: NamedTensors
    after_step: NamedTensors


class _BindingEntry(Entry):
    """A checkpoint entry that a binding has registered.

    Under `LocalSteps`, the store does not keep such an entry alive, so that a deleted model is freed.
    """

    _ends_with_local_steps = True


class RegisteredState:
    """Registers one binding's stateful `objects` with its store, and restores them when a job resumes.

    Checkpoints identify the `objects` by the order in which they were added, and the `given` ones by name.
    """

    def __init__(self, keys: BindingKeys, parameters: Parameters, replicated: bool) -> None:
        """Create the registry of one binding, which is empty unless `replicated`.

        With `replicated`, the trained parameters are registered at once, and loaded if a checkpoint was read. All ranks
        of a resumed job then get one rank's state. Otherwise, each rank gets its own.
        """
        self.objects: list[Any] = []
        self.given: WeakValueDictionary[str, Any] = WeakValueDictionary()
        self._store = keys.store
        self._prefix = keys.prefix
        self._parameters = parameters
        self._replicated = replicated
        self._checkpoints = keys.store.checkpoints
        self._entries: list[Entry] = []
        self._frozen: dict[str, FrozenState] = {}
        """The registered frozen tensors, by the name of their checkpoint entry."""
        self._bindings = _BINDINGS.setdefault(keys.store, WeakSet())
        _REGISTRIES.setdefault(keys.store, WeakSet()).add(self)
        self._given_entries: WeakKeyDictionary[Any, Entry] = WeakKeyDictionary()
        self._model_buffers: _ModelBuffers | None = None
        self._loaded_groups: WeakKeyDictionary[Any, list[dict[str, Any]] | None] = WeakKeyDictionary()
        """For each optimizer, the rates and betas that it loaded from a checkpoint of gradkv 0.6.0.

        None marks an optimizer whose entry was skipped, because it belongs to another kind of optimizer.
        """
        self._has_stepped = False
        self._resumed_given: dict[str, NDArray | None] = {}
        """Until the first step, the saved states that `given` objects have claimed, by name."""
        self._chains: dict[Any, SchedulerChain] = {}
        """The replicated schedulers of a resumed job, by optimizer. `LocalSteps` has chains of its own."""
        self._scheduler_check = SchedulerCheck()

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
            periodic = None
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
                module = stateful
                stateful = NamedTensors(partial(_buffers, module, self._parameters))
                label = _BUFFERS

                # Buffers that `add_buffers` has registered move to their place in the order.
                if self._model_buffers is not None and self._model_buffers.module is module:
                    self.drop_given(_BUFFERS)
                    periodic = self._model_buffers.after_step

            if self._replicated and self._checkpoints.resuming and is_schedule(stateful):
                chain = self._chains.setdefault(stateful.optimizer, SchedulerChain(stateful.optimizer))
                chain.add(stateful, is_resumed=True)

            name = str(len(self.objects))
            self.objects.append(stateful)
            self._entries.append(entry := self._new_entry(stateful, label, self._replicated, periodic))
            self._register(name, stateful, entry)
            self._include_in_pending(name)
            for chain in self._chains.values():
                chain.keep_lengths()

    def add_given(self, name: str, stateful: Any, periodic: Any = None) -> bool:
        """Register an object that was passed to the binding itself, and return whether saved state was loaded into it.

        It replaces any earlier object of this `name`, and is held weakly unless it is replicated. It does not shift the
        order of the script's `objects`. A checkpoint may lack it, as those of earlier releases do, and it then keeps
        its state. Periodic checkpoints save the object `periodic` in its place, if there is one.

        Before the first step of a resumed job, a replacement gets the saved state too. The script then repeats a
        replacement that preceded the checkpoint.
        """
        self.drop_given(name)
        optimizer = optimizer_in(represented(stateful))
        label = name if optimizer is None else type(optimizer).__name__

        # The store keeps replicated entries beyond their binding's life, so those must hold their objects.
        entry = self._new_entry(stateful, label, self._replicated, periodic, is_weak=not self._replicated)
        entry.is_optional = True

        self.given[name] = stateful
        self._given_entries[stateful] = entry
        is_loaded = self._register(name, stateful, entry)
        self._include_in_pending(name)
        return is_loaded

    def _include_in_pending(self, name: str) -> None:
        """Add an entry that is registered during training to the periodic checkpoint of the last step, if there is one.

        A job that resumes from that checkpoint registers the object before its first step, and expects its state.
        """
        if self._has_stepped:
            self._checkpoints.steps.copy_again([self._entry_name(name)])

    def drop_given(self, name: str) -> None:
        """Stop saving the object that `add_given` has registered under `name`, if there is one."""
        if (stateful := self.given.pop(name, None)) is not None:
            self._given_entries.pop(stateful, None)

    def add_buffers(self, module: torch.nn.Module, after_step: Callable[[], Mapping[str, torch.Tensor]]) -> None:
        """Register the persistent buffers of the binding's model as given, if it has any.

        A periodic checkpoint is taken when the next step's forward pass has already updated some buffers. `after_step`
        returns the values that these had at the end of the last step, by name.
        """
        current = partial(_buffers, module, self._parameters)
        if current():
            self._model_buffers = _ModelBuffers(
                module, NamedTensors(current), NamedTensors(lambda: {**current(), **after_step()})
            )
            self.add_given(_BUFFERS, self._model_buffers.current, self._model_buffers.after_step)

    def check_schedulers(self, optimizers: Iterable[Any]) -> None:
        """Raise ConfigError if periodic checkpoints would lack a learning-rate scheduler of one of the `optimizers`.

        Call it in the first step, and again in later ones, since a script may create a scheduler at any time. It does
        not communicate.
        """
        if self._checkpoints.periodic:
            for optimizer in optimizers:
                self._scheduler_check.run(optimizer, self._objects_of_store)

    def _objects_of_store(self) -> list[Any]:
        """Return the objects that any binding of the store has registered, except for plain tensors."""
        objects = [item for one in list(_REGISTRIES[self._store]) for item in (*one.objects, *one.given.values())]
        return [represented(item) for item in objects if not isinstance(item, NamedTensors)]

    def note_first_step(self, lacks_optimizer: bool) -> None:
        """Record that training has begun, so that a checkpoint need not have the objects that are added later.

        `lacks_optimizer` says that the job has resumed, but none of the script's optimizers has loaded state. That
        raises CheckpointError, unless the user accepts the loss.
        """
        self._has_stepped = True
        self._resumed_given.clear()
        if not lacks_optimizer or self._store.replaces:
            return

        self._refuse_unless_accepted(
            "the checkpoint has no state for the optimizer that this script trains with. If it was saved, set up and "
            "register the optimizer as the script did at the checkpoint's step"
        )
        log.warning("this worker's optimizer starts without state, because the job's checkpoint has none for it")

    def _refuse_unless_accepted(self, problem: str) -> None:
        """Raise CheckpointError because a resumed job would lose saved state, unless the user has accepted that.

        A worker without a file of its own is exempt: its state is lost whatever the script does.
        """
        checkpoints = self._checkpoints
        has_file = self._replicated or not checkpoints.start.lacks_own_file
        if checkpoints.resuming and has_file and not (checkpoints.is_named or accepts_mismatch()):
            raise CheckpointError(f"worker {self._store.rank} cannot resume: {problem}{RESUME_ADVICE}")

    def add_per_rank(self, name: str, stateful: Any) -> None:
        """Register an object whose state differs between ranks, and load its saved state if there is any.

        It is identified by `name`, not by its order, and is not added to `objects`.
        """
        self._entries.append(entry := self._new_entry(stateful, name, replicated=False))
        self._register(name, stateful, entry)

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

    def _new_entry(
        self, stateful: Any, label: str, replicated: bool, periodic: Any = None, is_weak: bool = False
    ) -> Entry:
        """Return a checkpoint entry for `stateful`, which the caller must hold.

        Args:
            stateful: The object to save and restore.
            label: The object's name in messages.
            replicated: Whether all ranks get the same state. If so, the state is broadcast on a resume.
            periodic: The object that periodic checkpoints save in its place, if any.
            is_weak: Whether the entry refers to `stateful` weakly. The caller must then drop it with that object.
        """
        held: Callable[[], Any] = ref(stateful) if is_weak else lambda: stateful
        saved = held if periodic is None else lambda: periodic
        entry = _BindingEntry(
            label, replicated, lambda: serialize(held()), lambda data, source: deserialize_into(held(), data, source)
        )
        entry.keep_settings = OlderSettings if isinstance(stateful, torch.optim.Optimizer) else None
        if self._checkpoints.periodic:
            memory = ReusedMemory()
            entry.serialize_periodic = lambda: serialize(saved(), memory)
        return entry

    def _register(self, name: str, stateful: Any, entry: Entry) -> bool:
        """Add the `entry` of `stateful` to the store's checkpoints, and return whether saved state was loaded into it.

        A replacement or joiner without a checkpoint of its own falls back to the job's latest files.
        """
        store = self._store
        name = self._entry_name(name)

        # Registering returns the entry's saved bytes, if a checkpoint was read. `joined_at` is the round at which a
        # worker resumes, or 0.
        data = self._checkpoints.register(name, entry)
        if entry.replicated and (store.joined_at or self._checkpoints.resuming):
            data = store.group.broadcast_bytes(data, "registered state")
        elif entry.is_optional and not self._has_stepped:
            data = self._resumed_given[name] = self._resumed_given.get(name) if data is None else data

        # The object's state must not overwrite the buffers that a frozen entry has loaded.
        with ExitStack() as stack:
            for frozen in self._frozen.values():
                stack.enter_context(frozen.keeping_buffers())

            if data is not None:
                source = f"the checkpoint of round {store.joined_at}" if store.joined_at else "the loaded checkpoint"
                return self._load(stateful, data, entry.label, source)
            if self._checkpoints.lacks_own_checkpoint and not self._has_stepped:
                return self._restore_replacement(stateful, name, entry)

        is_starting = not self._has_stepped and store.round == store.joined_at
        if store.joined_at and is_starting and not entry.is_optional:
            self._refuse_unless_accepted(f"the script registers {entry.label}, but the checkpoint has no state of it")
            text = "worker %d resumes at round %d without the state of %s, which is not in its checkpoint"
            log.warning(text, store.rank, store.joined_at, entry.label)
        return False

    def _load(self, stateful: Any, data: NDArray, label: str, source: str) -> bool:
        """Load serialized state into `stateful` as training resumes, and return whether it was loaded.

        If the script has switched to another kind of optimizer, the states of that optimizer and of its schedulers are
        skipped. Only then is the result False. A job that resumes without `--resume` raises CheckpointError instead.
        `label` and `source` name the object and the checkpoint in messages.

        The `lr` and `betas` that an optimizer loads from a checkpoint of gradkv 0.6.0 are remembered, and restored
        after its scheduler has loaded.
        """
        unwrapped = represented(stateful)

        # For a scheduler, `optimizer` is the one that it schedules.
        optimizer = optimizer_in(unwrapped.optimizer if isinstance(unwrapped, LRScheduler) else unwrapped)
        if optimizer is not None and self._loaded_groups.get(optimizer, ()) is None:
            return False  # A scheduler's state would bring back the old optimizer's settings.
        if optimizer is not None and (saved_kind := other_optimizer(stateful, data)):
            self._refuse_unless_accepted(
                f"it has the optimizer {kind_of(optimizer)}, but {source} contains the state of {saved_kind}"
            )
            self._loaded_groups[optimizer] = None
            text = "worker %d has the optimizer %s, which starts without state: %s contains the state of %s"
            log.info(text, self._store.rank, kind_of(optimizer), source, saved_kind)
            return False

        # The machines of an elastic job come and go, so a rank may well belong to one of another size now.
        if not self._checkpoints.elastic and has_other_processes(stateful, data):
            self._refuse_unless_accepted(
                f"each process has its own state of {label}, and {source} is from a machine with another number of "
                "processes. Launch as many as before"
            )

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
        self._scheduler_check.in_framework = True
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
        """Refresh an entry of `add_to_periodic` or `add_given` in the periodic checkpoint that waits to be written."""
        self._checkpoints.steps.copy_again([self._entry_name(name)])

    def saved_state(self, name: str, checkpoint: Checkpoint) -> Any:
        """Deserialize and return the state that `checkpoint` holds for the `add_to_save` entry `name`, or None."""
        return deserialize(checkpoint.registered.get(self._prefix + name), name)

    def after_load(self, method: Callable[[Checkpoint], None]) -> None:
        """Have the store call a bound method, held weakly, with the checkpoint at the end of each `load`."""
        self._checkpoints.after_load(method)

    def _restore_replacement(self, stateful: Any, name: str, entry: Entry) -> bool:
        """Load an object's state for a replacement or joiner from the latest files, and return whether there was any.

        This rank's own file is preferred. Another worker's file is used only if the object `is_shareable`.
        """
        role = "joins the training" if self._checkpoints.elastic else "replaces a lost worker"
        # A joiner is expected to come without state. A worker of a resumed job is not.
        log_outcome = log.info if self._checkpoints.elastic and self._store.replaces else log.warning
        label = entry.label
        intro = f"worker {self._store.rank} {role}"
        (own_latest, other_latest) = self._latest_states

        for source, checkpoint in filter(None, (own_latest, other_latest if is_shareable(stateful) else None)):
            if name in checkpoint.registered:
                if is_loaded := self._load(stateful, checkpoint.registered[name], label, source):
                    log_outcome("%s, and loads the state of %s from %s", intro, label, source)
                return is_loaded

        if not entry.is_optional and not is_schedule(stateful):  # A schedule can be recomputed. See `Schedules`.
            log_outcome("%s, and starts without the state of %s: no checkpoint of this job contains it", intro, label)
        return False

    @cached_property
    def _latest_states(self) -> list[tuple[str, Checkpoint] | None]:
        """This rank's latest checkpoint and the latest of any other rank, each with its description, or None.

        They are read only once, so that all objects are restored from the same files.
        """
        others = [rank for rank in range(self._store.num_slots) if rank != self._store.rank]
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
        names += [self._entry_name(name) for name, stateful in self.given.items() if id(stateful) in chosen_ids]
        names += [name for name, frozen in self._frozen.items() if id(frozen) in chosen_ids]
        self._checkpoints.steps.copy_again(names)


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
    return isinstance(stateful, NamedTensors | torch.nn.Module | torch.optim.Optimizer | LRScheduler)


def is_schedule(stateful: object) -> TypeGuard[LRScheduler]:
    """Return whether the object is a scheduler whose state depends only on the number of its steps.

    That is any `LRScheduler` with a `last_epoch`, except for `ReduceLROnPlateau`.
    """
    return (
        isinstance(stateful, LRScheduler)
        and not isinstance(stateful, ReduceLROnPlateau)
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


def shared_buffers(parameters: Parameters) -> dict[str, torch.Tensor]:
    """Return the model's persistent buffers that are not excluded."""
    return {
        name: buffer
        for name, buffer in persistent_buffers(parameters.source).items()
        if name not in parameters.excluded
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
