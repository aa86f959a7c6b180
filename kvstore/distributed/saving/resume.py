"""How a job that `launch --resume` started goes on: keys get what the snapshot has of them as the script makes them.

The script is the one that began the training. Rank 0 alone reads the snapshot, and gives the servers its values in
place of those that the script gives to `init`, or to the first `broadcast` of a key. The optimizer's state and its
full-precision master values follow once the script has set its optimizer. No round can complete before that, since it
needs rank 0's push. A snapshot has no value for keys that were never pushed, or that only hold a sum of gradients:
these get the script's values.

Each rank also reads its own file of the snapshot, with its residuals, if there is one.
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
from kvstore.checkpoint.state import check_states, filled_encoder, make_dense, own_optimizers, share_of
from kvstore.distributed.calls import Calls
from kvstore.distributed.key import DistKey
from kvstore.distributed.saving.checkpoint import accumulates, unsent_arrays
from kvstore.distributed.saving.chunk_states import KeyState, write_states
from kvstore.distributed.settings import JobSettings
from kvstore.errors import CheckpointError
from kvstore.optimizer.spec import Optimizer, OptimizerSpec, create_optimizer, with_learning_rate
from kvstore.terms import Key
from kvstore.values.arrays import check_match, host_view
from kvstore.values.dtypes import NDArray
from kvstore.values.state import CODEC, OPTIMIZER, VALUE, Arrays, below, prefixed

log = logging.getLogger("kvstore")


@dataclass
class _Table:
    """A row-sparse key, its saved optimizer and that optimizer's state; `is_set` once the servers have both."""

    key: DistKey
    optimizer: OptimizerSpec
    saved: Checkpoint
    is_set: bool = False


class Resumption:
    """Holds what the job has not taken from the snapshot yet. Each rank has its file, and rank 0 the servers' too."""

    def __init__(self, snapshot: Source, calls: Calls, settings: JobSettings, rank: int, num_workers: int) -> None:
        """Read the snapshot. Raises CheckpointError."""
        self._name = str(snapshot)
        self._calls = calls
        self._settings = settings
        self._saved = read_for_resume(snapshot) if rank == 0 else Checkpoint()
        self._rank = rank
        self._per_rank: dict[Key, Arrays] = {}
        self._own_state: dict[str, NDArray] = {}
        self._why_no_file = ""
        """Why this rank's file could not be read. It is logged once, and only if the rank needs that file."""
        try:
            own = snapshot.read_worker(rank)
            self._per_rank, self._own_state = own.arrays, own.registered
            if isinstance(snapshot, SavedFile) and not own.save:
                self._why_no_file = f"{snapshot.worker_file(rank)} is missing or belongs to a different save"
                self._own_state = self._saved.registered  # a local store has it in the same file
        except CheckpointError as error:
            self._why_no_file = str(error)
        if rank == 0 and (absent := sorted(snapshot.ranks() - set(range(num_workers)))):
            log.warning("this job has no ranks %s: their residuals and local state in %s are lost", absent, snapshot)
        self._optimizer: Optimizer[Any] | None = None
        self._made: dict[Key, DistKey] = {}
        """Keys that have their values, but wait for an optimizer."""
        self._restored: list[tuple[DistKey, Arrays]] = []
        """Optimizer state, kept until the first push: torch's `Trainer` resets it once it knows the batch size."""
        self._tables: dict[Key, _Table] = {}
        """Row-sparse keys that had their own optimizer, until the first push."""
        self._has_pushed = False

    def kept_state(self, name: str, replicated: bool) -> NDArray | None:
        """Return the bytes that a binding saved under this name by `DistStore.keep`, or None."""
        if not replicated and name not in self._own_state:
            self._warn_of_missing_file()
        return (self._saved.registered if replicated else self._own_state).pop(name, None)

    def optional_state(self, name: str) -> NDArray | None:
        """Return bytes of this rank that only a file of `save` has, or None."""
        return self._own_state.pop(name, None)

    def values(self, keys: Sequence[DistKey]) -> dict[DistKey, Any]:
        """Return the values with which new keys go on, of those that the snapshot has.

        Raises:
            ArrayError: a key has another shape or dtype there.
        """
        saved = self._saved.arrays
        for key in keys:
            if key.key in self._saved.tables and not key.template.row_sparse:
                make_dense(self._name, self._saved, key.key)
        found = {key: saved[key.key][VALUE] for key in keys if VALUE in saved.get(key.key, ())}
        for key, value in found.items():
            extent = np.broadcast_to(np.zeros((), value.dtype), value.shape)  # a table is not read for this check
            check_match(key.template, extent, key.key, f"the value in {self._name}")
        return found

    def restore(self, values: Mapping[DistKey, Any]) -> None:
        """Restore the residuals of new keys, and their state on the servers unless its optimizer is not set yet.

        Raises:
            CheckpointError: it is the state of another optimizer.
        """
        for key, value in values.items():
            unsent = {name.removeprefix(CODEC): array for name, array in self._per_rank.pop(key.key, {}).items()}
            filled_encoder(self._name, key.encoder, {name: unsent[name] for name in unsent if not accumulates(name)})
            if self._saved.has_own_optimizer(key.key) and key.key in self._saved.arrays:
                spec = own_optimizers(self._name, self._saved)[key.key].spec
                self._tables[key.key] = _Table(key, spec, share_of(self._saved, [key.key], own=True))
                del self._saved.arrays[key.key]
            elif key.key in self._saved.arrays:
                self._made[key.key] = key
                if not key.template.row_sparse:
                    self._saved.arrays[key.key].setdefault(VALUE, host_view(value, key.key))
        if self._optimizer is None and self._saved.optimizer is not None:
            return
        part = Checkpoint(
            arrays={key: self._saved.arrays[key] for key in self._made},
            steps={key: self._saved.steps[key] for key in self._made}, optimizer_name=self._saved.optimizer_name,
        )  # fmt: skip
        extents = {key: (made.template.shape, made.dtype) for key, made in self._made.items()}
        check_states(self._name, part, extents, self._optimizer)
        keys = list(self._made.values())
        with self._calls.showing("restoring keys", sum(key.nbytes for key in keys)):
            self._write(keys, map(self._take_saved, keys))

    def _take_saved(self, key: DistKey) -> Arrays:
        del self._made[key.key]
        arrays = self._saved.arrays.pop(key.key)
        state = prefixed(OPTIMIZER, below(OPTIMIZER, arrays))
        if not self._has_pushed:
            self._restored.append((key, state))
        # The servers have the value. It is sent again only with arrays that are set together with it.
        return state if arrays.keys() == {VALUE, *state} else arrays

    def _write(self, keys: Sequence[DistKey], arrays: Iterable[Arrays]) -> None:
        states = (
            KeyState(key, own, self._saved.steps[key.key], key.encoder.earlier)
            for key, own in zip(keys, arrays, strict=True)
        )
        write_states(self._calls, keys, states)

    def set_optimizer(self, spec: OptimizerSpec, table: Key | None = None) -> None:
        """The script has set its optimizer: it goes on with the state and the learning rate that the snapshot has.

        Raises:
            CheckpointError: it is not the one that the snapshot has the state of.
        """
        if table is not None:
            self._set_own_optimizer(spec, table)
        if table is not None or self._saved.optimizer is None:
            return
        if self._optimizer is not None:
            if self._has_pushed or spec.name != self._saved.optimizer_name:
                return  # a later optimizer begins with fresh state, as in any job
            self._write([key for key, _ in self._restored], [state for _, state in self._restored])
            if spec.params["learning_rate"] != self._optimizer.spec.params["learning_rate"]:
                return  # the script has changed the learning rate since, and its choice wins
        self._optimizer = create_optimizer(spec)
        try:
            self.restore({})
        except CheckpointError:
            self._optimizer = None
            raise
        self._restore_rate(spec, msgspec.convert(self._saved.optimizer, OptimizerSpec))

    def _set_own_optimizer(self, spec: OptimizerSpec, key: Key) -> None:
        """`set_optimizer` for the optimizer of one row-sparse key."""
        self._restored = [(made, state) for made, state in self._restored if made.key != key]
        if (waiting := self._made.pop(key, None)) is not None:  # it was saved with the store's optimizer
            saved = msgspec.convert(self._saved.optimizer, OptimizerSpec)
            self._tables[key] = _Table(waiting, saved, share_of(self._saved, [key]))
            del self._saved.arrays[key]
        table = self._tables.get(key)
        if table is not None and (not table.is_set or spec.name == table.optimizer.name):
            self._write_table(table, spec)
            self._restore_rate(spec, table.optimizer, key)

    def _write_table(self, table: _Table, spec: OptimizerSpec) -> None:
        key = table.key
        check_states(self._name, table.saved, {key.key: (key.template.shape, key.dtype)}, create_optimizer(spec))
        arrays = {name: array for name, array in table.saved.arrays[key.key].items() if name != VALUE}
        with self._calls.showing("restoring keys", key.nbytes * len(arrays)):
            self._write([key], [arrays])
        table.is_set = True

    def _restore_rate(self, spec: OptimizerSpec, saved: OptimizerSpec, key: Key | None = None) -> None:
        rate = None if spec.schedule is not None else float(saved.params["learning_rate"])
        if with_learning_rate(spec, rate, saved.lr_mult) != spec:
            log.warning(
                "resuming with the learning rate from %s: %s, with multipliers %s. Call set_learning_rate to change "
                "it",
                self._name, rate, saved.lr_mult,
            )  # fmt: skip
            self._settings.set_learning_rate(rate, saved.lr_mult, key)

    def restore_optimizer_settings(self) -> None:
        """Install the snapshot's optimizer in place of the script's, if it has the same rule. Call it before `init`."""
        if self._optimizer is None or self._has_pushed or self._optimizer.spec.name != self._saved.optimizer_name:
            return
        saved = create_optimizer(msgspec.convert(self._saved.optimizer, OptimizerSpec))
        if saved.spec != self._optimizer.spec:
            log.warning("resuming with the optimizer settings from %s: %s", self._name, saved.spec.params)
            self._settings.restore_optimizer(saved.spec)
            self._optimizer = saved

    def check_complete(self, pushed: Iterable[DistKey]) -> None:
        """Warn at the first push of what the script has not made, and at the second of residuals that were lost."""
        if self._why_no_file and any(key.round == 1 and unsent_arrays(key, False) for key in pushed):
            self._warn_of_missing_file()
        if self._has_pushed:
            return
        for name, table in self._tables.items():
            if not table.is_set:  # without its optimizer, the first sum would overwrite the table
                log.warning("key %r keeps the optimizer %r that it has in %s", name, table.optimizer.name, self._name)
                self._settings.restore_optimizer(table.optimizer, name)
                self._write_table(table, table.optimizer)
        self._has_pushed, self._restored, self._tables = True, [], {}
        if self._optimizer is None and self._saved.optimizer is not None:
            log.warning(
                "%s contains the state of the optimizer %r, but no optimizer is set",
                self._name,
                self._saved.optimizer_name,
            )
        if left_state := self._saved.registered.keys() | self._own_state.keys():
            text = (
                "%s contains the state of %d more objects than the script has registered: call register_state as in "
                "the run that saved it"
            )
            log.warning(text, self._name, len(left_state))
        if left := (self._saved.arrays.keys() | self._per_rank.keys()) - self._made.keys():
            named = ", ".join(sorted(map(repr, left))[:5])
            log.warning(
                "%s has %d keys that the script has not initialized: %s. Were they renamed?",
                self._name,
                len(left),
                named,
            )

    def _warn_of_missing_file(self) -> None:
        if self._why_no_file:
            text = "rank %d is resuming without its local state (residuals, buffers, local optimizer state): %s"
            log.warning(text, self._rank, self._why_no_file)
            self._why_no_file = ""
