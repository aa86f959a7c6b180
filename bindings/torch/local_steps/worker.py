"""The part of `LocalSteps` in a process that is a worker of a store: the rounds, edits of the model, saved progress.

Methods that overwrite tensors of the model return their names, so that the leader can broadcast them to its followers.
"""

from __future__ import annotations

import copy
import logging
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

import msgspec
import numpy as np

from kvstore.bindings.torch.checkpoint.local_steps import PROGRESS
from kvstore.bindings.torch.checkpoint.registered import NamedTensors, RegisteredState
from kvstore.bindings.torch.edits import Edits
from kvstore.bindings.torch.local_steps.checks import CheckpointCheck, FrozenEditCheck, reconcile_frozen
from kvstore.bindings.torch.local_steps.final_state import FinalState
from kvstore.bindings.torch.local_steps.notices import NoticeBoard
from kvstore.bindings.torch.local_steps.optimizers import InnerOptimizers
from kvstore.bindings.torch.local_steps.recovery import RECOVERY, recover
from kvstore.bindings.torch.parameters import Change, Parameters, as_stored, is_sharded
from kvstore.bindings.torch.store import BindingKeys, broadcast_tensors
from kvstore.checkpoint.format import Checkpoint
from kvstore.errors import ConfigError
from kvstore.local_steps.diloco import LocalSteps as ArrayLocalSteps
from kvstore.local_steps.sampling.piggyback import LedgerPiggyback
from kvstore.local_steps.step_count import record_round, steps_after
from kvstore.shared_types import Key
from kvstore.store import KVStore
from kvstore.values.arrays import Template, like
from kvstore.values.dtypes import NDArray
from torch import Tensor, as_tensor, nn

log = logging.getLogger("kvstore")

_BYTE_COUNTERS = ("raw_bytes", "sent_bytes", "pulled_bytes")
_TRAINED_KEYS: WeakKeyDictionary[KVStore, set[str]] = WeakKeyDictionary()
"""The names of all parameters that have ever been trained on each store, which cannot delete a key."""


class WorkerStatus(msgspec.Struct, frozen=True):
    """The state of a worker that every process of its replica knows after each call."""

    steps: int = 0
    syncs_next: bool = False
    rounds: int = 0
    catch_ups: int = 0
    byte_counts: dict[str, int] = {}
    times_left_out: int = 0


class Worker:
    """The caller keeps `parameters` up to date, and reports changes of their structure to `rebind`."""

    def __init__(
        self,
        store: KVStore,
        parameters: Parameters,
        optimizers: InnerOptimizers,
        settings: Mapping[str, Any],
        *,
        sync_frozen: bool,
        detect_edits: bool,
    ) -> None:
        """Give the model rank 0's values, or those of a resumed job. `settings` are passed to `kvstore.LocalSteps`."""
        self.kvstore = store
        self._optimizers = optimizers
        self._parameters, self._settings = parameters, settings
        self._keys = BindingKeys(store, succeeds=True)
        self._keys.claim_optimizer()
        try:
            self._local = ArrayLocalSteps(store, self._tensors(), **settings)
        except BaseException:  # a refused setting must not keep the next `LocalSteps` from the store
            self._keys.release()
            raise
        self._local.recovery, self._times_left_out = RECOVERY, 0
        self.sample_rider: LedgerPiggyback | None = None
        _TRAINED_KEYS.setdefault(store, set()).update(parameters.tensors)
        self._was_sharded = any(map(_is_split, parameters.tensors.values()))
        self._just_resumed = self._loaded_checkpoint = bool(store.joined_at)
        self._warned_of_untracked = False
        self._byte_counts: dict[str, int] | None = None
        """Cached until the next round, with `_rounds`: the store takes too long to compute them in every step."""
        self._rounds = 0

        self._registered_state = RegisteredState(self._keys, parameters, replicated=False)
        excluded_keys = copy.copy(self._keys)
        excluded_keys.prefix = "kept state of excluded/"  # a numbering of its own, so that the script's does not shift
        self._excluded_state = RegisteredState(excluded_keys, parameters, replicated=False)
        if sync_frozen:
            broadcast_tensors(store, parameters.frozen)
            if isinstance(parameters.source, nn.Module):
                self._registered_state.add(parameters.source)  # its buffers
        board = NoticeBoard(store)  # also holds all workers until the slowest has received the model
        self._checkpoint_check = CheckpointCheck(store, board)
        self._frozen_check = FrozenEditCheck(store, board, parameters, detect_edits)
        self._final_state = FinalState(store, parameters)

        if (progress := self._registered_state.add_to_save(PROGRESS, self.progress)) is not None:
            self._restore_progress(progress)
        self._edits = Edits(parameters, resumed=self._just_resumed, enabled=detect_edits)
        self._edits.on_update = self._local.set_weights
        optimizers.observe(self._edits)
        self._registered_state.after_load(self._after_store_load)

    @property
    def steps(self) -> int:
        return self._local.steps

    @property
    def trained_names(self) -> list[str]:
        return list(self._parameters.tensors)

    def status(self) -> WorkerStatus:
        if self._byte_counts is None:
            total = self.kvstore.stats()["total"]
            self._rounds, self._byte_counts = self.kvstore.round, {name: total[name] for name in _BYTE_COUNTERS}
        return WorkerStatus(
            self.steps,
            self._local.syncs_next,
            self._rounds,
            self._local.catch_ups,
            self._byte_counts,
            self._times_left_out,
        )

    def register_state(self, stateful_objects: Iterable[Any], is_excluded_state: bool) -> bool:
        """Return whether they may have been loaded from a checkpoint."""
        (self._excluded_state if is_excluded_state else self._registered_state).add(*stateful_objects)
        return self._loaded_checkpoint or self.kvstore.replaces

    def share_samples(self, size: int, seed: int) -> None:
        rider = LedgerPiggyback(self.kvstore, size, seed, self._local.delay / self._local.sync_every)
        self._local.attach(rider)
        self.sample_rider = rider

    def step(self, has_registered_optimizer: bool) -> list[str]:
        first_after_resume, self._just_resumed = self._just_resumed, False
        if first_after_resume and not has_registered_optimizer:
            log.warning(
                "this worker's optimizer starts without state, and its learning-rate schedule restarts: "
                "local.register_state(optimizer, scheduler) includes them in checkpoints"
            )
        self._registered_state.release_checkpoints()
        self._excluded_state.release_checkpoints()
        self._warn_of_untracked_parameters()
        if self._local.syncs_next:
            return self._synchronize()
        self._local.step(self._tensors())
        updated = self._edits.take()
        return self.trained_names if first_after_resume else updated  # `Edits` may have undone updates after a resume

    def finish(self) -> list[str]:
        self._prepare_round()
        self._local.finish(self._tensors())
        self._recover_if_left_out()
        self.accept_weights()
        written = self._equalize()
        self._capture_registered_state()
        self._checkpoint_check.flush()
        return written

    def restart(self, steps: int) -> list[str]:
        self._checkpoint_check.flush()
        self.release_keys()
        self._edits.on_update = None
        del self._local  # frees its copies of the model first
        self._local = ArrayLocalSteps(self.kvstore, self._tensors(), **self._settings)
        if self.sample_rider is not None:
            self._local.attach(self.sample_rider)
        self._local.steps, self._local.recovery, self._local.times_left_out = steps, RECOVERY, self._times_left_out
        record_round(self.kvstore, steps)
        self._edits.on_update = self._local.set_weights
        self._accept_loaded_weights()
        return self._equalize()

    def detect_external_updates(self) -> list[str]:
        """Return the parameters that were loaded or reinitialized since the last step."""
        self._edits.detect(self._edits.optimized())
        return self._edits.take()

    def accept_weights(self) -> None:
        """Count all changes since `detect_external_updates` as training."""
        self._edits.accept(self._parameters.tensors)

    def set_weights(self) -> list[str]:
        self._edits.trust_next_edit()
        self.accept_weights()
        self._local.set_weights(self._tensors())
        return self.trained_names

    def rebind(self, change: Change) -> list[str]:
        """Exchange the parameters that the model has now."""
        is_split = any(map(_is_split, self._parameters.tensors.values()))
        if is_split and not self._was_sharded and self.kvstore.num_workers > 1:
            raise ConfigError("the model was sharded after LocalSteps was created: call fully_shard first")
        self._local.rebind(self._tensors())
        _TRAINED_KEYS[self.kvstore].update(change.defined)
        self._edits.accept(change.defined)
        self._edits.detect(change.replaced)
        reconcile_frozen(self.kvstore, change.frozen)
        self._frozen_check.accept(change.frozen)
        return [*self._parameters.tensors, *self._parameters.frozen]

    def close(self) -> None:
        """Leave the store to the next binding."""
        self._checkpoint_check.flush()
        self.release_keys(include_trained=True)
        self._keys.release()

    def release_keys(self, include_trained: bool = False) -> dict[Key, NDArray]:
        """Empty the keys of parameters that are no longer trained, and return their new values."""
        self._local.state_dict()  # waits for the rounds in flight
        names = sorted(_TRAINED_KEYS[self.kvstore].difference(() if include_trained else self._parameters.tensors))
        empty: dict[Key, NDArray] = {name: np.empty(0, np.float32) for name in names}
        if empty:
            self.kvstore.broadcast(list(empty), list(empty.values()))
        return empty

    def find_mismatch(self, trained_names: list[str]) -> str | None:
        """Return a parameter that is trained now but not among these, or one of these that the model lacks."""
        lacking = set(trained_names) - self._parameters.tensors.keys() - self._parameters.frozen.keys()
        return min(lacking | (self._parameters.tensors.keys() - set(trained_names)), default=None)

    def state_dict(self) -> dict[str, Any]:
        self._edits.detect(self._edits.optimized())
        state = self._local.state_dict()
        for part in ("sent", "loaded"):
            state[part] = {key: like(_host_template(array), array) for key, array in state[part].items()}
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._local.load_state_dict(state)
        self._edits.trust_next_edit()

    def progress(self) -> dict[str, Any]:
        """Return this worker's weights and `state_dict`. It waits for a round in flight."""
        state = self.state_dict()
        arrays = {part: list(state.pop(part).items()) for part in ("sent", "loaded")}  # names may look like numbers
        return {"counts": state, "arrays": arrays, "weights": NamedTensors(self._tensors).state_dict()}

    def checkpoint_id(self, progress: Mapping[str, Any]) -> str:
        """Return a text that is equal on all workers at this `progress`, and differs at other steps."""
        return f"{progress['counts']['checksum']} {'' if self._settings['balance'] else self.steps}"

    def announce_checkpoint(self, directory: Path) -> None:
        """Tell the other workers that this one saves now. A warning follows later if they have not saved too."""
        common_steps = 0 if self._settings["balance"] else self.steps
        self._checkpoint_check.note_checkpoint(directory, self.steps // self._local.sync_every, common_steps)

    def restore(self, progress: Mapping[str, Any]) -> None:
        """Continue from a result of `progress`, once the store has loaded the servers' state."""
        self._restore_progress(progress)
        self._accept_loaded_weights()

    def _synchronize(self) -> list[str]:
        """Take a step that begins or ends a round."""
        local = self._local
        self._prepare_round()
        self._frozen_check.before_round(self.steps // local.sync_every)
        local.step(self._tensors())
        self._recover_if_left_out()
        self.accept_weights()
        if self.steps % local.sync_every == 0:
            self._edits.end_window()
            self._capture_registered_state()
        completed_intervals = (self.steps - local.delay) // local.sync_every
        self._checkpoint_check.after_round(completed_intervals)
        return [*self._parameters.tensors, *self._frozen_check.after_round(completed_intervals)]

    def _recover_if_left_out(self) -> None:
        if self._local.times_left_out > self._times_left_out:
            self._times_left_out = self._local.times_left_out
            recover(self._parameters, self._optimizers)

    def _prepare_round(self) -> None:
        self._byte_counts = None
        self.detect_external_updates()
        self._local.frozen = {name for name, tensor in self._parameters.tensors.items() if not tensor.requires_grad}

    def _capture_registered_state(self) -> None:
        self._registered_state.round_ended()
        self._excluded_state.round_ended()

    def _equalize(self) -> list[str]:
        frozen = self._final_state.equalize()
        self._frozen_check.accept(self._parameters.frozen)
        self.detect_external_updates()  # this worker may have received weights that rank 0 had loaded
        return [*self._parameters.tensors, *frozen]

    def _restore_progress(self, progress: Mapping[str, Any]) -> None:
        arrays = {part: dict(pairs) for part, pairs in progress["arrays"].items()}
        self._local.load_state_dict(progress["counts"] | arrays)
        NamedTensors(self._tensors).load_state_dict(progress["weights"])

    def _accept_loaded_weights(self) -> None:
        self._edits.trust_next_edit()
        self.accept_weights()
        self._byte_counts, self._just_resumed = None, False

    def _after_store_load(self, checkpoint: Checkpoint) -> None:
        """Continue where this worker was when it saved, or else from the end of the checkpoint's last round."""
        progress = self._registered_state.saved_state(PROGRESS, checkpoint)
        if progress is None:
            weights = self.kvstore.pull(self.trained_names)
            tensors = list(zip(self._parameters.tensors, map(as_tensor, weights), strict=True))
            counts = {"steps": steps_after(self.kvstore, self.kvstore.round, self._local.sync_every)}
            progress = {"counts": counts, "arrays": {"sent": []}, "weights": {"tensors": tensors}}
        self.restore(progress)
        self._loaded_checkpoint = True

    def _warn_of_untracked_parameters(self) -> None:
        untracked = [tensor for tensor in self._edits.untracked if id(tensor) not in self._parameters.names]
        if untracked and not self._warned_of_untracked:
            self._warned_of_untracked = True
            log.warning(
                "the optimizer trains %d parameters that LocalSteps was not given, one of shape %s, so they differ "
                "between ranks. If the ranks share them, call local.rebind(model) on every rank. If each rank has its "
                "own, create LocalSteps with the whole model and name them in `exclude`, so that checkpoints have them",
                len(untracked), tuple(untracked[0].shape),
            )  # fmt: skip

    def _tensors(self) -> dict[str, Tensor]:
        return {name: as_stored(tensor) for name, tensor in self._parameters.tensors.items()}


def _is_split(tensor: Tensor) -> bool:
    return is_sharded(tensor) and tensor.device_mesh.size() > 1


def _host_template(array: NDArray) -> Template:
    """Describe a CPU tensor of this array's shape and type. By default `torch.load` refuses NumPy arrays."""
    return Template(array.shape, array.dtype, "torch", "cpu")
