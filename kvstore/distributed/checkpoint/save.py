"""Writes the checkpoints of `kv.save` and `save_optimizer_states` in a distributed job.

The lowest live rank writes the servers' state and replicated registered state to PATH. That file knows nothing of
chunks and servers, so it fits any number of them. Rank N writes its residuals and its own registered state to
PATH.rankN. `kvstore/checkpoint/layouts.py` says how an interrupted save leaves the previous checkpoint whole.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TypeVar

from kvstore.checkpoint.format import (
    USER_STATE,
    Checkpoint,
    SavedTable,
    new_save,
    read_header,
    rename,
    write_checkpoint,
)
from kvstore.checkpoint.layouts import RANKS_WITH_FILES, SavedFile, staged
from kvstore.checkpoint.state import note_rounds, save_state
from kvstore.distributed.checkpoint.server_state import read_states
from kvstore.distributed.checkpoint.worker_state import WORKERS, WorkerState, has_increments
from kvstore.errors import CheckpointError, ConfigError, KVStoreError
from kvstore.shared_types import SAVE_TOPIC, Key
from kvstore.values.progress import UserState
from kvstore.values.state import SERVER_INCREMENTS

log = logging.getLogger("kvstore")
T = TypeVar("T")


class Saver:
    """One rank's part in one collective `save`.

    Each step ends with an agreement of the ranks that are left, so a save has the same outcome on all of them.
    """

    def __init__(self, worker: WorkerState, push_error: KVStoreError | None = None) -> None:
        """Keep `worker`. `push_error` is the error of one of its earlier pushes, which fails the save on all ranks."""
        self._worker = worker
        self._push_error = push_error

    def save(self, path: Path, user_state: UserState) -> None:
        """Write the checkpoint to `path` together with the other ranks.

        All files are first staged under temporary names. Then the leader commits the shared file, and each rank its
        own. After a failure, the staged files are removed. If a rank is gone, the others save without its state.
        """
        rank = self._worker.rank
        saved = SavedFile(path)
        error_context = f"{path} was not saved"

        # The leader's rename commits the save, so errors after it get another context.
        try:
            while not self._stage(saved, user_state, error_context):
                pass
            self._on_leader(error_context, lambda: rename(staged(path), path))
            error_context = f"{path} was saved, but an older file may remain next to it"
            self._step(error_context, lambda: self._commit_own(saved))
        except KVStoreError as error:
            with suppress(CheckpointError):
                # After a failure that all ranks know of, no rank commits any more.
                if isinstance(error, CheckpointError) and not saved.commit_worker(rank):
                    _remove(staged(saved.worker_file(rank)))
                if self._worker.leads:
                    _remove(staged(path))
            raise

        # A rank that is gone has probably had state if the others have.
        missing = sorted(set(range(self._worker.num_workers)) - set(self._worker.live))
        if missing and self._worker.leads and (saved.ranks() or self._worker.codec_states(increments=True)):
            log.warning(
                "%s is incomplete: it has the weights, but not the residuals and local state of ranks %s, because a "
                "worker had left or was lost. For an exact resume, call save on every rank",
                saved,
                missing,
            )

    def save_servers(self, path: Path, writes: bool) -> Checkpoint:
        """Write the servers' state to `path` if this rank `writes`, and return this rank's codec state and rounds.

        This is not a collective. No round can complete without this rank, so the servers' state is stable.
        """
        worker = self._worker
        if writes:
            save_state(path, self._server_state(rounds_are_complete=True), worker.settings.optimizer())
        return Checkpoint(worker.codec_states(worker.all_live), rounds=worker.rounds())

    def save_optimizer(self, path: str, dump_optimizer: bool) -> None:
        """Have the leader write the optimizer's name, state and update counts to `path`.

        All ranks call this, and a failure of the leader is raised on all of them.

        With `dump_optimizer`, its settings are included. Raise ConfigError if no optimizer is set.
        """

        def write() -> None:
            """Read the optimizer's state from the servers, and write the file."""
            spec = self._worker.settings.optimizer()
            checkpoint, _ = self._read_states(values=False)
            if spec is None and not any(map(checkpoint.has_own_optimizer, checkpoint.tables)):
                raise ConfigError("save_optimizer_states: no optimizer is set; call set_optimizer first")

            # Without `dump_optimizer`, the optimizers of row-sparse keys keep only their names too.
            for key, table in [] if dump_optimizer else checkpoint.tables.items():
                checkpoint.tables[key] = SavedTable(None, table.optimizer_name)
            save_state(path, checkpoint, spec, dump_optimizer)

        error_context = f"{path} was not saved"
        self._step(error_context, lambda: None)  # The ranks agree on their leader.
        self._on_leader(error_context, write)

    def _step(self, context: str, action: Callable[[], T]) -> dict[int, T]:
        """Run `action` on all ranks that are left, and return its results by rank. Those ranks become `live`.

        A failure on any rank is raised on all, and `context` is added to the errors of the others.
        """

        def run() -> tuple[int, T]:
            """Return this rank, and the result of `action`."""
            if self._push_error is not None:
                raise self._push_error
            return self._worker.rank, action()

        results = dict(self._worker.settings.group.run_on_all_ranks(run, SAVE_TOPIC, context))
        self._worker = replace(self._worker, live=tuple(sorted(results)))
        return results

    def _on_leader(self, context: str, action: Callable[[], None]) -> None:
        """Run `action` on the leader while the others wait. Raise on all ranks if it fails, or the leader is lost."""
        leader = min(self._worker.live)
        if leader not in self._step(context, action if self._worker.leads else lambda: None):
            raise CheckpointError(f"{context}: worker {leader} was lost while it wrote the file. Save again")

    def _stage(self, saved: SavedFile, user_state: UserState, context: str) -> bool:
        """Stage the shared file and each rank's own. Return False if a rank was lost meanwhile, which outdates them."""
        has_file = self._step(context, self._has_own_file)
        ranks_with_files = [rank for rank in has_file if has_file[rank]]
        self._step(context, lambda: self._stage_shared(saved, user_state, ranks_with_files))
        if len(self._worker.live) == len(has_file):
            self._step(context, lambda: self._stage_own(saved))
        return len(self._worker.live) == len(has_file)

    def _has_own_file(self) -> bool:
        """Return whether this rank is certain to write a file of its own, even if other ranks are gone."""
        return bool(self._worker.codec_states(increments=False)) or self._worker.registry.has_own_state

    def _stage_shared(self, saved: SavedFile, user_state: UserState, ranks_with_files: list[int]) -> None:
        """On the leader, write the servers' state, user state and replicated state to the staged shared file.

        Every rank first commits its own file that an interrupted earlier save has left staged.
        """
        worker = self._worker

        # Every rank first completes an earlier save that was interrupted at its very end.
        saved.commit_worker(worker.rank)

        if worker.leads:
            checkpoint = self._server_state()
            checkpoint.extra[USER_STATE] = user_state
            if ranks_with_files:
                checkpoint.extra[RANKS_WITH_FILES] = ranks_with_files
            checkpoint.registered = worker.registry.states(replicated=True)
            save_state(staged(saved.path), checkpoint, worker.settings.optimizer())

    def _stage_own(self, saved: SavedFile) -> None:
        """Write this rank's codec and registered state to its staged file, or remove that file if it has none."""
        worker = self._worker
        arrays = worker.codec_states(worker.all_live)
        registered = worker.registry.states(replicated=False)
        file = staged(saved.worker_file(worker.rank))
        if arrays or registered:
            # The save ID ties this rank's file to the shared file.
            save_id = read_header(staged(saved.path)).save
            write_checkpoint(file, Checkpoint(arrays, rounds=worker.rounds(), save=save_id, registered=registered))
        else:
            _remove(file)

    def _commit_own(self, saved: SavedFile) -> None:
        """Give this rank's staged file its final name, or remove its older file if it staged none.

        The leader also removes the outdated files of the ranks that are gone.
        """
        worker = self._worker
        if not saved.commit_worker(worker.rank):
            _remove(saved.worker_file(worker.rank))
        if worker.leads and not worker.all_live:
            for rank in set(range(worker.num_workers)).difference(worker.live, saved.ranks()):
                _remove(saved.worker_file(rank))

    def _read_states(self, values: bool) -> tuple[Checkpoint, dict[Key, set[int]]]:
        """Read the state of all keys from the servers with `read_states`, and show the progress."""
        calls = self._worker.calls
        keys = self._worker.keys.values()
        with calls.reporting_progress("saving keys", sum(key.nbytes for key in keys)):
            return read_states(calls, keys, values, self._worker.all_live)

    def _server_state(self, rounds_are_complete: bool = False) -> Checkpoint:
        """Read all values and optimizer state from the servers, and return them as a checkpoint with a new save ID.

        If a worker is gone, sums of increments are dropped, and keys that differ in their rounds are recorded. With
        `rounds_are_complete`, keys may differ only by design, as fragments and later runs do, so that is recorded only
        if the chunks of one key differ.
        """
        checkpoint, rounds = self._read_states(values=True)
        checkpoint.save = new_save()
        checkpoint.rounds = self._worker.rounds()

        if not self._worker.all_live:
            # Sums of increments are useless without the lost rank's state.
            for arrays in checkpoint.arrays.values():
                for name in [name for name in arrays if name.startswith(SERVER_INCREMENTS)]:
                    del arrays[name]
            if not rounds_are_complete or any(len(chunk_rounds) > 1 for chunk_rounds in rounds.values()):
                note_rounds(checkpoint, rounds)
        elif any(map(has_increments, checkpoint.arrays.values())):
            # Record the number of workers, because `load` can continue these sums only with the same number.
            checkpoint.extra[WORKERS] = self._worker.num_workers

        return checkpoint


def _remove(file: Path) -> None:
    """Delete `file` if it exists, and raise CheckpointError if that fails."""
    try:
        file.unlink(missing_ok=True)
    except (OSError, ValueError) as error:
        raise CheckpointError(f"{file}, from an earlier save, cannot be removed: {error}", path=str(file)) from error
