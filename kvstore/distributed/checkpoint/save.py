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
    """One rank's part in one save. Its methods raise CheckpointError on all ranks if one cannot serialize or write."""

    def __init__(self, worker: WorkerState) -> None:
        self._worker = worker
        self._alone = False
        """Set once a rank is found to be gone. No agreement is possible then, and only the leader continues."""

    def save(self, path: Path, user_state: UserState) -> None:
        worker = self._worker
        saved = SavedFile(path)
        context = f"{path} was not saved"
        try:
            self._step("save", context, lambda: self._stage_shared(saved, user_state))
            self._step("residuals saved", context, lambda: self._stage_own(saved))
            if self._alone and worker.leads:
                self._restage_alone(saved, user_state)
            self._step("save committed", context, lambda: rename(staged(path), path) if worker.leads else None)
            context = f"{path} was saved, but an older file may remain next to it"
            self._step("save ended", context, lambda: self._commit_own(saved, worker.live))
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
        """See `Checkpoints.save_servers`. No round can complete without this rank, so the servers' state is stable."""
        worker = self._worker
        if writes:
            save_state(path, self._server_state(rounds_are_complete=True), worker.settings.optimizer())
        return Checkpoint(worker.codec_states(worker.all_live), rounds=worker.rounds())

    def save_optimizer(self, path: str, dump_optimizer: bool) -> None:
        """Write the optimizer's name, state and steps. Raises ConfigError if no optimizer is set."""

        def write() -> None:
            if self._worker.leads:
                spec = self._worker.settings.optimizer()
                checkpoint, _ = self._read_states(values=False)
                if spec is None and not any(map(checkpoint.has_own_optimizer, checkpoint.tables)):
                    raise ConfigError("save_optimizer_states: no optimizer is set; call set_optimizer first")
                for key, table in [] if dump_optimizer else checkpoint.tables.items():
                    checkpoint.tables[key] = SavedTable(None, table.optimizer_name)
                save_state(path, checkpoint, spec, dump_optimizer)

        self._step("save", f"{path} was not saved", write)

    def _step(self, topic: str, context: str, action: Callable[[], None]) -> None:
        if self._alone:
            if self._worker.leads:
                action()
            return
        has_run = False

        def run() -> None:
            nonlocal has_run
            action()
            has_run = True

        try:
            self._worker.settings.group.run_on_all_ranks(run, topic, context)
        except (PeerLostError, PeerLeftError):
            if not has_run:  # the action itself needed the lost process
                raise
            self._alone = True

    def _stage_shared(self, saved: SavedFile, user_state: UserState) -> None:
        worker = self._worker
        saved.commit_worker(worker.rank)  # of an earlier save that was interrupted at its very end
        if worker.leads:
            checkpoint = self._server_state()
            checkpoint.extra[USER_STATE], checkpoint.registered = user_state, worker.registry.states(replicated=True)
            save_state(staged(saved.path), checkpoint, worker.settings.optimizer())

    def _stage_own(self, saved: SavedFile) -> None:
        worker = self._worker
        arrays = worker.codec_states(worker.all_live)
        registered = worker.registry.states(replicated=False)
        file = staged(saved.worker_file(worker.rank))
        if arrays or registered:
            save = read_header(staged(saved.path)).save
            write_checkpoint(file, Checkpoint(arrays, rounds=worker.rounds(), save=save, registered=registered))
        else:
            _remove(file)

    def _restage_alone(self, saved: SavedFile, user_state: UserState) -> None:
        """Drop the sums of increments if a rank left during the save: `load` would need that rank's file."""
        if WORKERS in read_header(staged(saved.path)).extra:
            self._worker = replace(self._worker, live=(self._worker.rank,))
            self._stage_shared(saved, user_state)
            self._stage_own(saved)

    def _commit_own(self, saved: SavedFile, ranks: tuple[int, ...]) -> None:
        if not saved.commit_worker(self._worker.rank):
            _remove(saved.worker_file(self._worker.rank))
        for rank in set(ranks) - saved.ranks() if self._alone else ():  # they no longer remove their older files
            _remove(saved.worker_file(rank))

    def _warn_of_missing_ranks(self, saved: SavedFile) -> None:
        """Warn unless no rank seems to have state of its own, so that the checkpoint is complete."""
        present = saved.ranks()
        missing = sorted(set(range(self._worker.num_workers)) - present - {self._worker.rank})
        if missing and (present or self._worker.codec_states(increments=True)):
            log.warning(
                "%s is incomplete: it has the weights, but not the residuals and local state of ranks %s, because a "
                "worker had left or was lost. For an exact resume, call save on every rank",
                saved,
                missing,
            )

    def _read_states(self, values: bool) -> tuple[Checkpoint, dict[Key, set[int]]]:
        calls = self._worker.calls
        keys = self._worker.keys.values()
        with calls.showing("saving keys", sum(key.nbytes for key in keys)):
            return read_states(calls, keys, values, self._worker.all_live)

    def _server_state(self, rounds_are_complete: bool = False) -> Checkpoint:
        """`rounds_are_complete`: keys may differ in their rounds only by design, as fragments and later runs do."""
        checkpoint, rounds = self._read_states(values=True)
        checkpoint.save, checkpoint.rounds = new_save(), self._worker.rounds()
        if not self._worker.all_live:
            for arrays in checkpoint.arrays.values():  # sums of increments are useless without the lost rank's state
                for name in [name for name in arrays if name.startswith(SERVER_INCREMENTS)]:
                    del arrays[name]
            if not rounds_are_complete or any(len(of_chunks) > 1 for of_chunks in rounds.values()):
                note_rounds(checkpoint, rounds)
        elif any(map(has_increments, checkpoint.arrays.values())):
            checkpoint.extra[WORKERS] = self._worker.num_workers
        return checkpoint


def _remove(file: Path) -> None:
    try:
        file.unlink(missing_ok=True)
    except (OSError, ValueError) as error:
        raise CheckpointError(f"{file}, from an earlier save, cannot be removed: {error}", path=str(file)) from error
