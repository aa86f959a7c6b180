"""`save` and `load` of a distributed store: what the servers hold goes into one file, what a worker holds beside it.

`DistState` writes and reads the files; `chunk_states` reads and writes what the servers hold of each chunk.

The file PATH knows nothing of chunks and servers, so it fits any number of them. What compression has not sent yet
belongs to workers: rank N keeps its own as PATH.rankN, with its own count of rounds. Both carry the same random id,
so a file left by another save is ignored. PATH lies where every rank can read it: the lowest live rank
writes and loads it, and the others read its header, which says what the file of their rank has to hold.

Some codecs (ef21) push only the change of a gradient, an increment, and servers keep the sum of these. Such a sum is
valid only together with the codec's state on every rank, so both are saved, or neither.

Registered state that all ranks share is in PATH, and the rest in PATH.rankN. `checkpoint/layouts` says how an
interrupted save leaves the previous one whole. `load` also reads periodic checkpoints.

Each step ends with an agreement about its outcome, so that an error on one rank is an error on all, at once.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from os import PathLike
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
from kvstore.checkpoint.layouts import SavedFile, Source, find_checkpoint, staged
from kvstore.checkpoint.registry import Registry
from kvstore.checkpoint.state import filled_encoder, load_state, note_rounds, own_optimizers, save_state
from kvstore.compression.encoder import KeyEncoder
from kvstore.compression.registry import codec_named
from kvstore.distributed.calls import Calls
from kvstore.distributed.key import DistKey
from kvstore.distributed.rows.key import RowKey
from kvstore.distributed.rows.state import own_optimizer
from kvstore.distributed.saving.chunk_states import KeyState, read_states, write_states
from kvstore.distributed.settings import JobSettings
from kvstore.errors import CheckpointError, ConfigError, KVStoreError, MismatchError, PeerLeftError, PeerLostError
from kvstore.network.messages import Gone
from kvstore.optimizer.spec import OptimizerSpec, create_optimizer
from kvstore.terms import Key, Role
from kvstore.values.arrays import encoder_state
from kvstore.values.progress import UserState, check_user_state
from kvstore.values.state import CODEC, RESIDUAL, SERVER_INCREMENTS, Arrays

log = logging.getLogger("kvstore")

WORKERS = "workers"
"""In `Checkpoint.extra`, where the file holds sums of increments: how many workers they came from."""


class DistState:
    """One rank's part in a save or load."""

    def __init__(
        self,
        calls: Calls,
        keys: Mapping[Key, DistKey],
        rank: int,
        live: Sequence[int],
        settings: JobSettings,
        num_workers: int,
        registry: Registry,
    ) -> None:
        """`live` has the ranks that take part. The lowest of them reads and writes the shared file."""
        self._all_here = len(live) == num_workers
        self._live = live
        self._calls = calls
        self._keys = keys
        self._rank = rank
        self._shares = rank == min(live)
        self._settings = settings
        self._num_workers = num_workers
        self._registry = registry

    def save(self, path: str | PathLike[str], user_state: UserState) -> None:
        """Write everything. If a rank is gone, only the rank that writes the shared file saves its own state.

        Raises:
            CheckpointError: a file cannot be written, by this rank or another.
        """
        saved = SavedFile(Path(path))
        own, not_saved = saved.worker_file(self._rank), f"{saved} was not saved"

        def write_shared() -> None:
            saved.commit_worker(self._rank)  # of an earlier save that was interrupted at its very end
            if self._shares:
                checkpoint = self._everything()
                checkpoint.extra[USER_STATE], checkpoint.registered = user_state, self._registry.copies(True)
                save_state(staged(saved.path), checkpoint, self._settings.optimizer())

        def commit_shared() -> None:
            if self._shares:
                rename(staged(saved.path), saved.path)

        def commit_own() -> None:
            if not saved.commit_worker(self._rank):
                _remove(own)
            for rank in set() if together else set(self._live) - saved.ranks():  # they have stopped taking part
                _remove(saved.worker_file(rank))

        steps = [
            ("save", write_shared, not_saved),
            ("residuals saved", lambda: self._stage_own(saved), not_saved),
            ("save committed", commit_shared, not_saved),
            ("save ended", commit_own, f"{saved} was saved, but an older file may remain next to it"),
        ]
        together = True
        try:
            for topic, act, otherwise in steps:
                if together:
                    together = self._together(topic, act, otherwise, or_alone=True)
                elif self._shares:
                    act()
        except KVStoreError as error:
            with suppress(CheckpointError):
                # After a failure that all ranks know of, nobody commits any more.
                if isinstance(error, CheckpointError) and not saved.commit_worker(self._rank):
                    _remove(staged(own))
                if self._shares:
                    _remove(staged(saved.path))
            raise

    def save_apart(self, path: Path) -> Checkpoint:
        """Write what the servers hold on the lowest rank, and return this rank's codec state. Raises CheckpointError.

        It waits for no other rank: once this one has pulled its last round, no round can complete without it.
        """
        if self._shares:
            save_state(path, self._everything(), self._settings.optimizer())
        found = {key.key: unsent_arrays(key, self._all_here) for key in self._keys.values()}
        return Checkpoint({key: unsent for key, unsent in found.items() if unsent}, rounds=self._rounds())

    def save_optimizer(self, path: str | PathLike[str], dump_optimizer: bool) -> None:
        """Write the optimizer's name, state and steps; with `dump_optimizer` its specification too.

        Raises:
            ConfigError: no optimizer is set. CheckpointError: the file cannot be written, by this rank or another.
        """
        name = os.fspath(path)

        def write() -> None:
            if self._shares:
                spec = self._settings.optimizer()
                checkpoint, _ = self._read_states(values=False)
                if spec is None and not any(map(checkpoint.has_own_optimizer, checkpoint.tables)):
                    raise ConfigError("save_optimizer_states: no optimizer is set; call set_optimizer first")
                for key, table in [] if dump_optimizer else checkpoint.tables.items():
                    checkpoint.tables[key] = SavedTable(None, table.optimizer_name)
                save_state(name, checkpoint, spec, dump_optimizer)

        self._together("save", write, f"{name} was not saved", or_alone=True)

    def load(self, path: str | PathLike[str], values: bool = True) -> Checkpoint:
        """Read everything, or the optimizer's state alone; either all ranks take it up or none.

        Returns:
            the checkpoint's header, with this rank's registered state.

        Raises:
            CheckpointError: a file cannot be read or does not fit, here or on another rank; nothing is changed. Or
            writing to the servers failed on another rank; the text says which.
            ConfigError: the file holds no optimizer, only its state, and none is set.
        """
        name, unchanged = os.fspath(path), f"{os.fspath(path)} was not loaded, and nothing was changed"
        shared: list[tuple[Checkpoint, OptimizerSpec | None]] = []
        encoders: dict[Key, KeyEncoder] = {}
        header = Checkpoint()
        source: Source = SavedFile(Path(name))

        def read() -> str:
            nonlocal header, source
            source = path if isinstance(path, SavedFile) else find_checkpoint(name)
            if self._shares:
                shared.append(self._fitting(source, values))
            header = source.header() if values or not isinstance(source, SavedFile) else read_header(name)
            if values:
                check_user_state(header.extra.get(USER_STATE, {}))
                own = self._read_own(source)
                encoders.update(self._encoders(source, header, own))
                header.registered |= own.registered
            return f"the file with digest {header.digest}" if header.digest else f"round {source.round}"

        def write() -> None:
            for checkpoint, optimizer in shared:
                if optimizer is not None:
                    self._settings.restore_optimizer(optimizer)
                for table, own in own_optimizers(name, checkpoint).items():
                    self._settings.restore_optimizer(own.spec, table)
                self._write_states(checkpoint, encoders, values)

        self._together("load", read, unchanged)
        if values:
            with ExitStack() as stack:
                restoring = self._registry.restoring(header, str(source))
                self._together("state loaded", lambda: stack.enter_context(restoring), unchanged)
        self._together(
            "loaded", write, f"{name}: the servers may now hold a partially loaded state; call load or broadcast again"
        )
        for key, encoder in encoders.items():
            self._keys[key].encoder = encoder
        for rank in sorted(source.ranks() - set(range(self._num_workers))) if values and self._shares else ():
            log.warning(
                "%s is not loaded, because this job has no rank %s: that worker's residuals are lost. To keep them, "
                "load with the same number of workers that saved", source.worker_file(rank), rank,
            )  # fmt: skip
        self._settings.learn_optimizer()
        self._settings.with_own_optimizer.update(filter(header.has_own_optimizer, header.tables))
        return header

    # --- the shared file ------------------------------------------------------------------------------------------

    def _size(self) -> int:
        return sum(key.nbytes for key in self._keys.values())

    def _read_states(self, values: bool) -> tuple[Checkpoint, dict[Key, set[int]]]:
        with self._calls.showing("saving keys", self._size()):
            return read_states(self._calls, self._keys.values(), values, self._all_here)

    def _write_states(self, checkpoint: Checkpoint, encoders: Mapping[Key, KeyEncoder], values: bool) -> None:
        def state(key: DistKey) -> KeyState:
            arrays, step = checkpoint.arrays.get(key.key, {}), checkpoint.steps.get(key.key, 0)
            return KeyState(key, arrays, step, encoders.get(key.key, key.encoder).earlier)

        keys = list(self._keys.values())
        with self._calls.showing("loading keys", self._size()):
            write_states(self._calls, keys, (found for found in map(state, keys) if found.arrays or not values))

    def _everything(self) -> Checkpoint:
        """Return all that the servers hold."""
        checkpoint, rounds = self._read_states(values=True)
        checkpoint.save, checkpoint.rounds = new_save(), self._rounds()
        if not self._all_here:
            for arrays in checkpoint.arrays.values():  # sums of increments are useless without the lost rank's state
                for name in [name for name in arrays if name.startswith(SERVER_INCREMENTS)]:
                    del arrays[name]
            note_rounds(checkpoint, rounds)
        elif any(map(_has_increments, checkpoint.arrays.values())):
            checkpoint.extra[WORKERS] = self._num_workers
        return checkpoint

    def _fitting(self, source: Source, values: bool) -> tuple[Checkpoint, OptimizerSpec | None]:
        """Read and check the file. Return its content, and the optimizer to install with it."""
        extents = {key.key: (key.template.shape, key.dtype) for key in self._keys.values()}
        spec = self._settings.optimizer()
        installed = None if spec is None else create_optimizer(spec)
        specs = {key.key: own_optimizer(self._calls, key) for key in self._keys.values() if isinstance(key, RowKey)}
        tables = {key: None if own is None else create_optimizer(own) for key, own in specs.items()}
        checkpoint, optimizer = load_state(source, extents, installed, values=values, tables=tables)
        path = str(source)
        if checkpoint.optimizer is None or optimizer is None:
            return checkpoint, None
        spread = [key.key for key in self._keys.values() if not key.on_one_server and len(key.chunks) > 1]
        if optimizer.whole and spread:
            raise CheckpointError(
                f"{path}: its optimizer {optimizer.spec.name!r} requires whole arrays, but key {spread[0]!r} is "
                "sharded across servers: call set_optimizer before init", path=path, key=spread[0],
            )  # fmt: skip
        return checkpoint, optimizer.spec

    # --- the file of this rank ------------------------------------------------------------------------------------

    def _rounds(self) -> dict[Key, int]:
        return {key.key: key.rounds_in_all for key in self._keys.values()}

    def _stage_own(self, saved: SavedFile) -> None:
        """Write what this rank's encoders hold, and its own registered state, if there is any."""
        found = {key.key: unsent_arrays(key, self._all_here) for key in self._keys.values()}
        arrays, registered = {key: unsent for key, unsent in found.items() if unsent}, self._registry.copies(False)
        file = staged(saved.worker_file(self._rank))
        if arrays or registered:
            save = read_header(staged(saved.path)).save
            write_checkpoint(file, Checkpoint(arrays, rounds=self._rounds(), save=save, registered=registered))
        else:
            _remove(file)

    def _read_own(self, source: Source) -> Checkpoint:
        try:
            return source.read_worker(self._rank)
        except CheckpointError as error:
            if isinstance(source, SavedFile):
                raise
            if source.ranks():  # a periodic checkpoint is complete without the workers' files
                log.warning("rank %d is starting without its residuals and its local state: %s", self._rank, error)
            return Checkpoint()

    def _encoders(self, source: Source, header: Checkpoint, saved: Checkpoint) -> dict[Key, KeyEncoder]:
        """Return new encoders that hold what this rank had not sent, and the number of its pushes."""
        path, file, rounds = str(source), str(source.worker_file(self._rank)), header.rounds | saved.rounds
        for name in saved.arrays:
            if name not in self._keys:
                text = f"{file}: it has state for key {name!r}, which is not in this store: call init first"
                raise CheckpointError(text, path=file, key=name)
        encoders = {}
        for key in self._keys.values():
            arrays = {part.removeprefix(CODEC): array for part, array in saved.arrays.get(key.key, {}).items()}
            if _has_increments(header.arrays.get(key.key, ())):
                self._check_increments(path, key.key, arrays, header.extra.get(WORKERS))
            encoder = encoders[key.key] = filled_encoder(file, key.new_encoder(), arrays)
            # `earlier` is the offset from this job's round to the training's. It must be equal on all ranks, so it
            # changes only if they all load.
            encoder.earlier = rounds.get(key.key, 0) - key.round if self._all_here else key.encoder.earlier
        return encoders

    def _check_increments(self, path: str, key: Key, arrays: Arrays, workers: object) -> None:
        """A sum of increments goes on only together with the state of the codec on every rank that it came from."""
        if workers != self._num_workers:
            raise CheckpointError(
                f"{path} contains sums of increments from {workers} workers, but this job has {self._num_workers}: "
                "load it with the same number of workers", path=path, key=key,
            )  # fmt: skip
        if not any(map(accumulates, arrays)):
            raise CheckpointError(
                f"{path} contains the servers' sum of increments for key {key!r}, but there is no codec state in "
                f"{path}.rank{self._rank}: keep the PATH.rankN files together", path=path, key=key,
            )  # fmt: skip

    # --- all ranks ------------------------------------------------------------------------------------------------

    def _together(self, topic: str, act: Callable[[], str | None], otherwise: str, or_alone: bool = False) -> bool:
        """Act on every rank, and fail on every rank if one has failed.

        Args:
            act: what it returns has to be alike on all ranks.
            otherwise: how the error's text begins if another rank failed.
            or_alone: if a rank is gone, so that no agreement is possible, return False instead of raising.

        Raises:
            CheckpointError: another rank failed. Or what `act` raised here.
        """
        failure: Exception | None = None
        try:
            text = act() or "ok"
        except Exception as error:  # the other ranks have to hear of it first
            failure, text = error, f"failed: {error}"
        try:
            self._settings.agree(topic, text)
        except KVStoreError as error:
            if failure is not None:
                raise failure from None
            if isinstance(error, MismatchError):
                raise CheckpointError(f"{otherwise}: {error}") from error
            if or_alone and isinstance(error, PeerLostError | PeerLeftError):
                return False
            raise
        if failure is not None:
            raise failure
        return True


def check_servers(gone: Iterable[Gone]) -> None:
    """Raise PeerLostError where a server, or the scheduler, was lost: there is nothing whole left to save."""
    for process in gone:
        if process.lost and process.role != Role.WORKER:
            name = f"server {process.rank}" if process.role == Role.SERVER else "the scheduler"
            raise PeerLostError(
                f"cannot save: {name} was lost, and with it the values and optimizer state on the servers. This "
                "worker's own arrays still hold the values that it last pulled: save those, for example with "
                "numpy.savez or torch.save",
                role=process.role.value, rank=process.rank, age=process.age,
            )  # fmt: skip


def unsent_arrays(key: DistKey, increments: bool) -> Arrays:
    """Return what the key's encoder holds; the state of a codec that sends increments only if `increments` is set."""
    return {
        name if name == RESIDUAL else CODEC + name: array
        for name, array in encoder_state(key.encoder).items()
        if increments or not accumulates(name)
    }


def _has_increments(names: Iterable[str]) -> bool:
    return any(name.startswith(SERVER_INCREMENTS) for name in names)


def accumulates(name: str) -> bool:
    """Is this array of `KeyEncoder.state` of a codec that sends increments?"""
    if not name.startswith("state/"):
        return False
    try:
        return codec_named(name.split("/")[1]).accumulates
    except KVStoreError:
        return False


def _remove(file: Path) -> None:
    try:
        file.unlink(missing_ok=True)
    except (OSError, ValueError) as error:
        raise CheckpointError(f"{file}, from an earlier save, cannot be removed: {error}", path=str(file)) from error
