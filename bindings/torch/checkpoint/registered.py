"""Registered state: objects with `state_dict` that a binding includes in the checkpoints of its store."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Mapping
from functools import cached_property, partial
from typing import Any

import torch
from kvstore.bindings.torch.broadcast import broadcast_bytes
from kvstore.bindings.torch.checkpoint.serialize import StateDictWrapper, deserialize, deserialize_into, serialize
from kvstore.bindings.torch.parameters import (
    Parameters,
    Source,
    as_stored,
    has_elements,
    refused,
)
from kvstore.bindings.torch.store import BindingKeys
from kvstore.checkpoint.format import Checkpoint
from kvstore.checkpoint.registry import Entry, Registry
from kvstore.distributed.store import DistStore
from kvstore.errors import KVStoreError
from kvstore.local.store import LocalStore
from kvstore.values.dtypes import NDArray

log = logging.getLogger("kvstore")


class RegisteredState:
    """Puts one binding's `holders` into checkpoints: objects with `state_dict`, identified by the order of `add`."""

    def __init__(self, keys: BindingKeys, parameters: Parameters, replicated: bool) -> None:
        """With `replicated`, all ranks of a resumed job get the state of one of them; otherwise each gets its own."""
        self.holders: list[Any] = []
        self._store = keys.store
        self._prefix = keys.prefix
        self._parameters = parameters
        self._replicated = replicated
        self._registry = keys.store._registry if isinstance(keys.store, DistStore | LocalStore) else Registry()
        self._entries: list[Entry] = []
        self._warned = False
        self._copies: dict[int, NDArray] = {}
        """Serialised states by holder. If `replicated`, the last ones, to reuse memory; else from `round_ended`."""
        if replicated:  # no server holds the weights then
            self.add(NamedTensors(lambda: parameters.tensors, parameters.frozen))

    def add(self, *holders: Any) -> None:
        """Keep their state, and in a resumed job load it. Of the module that is trained only the buffers are kept.

        Raises:
            ParameterError: one has no `state_dict`. CheckpointError: the snapshot has the state of something else.
        """
        for holder in holders:
            if not hasattr(holder, "state_dict"):
                raise refused("register_state", type(holder).__name__, "objects with state_dict and load_state_dict")
            label = "the model" if isinstance(holder, NamedTensors) else type(holder).__name__
            if isinstance(holder, torch.optim.Optimizer):
                # Unwrap it: a DistributedOptimizer would wait for the very push during which its state is copied.
                holder = getattr(holder, "wrapped", holder)
            elif isinstance(holder, torch.nn.Module) and self._parameters.names.keys() & map(id, holder.parameters()):
                if not _buffers(holder):
                    continue
                holder, label = NamedTensors(partial(_buffers, holder)), "the model's buffers"
            name = f"{self._prefix}kept state {len(self.holders)}"
            self.holders.append(holder)
            if isinstance(self._store, DistStore):
                self._keep_in_snapshots(self._store, name, label)
            self._entries.append(
                Entry(label, self._replicated, partial(serialize, holder), partial(deserialize_into, holder))
            )
            if (data := self._registry.add(name, self._entries[-1])) is not None:
                deserialize_into(holder, data, f"the loaded checkpoint's entry for {label}")

    def add_to_save(self, name: str, state_dict: Callable[[], Any]) -> Any:
        """Include more of this worker's state in `save` only. Return it if the job resumed from such a file, or None.

        After `load`, the binding gets it from `saved_state`.
        """
        name, holder, store = self._prefix + name, StateDictWrapper(state_dict), self._store
        self._entries.append(Entry(name, False, partial(serialize, holder), None))
        self._registry.add(name, self._entries[-1])
        resumption = store._resumption if isinstance(store, DistStore) else None
        return deserialize(None if resumption is None else resumption.optional_state(name), name)

    def saved_state(self, name: str, checkpoint: Checkpoint) -> Any:
        """Return what `add_to_save` put into a checkpoint, or None."""
        return deserialize(checkpoint.registered.get(self._prefix + name), name)

    def after_load(self, method: Callable[[Checkpoint], None]) -> None:
        """Have a method of the binding called at the end of each `load` of the store."""
        self._registry.after_load(method)

    def _keep_in_snapshots(self, store: DistStore, name: str, label: str) -> None:
        """Add the last holder to periodic checkpoints, and load its state in a resumed job or on a replacement."""
        holder = self.holders[-1]
        data = store.keep(name, partial(self._copy, len(self.holders) - 1), self._replicated)
        if self._replicated and (store.joined_at or store._resumption is not None):
            data = broadcast_bytes(store, data)
        if data is not None:
            deserialize_into(holder, data, f"the entry for {label} in the checkpoint of round {store.joined_at}")
        elif store.replaces:
            self._restore_replacement(holder, name, label)
        elif store.joined_at:
            text = "rank %d resumes at round %d without the state of %s, which is not in its checkpoint"
            log.warning(text, store.rank, store.joined_at, label)

    def _restore_replacement(self, holder: Any, name: str, label: str) -> None:
        """Load the lost worker's last state. Another worker's serves too, unless it may describe that worker's data."""
        intro, (own, other) = f"rank {self._store.rank} replaces a lost worker", self._latest_states
        for source, checkpoint in filter(None, (own, other if is_shareable(holder) else None)):
            if name in checkpoint.registered:
                deserialize_into(holder, checkpoint.registered[name], f"the entry for {label} in {source}")
                log.warning("%s, and loads the state of %s from %s", intro, label, source)
                return
        if not is_schedule(holder):  # that can be recomputed, see `ScheduleCatchUp`
            log.warning("%s, and starts without the state of %s: no checkpoint of this job contains it", intro, label)

    @cached_property
    def _latest_states(self) -> list[tuple[str, Checkpoint] | None]:
        """The latest checkpoint files of this rank and of any other. They are read once, so that all state matches."""
        assert isinstance(self._store, DistStore)
        others = [rank for rank in range(self._store.num_workers) if rank != self._store.rank]
        return [self._store._snapshots.latest_state(ranks) for ranks in ([self._store.rank], others)]

    def release_checkpoints(self) -> None:
        """Free what a replacement has read; call it once training has begun."""
        vars(self).pop("_latest_states", None)

    def round_ended(self) -> None:
        """Copy now what a snapshot of this round needs, because it changes before the next push."""
        self._copies = {}
        if isinstance(self._store, DistStore) and self._store.snapshot_due:
            with contextlib.suppress(KVStoreError):  # it fails again at that push, and is logged there
                self._copies = dict(enumerate(map(serialize, self.holders)))

    def _copy(self, number: int) -> NDArray:
        self._warn_of_forgotten_scheduler()
        if not self._replicated:
            return self._copies.pop(number) if number in self._copies else serialize(self.holders[number])
        self._copies[number] = serialize(self.holders[number], self._copies.get(number))
        return self._copies[number]

    def _warn_of_forgotten_scheduler(self) -> None:
        groups = [group for holder in self.holders for group in getattr(holder, "param_groups", ())]
        scheduled = any("initial_lr" in group for group in groups)  # a scheduler adds this entry
        if scheduled and not self._warned and not any(hasattr(holder, "get_last_lr") for holder in self.holders):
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
            if saved[name].shape != tensor.shape:
                raise ValueError(f"{name!r} had shape {tuple(saved[name].shape)}, but now has {tuple(tensor.shape)}")
            tensor.copy_(saved[name])


def is_shareable(holder: Any) -> bool:
    """Whether another process's state serves this one too, because it does not describe that process's data."""
    return isinstance(
        holder, NamedTensors | torch.nn.Module | torch.optim.Optimizer | torch.optim.lr_scheduler.LRScheduler
    )


def is_schedule(holder: Any) -> bool:
    """Whether this is a scheduler whose state depends on nothing but the number of its steps."""
    return (
        isinstance(holder, torch.optim.lr_scheduler.LRScheduler)
        and not isinstance(holder, torch.optim.lr_scheduler.ReduceLROnPlateau)
        and hasattr(holder, "last_epoch")
    )


def persistent_buffers(module: Source) -> dict[str, torch.Tensor]:
    """Return the dense buffers that belong to a module's state; the others are caches. Bare parameters have none."""
    if not isinstance(module, torch.nn.Module):
        return {}
    state = module.state_dict(keep_vars=True)
    saved = set(map(id, state.values()))  # some wrappers rename the entries
    return {name: b for name, b in module.named_buffers() if (name in state or id(b) in saved) and has_elements(b)}


def _buffers(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Return those of `persistent_buffers` that the store's checkpoints have: the ones that keep their names."""
    state = module.state_dict()
    return {name: buffer for name, buffer in persistent_buffers(module).items() if name in state}
