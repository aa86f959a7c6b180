"""The part of `LocalSteps` in a process that is a worker of a store: the rounds, edits of the model, saved progress.

Methods that change tensors of the model return their names, so that the other processes of the replica can follow.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np

from kvstore.bindings.torch.checkpoint.registered import NamedTensors, RegisteredState, persistent_buffers
from kvstore.bindings.torch.edits import Edits, FrozenEdits
from kvstore.bindings.torch.parameters import Change, Parameters, as_stored, is_sharded
from kvstore.bindings.torch.replicas import reconcile
from kvstore.bindings.torch.store import BindingKeys, broadcast_tensors
from kvstore.checkpoint.format import Checkpoint
from kvstore.distributed.store import DistStore
from kvstore.errors import ConfigError
from kvstore.local_steps.diloco import LocalSteps as ArrayLocalSteps
from kvstore.local_steps.pace import note_round, steps_after
from kvstore.store import KVStore
from kvstore.terms import Key
from kvstore.values.arrays import Template, like
from kvstore.values.dtypes import NDArray
from torch import Tensor, as_tensor, nn

log = logging.getLogger("kvstore")

PROGRESS = "local steps"
"""Names a worker's weights and step count in a file of `save`, which may be written between two rounds."""
_COUNTERS = ("raw_bytes", "sent_bytes", "pulled_bytes")
_KEYS: WeakKeyDictionary[KVStore, set[str]] = WeakKeyDictionary()
"""The names of all parameters that have ever been trained on each store, which cannot delete a key."""


class Worker:
    """Call `share_frozen` if wanted, then `start`. The caller keeps `parameters` up to date, and reports changes."""

    def __init__(self, store: KVStore, parameters: Parameters, settings: Mapping[str, Any], sharded: bool) -> None:
        """`settings`: the arguments of `kvstore.LocalSteps`."""
        self.kvstore = store
        self._parameters, self._settings, self._sharded = parameters, settings, sharded
        self._keys = keys = BindingKeys(store, succeeds=True)
        keys.claim_optimizer()
        try:
            self._local = ArrayLocalSteps(store, self._tensors(), **settings)
        except BaseException:  # a refused setting must not keep the next `LocalSteps` from the store
            keys.release()
            raise
        _KEYS.setdefault(store, set()).update(parameters.tensors)
        self._registered_state = RegisteredState(keys, parameters, replicated=False)
        self._just_resumed = self._has_loaded = bool(store.joined_at)
        self._warned = False
        self._counters: dict[str, Any] | None = None
        """The store's, until the next exchange; they take too long to compute in every step."""

    def share_frozen(self) -> None:
        broadcast_tensors(self.kvstore, self._parameters.frozen)
        if isinstance(self._parameters.source, nn.Module):
            self._registered_state.add(self._parameters.source)

    def start(self) -> None:
        if (progress := self._registered_state.add_to_save(PROGRESS, self.progress)) is not None:
            self._restore_progress(progress)
        self._edits = Edits(self._parameters, resumed=self._just_resumed)
        self._edits.watch_optimizers(self._local.set_weights)
        self._frozen_edits = FrozenEdits(self._parameters.frozen)
        self._registered_state.after_load(self._loaded)

    @property
    def steps(self) -> int:
        return self._local.steps

    def status(self) -> dict[str, Any]:
        """Return what the other processes of the replica need to know after each call."""
        if self._counters is None:
            total = self.kvstore.stats()["total"]
            self._counters = {"rounds": self.kvstore.round, "total": {name: total[name] for name in _COUNTERS}}
        return {"steps": self.steps, "syncs_next": self._local.syncs_next, **self._counters}

    def takes_checkpoints(self) -> bool:
        """Whether the job writes periodic checkpoints."""
        return isinstance(self.kvstore, DistStore) and bool(self.kvstore._config.snapshot_dir)

    def register_state(self, *holders: Any) -> bool:
        """Return whether they may have been loaded from a checkpoint."""
        self._registered_state.add(*holders)
        return self._has_loaded or self.kvstore.replaces

    def step(self) -> list[str]:
        first, self._just_resumed = self._just_resumed, False
        if first and not any(hasattr(holder, "param_groups") for holder in self._registered_state.holders):
            log.warning(
                "this worker's optimizer starts without state, and its learning-rate schedule restarts: "
                "local.register_state(optimizer, scheduler) includes them in checkpoints"
            )
        self._registered_state.release_checkpoints()
        self._warn_of_strangers()
        if not self._local.syncs_next:
            self._local.step(self._tensors())
            jumps = self._edits.take()
            return list(self._parameters.tensors) if first else jumps  # in a resumed job, `Edits` may have undone some
        changed = self._before_round()
        self._local.step(self._tensors())
        self._edits.accept(self._parameters.tensors)
        if self.steps % self._local.every == 0:
            self._edits.end_window()
            self._registered_state.round_ended()
        return [*self._parameters.tensors, *changed]

    def jumps(self) -> list[str]:
        """Return the parameters that were loaded or reinitialized since the last step."""
        self._edits.look(self._edits.optimized())
        return self._edits.take()

    def accept(self) -> None:
        """Count what has changed since `jumps` as training."""
        self._edits.accept(self._parameters.tensors)

    def finish(self) -> list[str]:
        changed = self._before_round()
        self._local.finish(self._tensors())
        self._edits.accept(self._parameters.tensors)
        buffers = self._share_buffers()
        self._registered_state.round_ended()
        return [*self._parameters.tensors, *changed, *buffers]

    def restart(self, steps: int) -> list[str]:
        self.release_keys()
        self._edits.watch_optimizers(None)
        del self._local  # frees its copies of the model first
        self._local = ArrayLocalSteps(self.kvstore, self._tensors(), **self._settings)
        self._local.steps = steps
        note_round(self.kvstore, steps)
        self._edits.watch_optimizers(self._local.set_weights)
        self._accept_loaded()
        return [*self._parameters.tensors, *self._share_buffers()]

    def set_weights(self) -> list[str]:
        self._edits.trust_next_edit()
        self._edits.accept(self._parameters.tensors)
        self._local.set_weights(self._tensors())
        return list(self._parameters.tensors)

    def rebind(self, change: Change) -> list[str]:
        """Exchange the parameters that the model has now."""
        if (
            not self._sharded
            and self.kvstore.num_workers > 1
            and any(map(_is_split, self._parameters.tensors.values()))
        ):
            raise ConfigError("the model was sharded after LocalSteps was created: call fully_shard first")
        self._local.rebind(self._tensors())
        _KEYS[self.kvstore].update(change.defined)
        self._edits.accept(change.defined)
        self._edits.look(change.replaced)
        self._reconcile_frozen(change.frozen)
        return [*self._parameters.tensors, *self._parameters.frozen]

    def close(self) -> None:
        """Leave the store to the next binding."""
        self.release_keys(everything=True)
        self._keys.release()

    def release_keys(self, everything: bool = False) -> dict[Key, NDArray]:
        """Wait for the rounds in flight, and empty the keys of parameters that are not trained now. Return them."""
        self._local.state_dict()
        names = sorted(_KEYS[self.kvstore].difference(() if everything else self._parameters.tensors))
        empty: dict[Key, NDArray] = {name: np.empty(0, np.float32) for name in names}
        if empty:
            self.kvstore.broadcast(list(empty), list(empty.values()))
        return empty

    @property
    def trained(self) -> list[str]:
        return list(self._parameters.tensors)

    def misfit(self, trained: list[str]) -> str | None:
        """Return a parameter that is trained now but not among these, or one of these that the model lacks."""
        lacking = set(trained) - self._parameters.tensors.keys() - self._parameters.frozen.keys()
        return min(lacking | (self._parameters.tensors.keys() - set(trained)), default=None)

    def state_dict(self) -> dict[str, Any]:
        self._edits.look(self._edits.optimized())
        state = self._local.state_dict()
        for part in ("sent", "loaded"):
            state[part] = {key: like(_host_template(array), array) for key, array in state[part].items()}
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._local.load_state_dict(state)
        self._edits.trust_next_edit()

    def progress(self) -> dict[str, Any]:
        """Return this worker's weights and `state_dict`."""
        state = self.state_dict()
        arrays = {part: list(state.pop(part).items()) for part in ("sent", "loaded")}  # names may look like numbers
        return {"counts": state, "arrays": arrays, "weights": NamedTensors(self._tensors).state_dict()}

    def identity(self, progress: Mapping[str, Any]) -> str:
        """Return a text that is equal on all workers at this `progress`, and differs at other steps."""
        return f"{progress['counts']['checksum']} {'' if self._settings['balance'] else self.steps}"

    def restore(self, progress: Mapping[str, Any]) -> None:
        """Continue from a result of `progress`, once the store has loaded the servers' state."""
        self._restore_progress(progress)
        self._accept_loaded()

    def _restore_progress(self, progress: Mapping[str, Any]) -> None:
        arrays = {part: dict(pairs) for part, pairs in progress["arrays"].items()}
        self._local.load_state_dict(progress["counts"] | arrays)
        NamedTensors(self._tensors).load_state_dict(progress["weights"])

    def _accept_loaded(self) -> None:
        self._edits.trust_next_edit()
        self._edits.accept(self._parameters.tensors)
        self._counters, self._just_resumed = None, False

    def _loaded(self, checkpoint: Checkpoint) -> None:
        """Continue where this worker was when it saved, or else from the end of the checkpoint's last round."""
        progress = self._registered_state.saved_state(PROGRESS, checkpoint)
        if progress is None:
            weights = self.kvstore.pull(list(self._parameters.tensors))
            tensors = list(zip(self._parameters.tensors, map(as_tensor, weights), strict=True))
            counts = {"steps": steps_after(self.kvstore, self.kvstore.round, self._local.every)}
            progress = {"counts": counts, "arrays": {"sent": []}, "weights": {"tensors": tensors}}
        self.restore(progress)
        self._has_loaded = True

    def _before_round(self) -> list[str]:
        self._counters = None
        self.jumps()
        self._local.frozen = {name for name, tensor in self._parameters.tensors.items() if not tensor.requires_grad}
        return self._reconcile_frozen({})

    def _share_buffers(self) -> list[str]:
        buffers = persistent_buffers(self._parameters.source)
        if not self.kvstore.replaces:  # a replacement does not meet the others in broadcasts
            broadcast_tensors(self.kvstore, buffers)
        return [name for name in buffers if name in self._parameters.frozen]

    def _warn_of_strangers(self) -> None:
        strangers = [tensor for tensor in self._edits.strangers if id(tensor) not in self._parameters.names]
        if strangers and not self._warned:
            self._warned = True
            log.warning(
                "the optimizer trains %d parameters that LocalSteps was not given, one of shape %s, so they differ "
                "between ranks: call local.rebind(model) on every rank", len(strangers), tuple(strangers[0].shape),
            )  # fmt: skip

    def _reconcile_frozen(self, new: Mapping[str, Tensor]) -> list[str]:
        changed = self._frozen_edits.changed(self._parameters.frozen) | dict(new)
        reconcile(self.kvstore, changed)
        self._frozen_edits.accept(changed)
        return list(changed)

    def _tensors(self) -> dict[str, Tensor]:
        return {name: as_stored(tensor) for name, tensor in self._parameters.tensors.items()}


def _is_split(tensor: Tensor) -> bool:
    return is_sharded(tensor) and tensor.device_mesh.size() > 1


def _host_template(array: NDArray) -> Template:
    """Describe a CPU tensor of this array's shape and type. By default `torch.load` refuses NumPy arrays."""
    return Template(array.shape, array.dtype, "torch", "cpu")
