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

from kvstore.checkpoint.format import (
    USER_STATE,
    Checkpoint,
    SavedTable,
    new_save,
    read_header,
    rename,
    write_checkpoint,
)
from kvstore.checkpoint.layouts import SavedFile, staged
from kvstore.checkpoint.state import note_rounds, save_state
from kvstore.distributed.checkpoint.server_state import read_states
from kvstore.distributed.checkpoint.worker_state import WORKERS, WorkerState, has_increments
from kvstore.errors import CheckpointError, ConfigError, KVStoreError, PeerLeftError, PeerLostError
from kvstore.shared_types import Key
from kvstore.values.progress import UserState
from kvstore.values.state import SERVER_INCREMENTS

log = logging.getLogger("kvstore")


class Saver:
    """One rank's part in one collective `save`.

    Its methods raise CheckpointError on all ranks if any rank cannot serialize or write.
    """

    def __init__(self, worker: WorkerState) -> None:
        """Keep `worker`, and assume that no rank is gone. Nothing is read or written yet."""
        self._worker = worker
        self._alone = False
        """Whether a rank was found to be gone. No agreement is possible then, and only the leader continues."""

    def save(self, path: Path, user_state: UserState) -> None:
        """Write the checkpoint to `path` together with the other ranks.

        All files are first staged under temporary names. Then the leader commits the shared file, and each rank its
        own. After a failure, the staged files are removed. If a rank is gone, the leader finishes alone and logs a
        warning.
        """
        worker = self._worker
        saved = SavedFile(path)
        error_context = f"{path} was not saved"

        # Each step ends with an agreement of all ranks. The leader's rename commits the save, so errors after it get
        # another context.
        try:
            self._step("save", error_context, lambda: self._stage_shared(saved, user_state))
            self._step("residuals saved", error_context, lambda: self._stage_own(saved))
            if self._alone and worker.leads:
                self._restage_alone(saved, user_state)
            self._step("save committed", error_context, lambda: rename(staged(path), path) if worker.leads else None)
            error_context = f"{path} was saved, but an older file may remain next to it"
            self._step("save ended", error_context, lambda: self._commit_own(saved, worker.live))
        except KVStoreError as error:
            with suppress(CheckpointError):
                # After a failure that all ranks know of, no rank commits any more.
                if isinstance(error, CheckpointError) and not saved.commit_worker(worker.rank):
                    _remove(staged(saved.worker_file(worker.rank)))
                if worker.leads:
                    _remove(staged(path))
            raise

        if self._alone and worker.leads:
            self._warn_of_missing_ranks(saved)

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
            """On the leader, read the optimizer's state from the servers and write the file."""
            if self._worker.leads:
                spec = self._worker.settings.optimizer()
                checkpoint, _ = self._read_states(values=False)
                if spec is None and not any(map(checkpoint.has_own_optimizer, checkpoint.tables)):
                    raise ConfigError("save_optimizer_states: no optimizer is set; call set_optimizer first")

                # Without `dump_optimizer`, the optimizers of row-sparse keys keep only their names too.
                for key, table in [] if dump_optimizer else checkpoint.tables.items():
                    checkpoint.tables[key] = SavedTable(None, table.optimizer_name)
                save_state(path, checkpoint, spec, dump_optimizer)

        self._step("save", f"{path} was not saved", write)

    def _step(self, topic: str, context: str, action: Callable[[], None]) -> None:
        """Run one step of a save on all ranks, so that a failure of `action` on any rank is raised on all.

        If a rank turns out to be gone after `action` has run here, set `_alone` instead of raising. From then on, only
        the leader runs its actions. `topic` names the collective, and `context` is added to errors.
        """
        if self._alone:
            if self._worker.leads:
                action()
            return

        has_run = False

        def run() -> None:
            """Call `action`, and record that it has succeeded."""
            nonlocal has_run
            action()
            has_run = True

        try:
            self._worker.settings.group.run_on_all_ranks(run, topic, context)
        except (PeerLostError, PeerLeftError):
            if not has_run:  # The action itself needed the lost process.
                raise
            self._alone = True

    def _stage_shared(self, saved: SavedFile, user_state: UserState) -> None:
        """On the leader, write the servers' state, user state and replicated state to the staged shared file.

        Every rank first commits its own file that an interrupted earlier save has left staged.
        """
        worker = self._worker

        # Every rank first completes an earlier save that was interrupted at its very end.
        saved.commit_worker(worker.rank)

        if worker.leads:
            checkpoint = self._server_state()
            checkpoint.extra[USER_STATE] = user_state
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

    def _restage_alone(self, saved: SavedFile, user_state: UserState) -> None:
        """Stage the files again without sums of increments, if they have any, because a rank has left.

        `load` would need that rank's file for such sums.
        """
        if WORKERS in read_header(staged(saved.path)).extra:
            self._worker = replace(self._worker, live=(self._worker.rank,))
            self._stage_shared(saved, user_state)
            self._stage_own(saved)

    def _commit_own(self, saved: SavedFile, ranks: tuple[int, ...]) -> None:
        """Give this rank's staged file its final name, or remove its older file if it staged none.

        A leader that is alone also removes the outdated files of the other `ranks`.
        """
        if not saved.commit_worker(self._worker.rank):
            _remove(saved.worker_file(self._worker.rank))
        for rank in set(ranks) - saved.ranks() if self._alone else ():  # They no longer remove their older files.
            _remove(saved.worker_file(rank))

    def _warn_of_missing_ranks(self, saved: SavedFile) -> None:
        """Warn that the checkpoint lacks other ranks' files, unless no rank seems to have state of its own."""
        saved_ranks = saved.ranks()
        missing = sorted(set(range(self._worker.num_workers)) - saved_ranks - {self._worker.rank})
        if missing and (saved_ranks or self._worker.codec_states(increments=True)):
            log.warning(
                "%s is incomplete: it has the weights, but not the residuals and local state of ranks %s, because a "
                "worker had left or was lost. For an exact resume, call save on every rank",
                saved,
                missing,
            )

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
