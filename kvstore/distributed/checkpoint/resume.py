"""`--resume` in a distributed job: restores each key from the checkpoint as the script creates it.

The script is the one that began the training. Only rank 0 reads the servers' state. It replaces the values that the
script passes to `init`, or to the first `broadcast` of a key. The optimizer's state and the float32 master values
follow once the script has set its optimizer. No round can complete before that, since it needs rank 0's push. Keys that
were never pushed, or that only hold a sum of gradients, get the script's values. A saved key stays in the job's
periodic checkpoints even if the script has yet to initialize or push it.

Each rank also reads its own file, with its residuals and registered state, if there is one.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec
import numpy as np

from kvstore.checkpoint.format import Checkpoint
from kvstore.checkpoint.layouts import SavedFile, Source, read_for_resume
from kvstore.checkpoint.periodic import CapturedChunk, WorkerFile
from kvstore.checkpoint.state import check_trainable, convert_global_weights, make_dense, own_optimizers, share_of
from kvstore.distributed.checkpoint.restore import Restorer, extents
from kvstore.distributed.checkpoint.server_state import KeyState
from kvstore.distributed.checkpoint.worker_state import WorkerState, codec_state
from kvstore.distributed.key import DistKey
from kvstore.errors import CheckpointError, MismatchError
from kvstore.group.mismatch import NEW_TRAINING_ADVICE, RESUME_ADVICE, accepts_mismatch
from kvstore.optimizer.spec import Optimizer, OptimizerSpec, create_optimizer, with_learning_rate
from kvstore.piggyback import is_piggyback_key
from kvstore.shared_types import Key
from kvstore.values.arrays import check_match, host_view
from kvstore.values.state import OPTIMIZER, VALUE, Arrays, below, prefixed

log = logging.getLogger("kvstore")


@dataclass
class _Table:
    """A row-sparse key that is being resumed, with its saved `optimizer` and its `saved` state.

    `is_set` is true once the servers have both.
    """

    key: DistKey
    optimizer: OptimizerSpec
    saved: Checkpoint
    is_set: bool = False


class Resumption:
    """Restores a resumed job's keys and optimizers as the script creates them, and holds the unrestored state."""

    def __init__(
        self, worker: WorkerState, source: Source, own_file: WorkerFile | None, is_named: bool, is_elastic: bool
    ) -> None:
        """Read the checkpoint: the servers' state on rank 0, and this rank's own file, or `own_file` in its place.

        Raise CheckpointError if the servers' state cannot be read, or if a file of `save` is missing in a job with
        fixed workers. Any other worker's file may have been lost with its machine, which only leads to a later warning.
        `is_named` says that `--resume` names the checkpoint.
        """
        self._is_named = is_named
        self.restorer = Restorer(worker, source)
        self._name = str(source)
        self._settings = worker.settings
        self._registry = worker.registry

        self.restorer.read_own(required=False, file=own_file)
        if isinstance(source, SavedFile) and not is_elastic:
            self.restorer.require_own_files()
        self._saved = read_for_resume(source) if worker.rank == 0 else Checkpoint()

        # Move the registered state to the registry, so that each state is freed once it is claimed.
        self._registry.unclaimed = self._saved.registered | self.restorer.own.registered
        self._saved.registered = {}
        self.restorer.own.registered = {}

        if isinstance(source, SavedFile) and not (self.restorer.own.save or self.restorer.own_file_problem):
            file = source.worker_file(worker.rank)
            self.restorer.own_file_problem = f"{file} is missing or belongs to a different save"
        if worker.rank == 0:
            self.restorer.warn_of_absent_ranks()

        self._optimizer: Optimizer[Any] | None = None
        self._waiting: dict[Key, DistKey] = {}
        """The keys that have their values, but whose remaining state waits for the script to set an optimizer."""
        self._restored: list[tuple[DistKey, Arrays]] = []
        """The restored optimizer state, kept until the first push, because a script may set the optimizer again."""
        self._tables: dict[Key, _Table] = {}
        """The row-sparse keys that had their own optimizer. They are kept until the first push."""
        self._unsaved: set[Key] = set()
        """The trainable keys that the script has created, but that the checkpoint lacks."""
        self._has_pushed = False
        self.restored_keys: set[Key] = set()
        """The keys whose saved state this rank has sent to the servers."""
        self._uninitialized: list[CapturedChunk] = []
        """The saved keys that the script had not initialized at its first push."""

    def uninitialized_chunks(self) -> list[CapturedChunk]:
        """Return the saved state of the keys that the script has yet to initialize, for a periodic checkpoint."""
        self._uninitialized = [chunk for chunk in self._uninitialized if chunk.key not in self.restored_keys]

        # Until the script sets its optimizer, the servers refuse checkpoints, which would lack the waiting keys.
        return [] if self._waiting else self._uninitialized

    def values(self, keys: Sequence[DistKey]) -> dict[DistKey, Any]:
        """Return the saved value of each of the new `keys` that the checkpoint has.

        The values come from the checkpoint in memory, which only rank 0 has read, so other ranks get an empty dict.
        Saved values that the script now defines in another form are first converted in place.

        Raises:
            ArrayError: A key has another shape or dtype in the checkpoint.
        """
        # Convert the saved values that the script now defines in another form, such as a table that has become dense.
        saved = self._saved.arrays
        for key in keys:
            if key.key in self._saved.tables and not key.template.row_sparse:
                make_dense(self._name, self._saved, key.key)
        check_trainable(self._name, self._saved, [key.key for key in keys if key.trainable])
        convert_global_weights(self._saved, extents(keys))

        saved_values = {key: saved[key.key][VALUE] for key in keys if VALUE in saved.get(key.key, ())}
        for key, value in saved_values.items():
            stand_in = np.broadcast_to(np.zeros((), value.dtype), value.shape)  # This stand-in avoids reading a table.
            check_match(key.template, stand_in, key.key, f"the value in {self._name}")
        return saved_values

    def restore(self, values: Mapping[DistKey, Any]) -> None:
        """Restore the residuals of new keys, and send their saved state to the servers.

        `values` has the initial value of each new key. If the checkpoint has an optimizer that the script has not set
        yet, the servers' state waits for `set_optimizer`.

        Raises:
            CheckpointError: The saved state belongs to another optimizer.
        """
        # A key with its own optimizer waits in `_tables` for that one. Other saved keys wait for the store's optimizer.
        for key, value in values.items():
            self.restorer.restore_encoder(key.encoder, increments=False)
            if self._saved.has_own_optimizer(key.key) and key.key in self._saved.arrays:
                spec = own_optimizers(self._name, self._saved)[key.key].spec
                self._tables[key.key] = _Table(key, spec, share_of(self._saved, [key.key], own=True))
                del self._saved.arrays[key.key]
            elif key.key in self._saved.arrays:
                self._waiting[key.key] = key
                if not key.template.row_sparse:
                    self._saved.arrays[key.key].setdefault(VALUE, host_view(value, key.key))
            elif key.trainable and not is_piggyback_key(key.key):
                self._unsaved.add(key.key)

        # If the checkpoint has an optimizer, `set_optimizer` calls this method again to send the waiting keys.
        if self._optimizer is None and self._saved.optimizer is not None:
            return
        keys = list(self._waiting.values())
        self.restorer.check_optimizer_state(share_of(self._saved, list(self._waiting)), keys, self._optimizer)
        self._write(keys, map(self._take_saved, keys))

    def _take_saved(self, key: DistKey) -> Arrays:
        """Remove a waiting key's arrays from the checkpoint, and return those that the servers still need.

        That is only the optimizer's state if the key has nothing else but its value, and otherwise all arrays.

        Until the first push, the optimizer's state is also kept in `_restored`.
        """
        del self._waiting[key.key]
        arrays = self._saved.arrays.pop(key.key)
        state = prefixed(OPTIMIZER, below(OPTIMIZER, arrays))
        if not self._has_pushed:
            self._restored.append((key, state))

        # The servers already have the value. It is sent again only with arrays that are set together with it.
        return state if arrays.keys() == {VALUE, *state} else arrays

    def _write(self, keys: Sequence[DistKey], arrays: Iterable[Arrays]) -> None:
        """Send each key's `arrays` to the servers, with its saved update count and its round offset."""
        states = (
            KeyState(key, key_arrays, self._saved.steps[key.key], key.encoder.earlier)
            for key, key_arrays in zip(keys, arrays, strict=True)
        )
        self.restorer.write_keys(keys, states)
        self.restored_keys.update(key.key for key in keys)

    def set_optimizer(self, spec: OptimizerSpec, table: Key | None = None, is_new_rate: bool | None = None) -> None:
        """Give the saved state and learning rate to the optimizer that the script has just set.

        `table` names a row-sparse key if `spec` is that key's own optimizer. An optimizer that is set again before the
        first push gets the state again, if it has the same rule. `is_new_rate` is for `_restore_rate`.

        Raises:
            CheckpointError: The checkpoint has the state of another optimizer.
        """
        if table is not None:
            self._set_own_optimizer(spec, table, is_new_rate)
        if table is not None or self._saved.optimizer is None:
            return

        # The script has set an optimizer before. Until the first push, one with the same rule gets the state again.
        if self._optimizer is not None:
            if self._has_pushed or spec.name != self._saved.optimizer_name:
                return  # A later optimizer begins with fresh state, as in any job.
            self._write([key for key, _ in self._restored], [state for _, state in self._restored])
            if spec.params["learning_rate"] != self._optimizer.spec.params["learning_rate"]:
                return  # The script has changed the learning rate since, and its choice wins.

        # With the optimizer known, `restore` sends the state of the keys that were waiting for it.
        self._optimizer = create_optimizer(spec)
        try:
            self.restore({})
        except CheckpointError:
            self._optimizer = None
            raise
        self._restore_rate(spec, msgspec.convert(self._saved.optimizer, OptimizerSpec), is_new_rate)

    def _set_own_optimizer(self, spec: OptimizerSpec, key: Key, is_new_rate: bool | None) -> None:
        """Give the saved state and learning rate of one row-sparse key to its own new optimizer, `spec`.

        This does nothing for a key without saved state, or if its state was already set and `spec` has another rule
        than the saved optimizer.
        """
        # This key no longer takes state from the store's optimizer.
        self._restored = [(waiting, state) for waiting, state in self._restored if waiting.key != key]
        if (waiting := self._waiting.pop(key, None)) is not None:  # It was saved with the store's optimizer.
            saved = msgspec.convert(self._saved.optimizer, OptimizerSpec)
            self._tables[key] = _Table(waiting, saved, share_of(self._saved, [key]))
            del self._saved.arrays[key]

        # Once the table's state is set, a further optimizer gets it again only if it has the same rule.
        table = self._tables.get(key)
        if table is not None and (not table.is_set or spec.name == table.optimizer.name):
            self._write_table(table, spec)
            self._restore_rate(spec, table.optimizer, is_new_rate, key)

    def _write_table(self, table: _Table, spec: OptimizerSpec) -> None:
        """Check a table's saved optimizer state against `spec`, send it to the servers, and mark the table as set."""
        key = table.key
        self.restorer.check_optimizer_state(table.saved, [key], create_optimizer(spec))
        state = {name: array for name, array in table.saved.arrays[key.key].items() if name != VALUE}
        self._write([key], [state])
        table.is_set = True

    def _restore_rate(
        self, spec: OptimizerSpec, saved: OptimizerSpec, is_new: bool | None, key: Key | None = None
    ) -> None:
        """Set the saved learning rate and multipliers on the servers, since the training may have changed them.

        The script's stay if they are new: if the checkpoint's script began with others. None means that the checkpoint
        does not tell. The rate of an optimizer with a schedule is left alone.
        """
        rate = None if spec.schedule is not None else float(saved.params["learning_rate"])
        if is_new or with_learning_rate(spec, rate, saved.lr_mult) == spec:
            return

        text = "resuming with the learning rate from %s: %s, with multipliers %s. Call set_learning_rate to change it"
        log_outcome = log.warning if is_new is None else log.info
        log_outcome(text, self._name, rate, saved.lr_mult)
        self._settings.set_learning_rate(rate, saved.lr_mult, key)

    def restore_optimizer_settings(self) -> None:
        """Install the saved optimizer in place of the script's, if both have the same rule. Call this before `init`.

        Nothing happens if the settings are equal, before the script has set an
        optimizer, or after the first push.
        """
        if self._optimizer is None or self._has_pushed or self._optimizer.spec.name != self._saved.optimizer_name:
            return

        saved = create_optimizer(msgspec.convert(self._saved.optimizer, OptimizerSpec))
        if saved.spec != self._optimizer.spec:
            log.info("resuming with the optimizer settings from %s: %s", self._name, saved.spec.params)
            self._settings.restore_optimizer(saved.spec)
            self._optimizer = saved

    def before_push(self, pushed: Sequence[DistKey]) -> None:
        """Finish resuming at the first push, and refuse a push that would lose the checkpoint's weights.

        Tables whose optimizer the script has not set get their saved one. At a key's second push, this warns if its
        residual was lost with this worker's file.

        Raises:
            CheckpointError: The script has set no optimizer for a key that was trained by one.
            MismatchError: The script trains other keys than the checkpoint has.
        """
        if self.restorer.own_file_problem and any(key.round == 1 and codec_state(key, False) for key in pushed):
            self.restorer.warn_of_own_file()

        # Without an optimizer, the servers store the sum of the pushes in place of the value.
        if self._waiting and self._optimizer is None:
            for key in pushed:
                if key.trainable and key.key in self._waiting and self._saved.steps[key.key]:
                    raise CheckpointError(
                        f"{self._name} has trained key {key.key!r} with the optimizer {self._saved.optimizer_name!r}, "
                        f"but no optimizer is set, so this push would overwrite it: call set_optimizer first"
                        f"{NEW_TRAINING_ADVICE}",
                        key=key.key,
                    )
        if self._has_pushed:
            return

        self._keep_uninitialized()
        for name, table in self._tables.items():
            if not table.is_set:  # Without its optimizer, the first sum would overwrite the table.
                log.info("key %r gets its saved optimizer %r from %s", name, table.optimizer.name, self._name)
                self._settings.restore_optimizer(table.optimizer, name)
                self._write_table(table, table.optimizer)

        # From here on, a new optimizer begins with fresh state, so the saved state can be freed.
        self._has_pushed = True
        self._restored = []
        self._tables = {}
        self._registry.report_unclaimed(self._name)

    def _keep_uninitialized(self) -> None:
        """Keep the saved weights that the script has not initialized for later checkpoints, since it may still do so.

        Raise MismatchError if the script has other weights instead.
        """
        # An earlier training run leaves its keys empty.
        saved = self._saved
        uninitialized = {
            key: arrays
            for key, arrays in saved.arrays.items()
            if VALUE in arrays and arrays[VALUE].size and key not in self._waiting
        }
        if uninitialized and self._unsaved and not (self._is_named or accepts_mismatch()):
            names = ", ".join(sorted(map(repr, uninitialized))[:5])
            raise MismatchError(
                f"{self._name} has {len(uninitialized)} keys that the script has not initialized: {names}. It lacks "
                f"the script's {min(map(repr, self._unsaved))}{RESUME_ADVICE}"
            )

        # Tables are read into memory, because their file may be pruned.
        self._uninitialized = [
            CapturedChunk(
                key=key,
                shape=arrays[VALUE].shape,
                start=0,
                step=saved.steps[key],
                arrays={name: np.asarray(array).reshape(-1) for name, array in arrays.items()},
                table=saved.tables.get(key),
                trainable=key not in saved.untrainable,
            )
            for key, arrays in uninitialized.items()
            if not is_piggyback_key(key)
        ]
