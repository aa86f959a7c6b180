"""Writes and restores the checkpoints of `LocalSteps.save_checkpoint` and `checkpoint_dict`, at any step.

`file_names.py` describes the files.
"""

from __future__ import annotations

import contextlib
import logging
import tempfile
from collections.abc import Callable, Mapping, Sequence
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

import torch
from kvstore.bindings.torch.checkpoint.gather import gather_states, gather_through_store
from kvstore.bindings.torch.checkpoint.registered import NamedTensors
from kvstore.bindings.torch.checkpoint.serialize import deserialize, deserialize_into, holds_shards, serialize
from kvstore.bindings.torch.local_steps.checkpoint.file_names import (
    METADATA,
    OUTER,
    PATTERN,
    VERSION,
    Metadata,
    Retention,
    SavedVersion,
    file_of,
    metadata_of,
    remove_previous,
    replicas_in,
    saved_versions,
)
from kvstore.bindings.torch.local_steps.checkpoint.per_process import (
    ExcludedState,
    PerProcess,
    is_equal_in_replica,
    shared_buffers,
)
from kvstore.bindings.torch.local_steps.checkpoint.worker import PROGRESS
from kvstore.bindings.torch.local_steps.link import WorkerLink
from kvstore.bindings.torch.local_steps.replica.layout import Layout
from kvstore.bindings.torch.local_steps.worker.worker import LocalStepsWorker
from kvstore.bindings.torch.model.parameters import Parameters
from kvstore.checkpoint.format import Checkpoint, new_save, read_checkpoint, read_header, write_checkpoint
from kvstore.checkpoint.layouts import OuterFile, staged
from kvstore.checkpoint.versions import discard, supersede
from kvstore.errors import CheckpointError
from kvstore.shared_types import BROADCAST
from kvstore.store import KVStore
from kvstore.values.arrays import host_view
from kvstore.values.dtypes import NDArray

log = logging.getLogger("kvstore")

# Entries of `Checkpoint.registered`, besides `PROGRESS`.
HOLDER = "holder "
"""Followed by a position, this names one of the script's stateful objects."""
GIVEN = "given "
"""The prefix of an optimizer that `LocalSteps` was given, and that is not among those objects."""
BUFFERS = "buffers"
EXCLUDED = "excluded"


def saved_steps(directory: Path) -> int:
    """Return the step count of the checkpoint in a directory, or 0 if this machine has no readable file of it.

    It is read from the progress in the leader's file of the lowest replica that has a readable one here.
    """
    for replica in replicas_in(directory, 0):
        with contextlib.suppress(CheckpointError):
            progress = read_header(file_of(directory, replica, 0), registered=True).registered.get(PROGRESS)
            return int(deserialize(progress, str(directory))["counts"]["steps"])
    return 0


class _Participant:
    """The base of `CheckpointWriter` and `CheckpointReader`: one process's objects and file for one checkpoint."""

    def __init__(
        self,
        layout: Layout,
        link: WorkerLink,
        parameters: Parameters,
        objects: Mapping[str, Any],
        retentions: dict[Path, Retention],
        device: torch.device,
    ) -> None:
        """Name the checkpoint's entries: the model's buffers, and the stateful `objects` by their keys.

        `retentions` is keyed by directory, and lasts from one checkpoint to the next. Only the workers' decisions
        count.
        """
        self._layout = layout
        self._replica = layout.replica
        self._worker = link.worker
        self._parameters = parameters
        self._link = link
        self._retentions = retentions
        self._device = device

        # Files that were written without `exclude` have the excluded buffers in this entry.
        self._objects = {BUFFERS: NamedTensors(partial(shared_buffers, parameters), parameters.excluded)}
        self._objects |= objects
        self._own = Checkpoint()
        """The content of this process's file."""

    def _file(self, directory: Path, replica: int | str | None = None) -> Path:
        """Return the path of this process's file, or of the file at its position in another `replica` or `OUTER`."""
        return file_of(directory, self._layout.index if replica is None else replica, self._replica.position)

    def _is_in_leader(self, stateful: Any) -> bool:
        """Return whether the leader's file has every process's state of `stateful`, as it has for gathered shards."""
        return self._layout.gathers_shards and holds_shards(stateful)

    def _per_process_proxy(self, name: str) -> contextlib.closing[PerProcess]:
        """Return a context manager with a temporary `PerProcess` proxy for the sharded object called `name`.

        All processes must call this, for an object that `_is_in_leader`.
        """
        return contextlib.closing(PerProcess(self._objects[name], name, self._replica, self._link.requests, True))


class CheckpointWriter(_Participant):
    """Writes one process's part of a checkpoint of `LocalSteps`, to a directory or to a dict."""

    def save(self, directory: Path, strict: bool) -> None:
        """Write this replica's files into `directory`, without waiting for other replicas.

        All processes of the replica must call this, and all raise `CheckpointError` if one cannot write. With `strict`,
        the previous files are kept until the other replicas are known to have saved too. Otherwise the save counts as
        complete at once.
        """
        self._replica.barrier("save_checkpoint")
        worker = self._worker
        directory = directory.absolute()

        # The other workers must learn of a failure, or a later checkpoint would confirm this one too.
        try:
            retention = self._remove_unneeded(directory)
            self._write(directory)
        except Exception:
            if worker is not None and strict:
                worker.checkpoints.completeness.note_failure()
            raise

        # The worker decides which previous files to keep, once it knows whether all replicas have saved.
        if worker is None:
            return
        retention.note_saved(self._own.save, worker.kvstore.round)
        when_known = partial(_settle, self._own.save, retention, directory, self._layout.index)
        if strict:
            worker.checkpoints.completeness.note_checkpoint(directory, worker.engine.common_steps or 0, when_known)
        else:
            when_known(True)

    def as_dict(self) -> dict[str, Any]:
        """Write the checkpoint into a temporary folder, and return its version and its files as byte tensors by name.

        Every process of every replica must call this. Rank 0 gets the files of all processes, and the others at least
        their own.
        """
        self._replica.barrier("checkpoint_dict")
        with tempfile.TemporaryDirectory() as folder:
            # The store's deadlines, which progress extends, cover the time in which replica 0 reads the servers' state.
            write = partial(self._write, Path(folder))
            self._layout.run_on_all_replicas(write, "checkpoint_dict", "checkpoint_dict failed")
            files = {path.name: torch.from_numpy(np.fromfile(path, np.uint8)) for path in Path(folder).glob(PATTERN)}
        return {"version": VERSION, "files": self._gather(files)}

    def _gather(self, files: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        """Return `files` together with other processes' files, gathered through the process group, the store, or both.

        Rank 0 gets all of them.
        """
        layout = self._layout

        # Use the process group as far as it reaches, and the store for the replicas beyond it.
        if layout.nested or layout.group_spans_job:
            for others in gather_states(files, self._device):
                files = files | others
        if layout.store is not None and not layout.group_spans_job:
            for others in gather_through_store(files, layout.store):
                files = files | others

        # Followers wait for their leader here, and not in the script's next collective.
        if layout.nested:
            self._replica.barrier("checkpoint_dict")
        return files

    def _remove_unneeded(self, directory: Path) -> Retention:
        """Delete the previous versions that need not be kept in `directory`, and return its `Retention`.

        This makes room before a save. A follower on another machine than its leader removes its files only here.
        """
        index = self._layout.index
        if directory not in self._retentions:
            found = saved_versions(directory, index, self._replica.position)
            self._retentions[directory] = Retention([saved.save for saved in found])

        retention = self._retentions[directory]
        kept = self._replica.leader_value(retention.kept())
        self._replica.run_on_all_ranks(partial(remove_previous, directory, index, kept))
        return retention

    def _write(self, directory: Path) -> None:
        """Write this process's file, and in replica 0 the outer file, under temporary names and then rename them.

        No file gets its final name before all processes of the replica have written theirs.
        """
        self._replica.run_on_all_ranks(partial(_make_directory, directory))
        own_path = self._file(directory)
        staged_own = staged(own_path)
        staged_outer = staged(own_path.with_suffix(f".{OUTER}"))

        def commit() -> None:
            """Give the staged files their final names, and keep the files that they replace as previous versions."""
            if self._worker is not None and self._layout.index == 0:
                supersede(staged_outer, self._file(directory, OUTER))
            supersede(staged_own, own_path)

        discard([staged_own, staged_outer])  # A process that was killed may have left them.
        try:
            self._stage(staged_own, staged_outer)
            self._replica.run_on_all_ranks(commit)
        finally:
            discard([staged_own, staged_outer])

    def _stage(self, own: Path, outer: Path) -> None:
        """Collect the worker's and the objects' state, and write it to the temporary paths `own` and `outer`.

        All processes of the replica must call this. They get the same checkpoint id and save id.
        """
        # Only a worker can compute the checkpoint id, so the other processes take it from theirs.
        own_id = self._link.run(lambda worker: self._save_worker_state(worker, outer))
        checkpoint_id = self._replica.run_on_all_ranks(lambda: own_id)[self._layout.worker_position]
        self._own.save = self._replica.leader_value(new_save())

        # The leader saves every process's state of the objects that hold shards.
        for name, stateful in self._objects.items():
            if self._is_in_leader(stateful):
                with self._per_process_proxy(name) as states, self._link.call() as worker:
                    if worker is not None:
                        self._own.registered[name] = serialize(states)

        self._replica.run_on_all_ranks(partial(self._write_own_file, own, outer, checkpoint_id))

    def _save_worker_state(self, worker: LocalStepsWorker, outer: Path) -> str:
        """Write the outer file in replica 0, add the worker's state to `_own`, and return the checkpoint's id."""
        progress = worker.checkpoints.progress()
        self._own = worker.kvstore.checkpoints.save_servers(outer)
        self._own.registered[PROGRESS] = serialize(progress)
        return worker.checkpoints.checkpoint_id(progress)

    def _write_own_file(self, own: Path, outer: Path, checkpoint_id: str) -> None:
        """Add this process's objects, excluded tensors and metadata to `_own`, and write it to the path `own`.

        A follower leaves out the objects whose state equals its leader's.
        """
        layout = self._layout
        worker = self._worker

        # Buffers may differ between the processes, so every process saves its own.
        for name, stateful in self._objects.items():
            if self._is_in_leader(stateful):
                continue
            if worker is not None or name == BUFFERS or not is_equal_in_replica(stateful, self._parameters):
                self._own.registered[name] = serialize(stateful)
        if self._parameters.excluded:
            self._own.registered[EXCLUDED] = serialize(ExcludedState(self._parameters))

        metadata = Metadata(VERSION, layout.count, self._replica.size, layout.job_per_shard, checkpoint_id)
        if worker is not None:
            metadata.outer_summary = OuterFile.summary_of(outer) if layout.index == 0 else {}
            metadata.user_state = dict(worker.kvstore.checkpoints.user_state)
            metadata.trained_names = worker.trained_names
        self._own.extra[METADATA] = msgspec.to_builtins(metadata)
        write_checkpoint(own, self._own)


class CheckpointReader(_Participant):
    """Loads one process's part of a checkpoint of `LocalSteps`.

    Call `read`, which changes no training state, and then `restore`. Every process must call both, and a failure raises
    `CheckpointError` in all of them.
    """

    _directory: Path
    _own_file: Path
    _outer_file: Path
    """`_own_file` and `_outer_file` are the versions that `_choose_files` has chosen."""
    _chosen_save: str | None
    _is_strict: bool
    _metadata: Metadata
    """The metadata of replica 0's worker. It has no outer summary if that worker has read another replica's file."""
    _fallback_reason = ""
    """The reason why all replicas continue from the state of replica 0, or empty if they do not."""

    def unpack(self, state: Mapping[str, Any], directory: Path) -> None:
        """Write the files of `state`, a result of `checkpoint_dict`, that this process needs into `directory`.

        Every process must call this. A `state` of another format raises `CheckpointError`.
        """

        def write_files() -> None:
            """Check the version of `state`, and write this process's file, replica 0's, and there the outer file."""
            if not isinstance(state, Mapping) or state.get("version") != VERSION or "files" not in state:
                raise CheckpointError(f"this is not version {VERSION} of what LocalSteps.checkpoint_dict returns")

            # Every replica needs replica 0's file for a fallback, and replica 0 needs the outer file.
            owners = (0, OUTER) if self._layout.index == 0 else (0, self._layout.index)
            patterns = [self._file(directory, owner).name for owner in owners]

            # Another replica has saved the checkpoint, so replica 0 takes any file of its position.
            if self._layout.index == 0 and patterns[0] not in state["files"]:
                patterns = [self._file(directory, "*").name]

            # A name with a folder in it is ignored, so that nothing is written outside `directory`.
            for name, data in state["files"].items():
                if Path(name).name == name and any(fnmatchcase(name, pattern) for pattern in patterns):
                    data.cpu().numpy().tofile(directory / name)

        self._layout.run_on_all_replicas(write_files, "checkpoint", "the checkpoint was not loaded")

    def read(self, directory: Path, strict: bool) -> list[str]:
        """Choose, read and validate this process's file, and return the names of the parameters that were trained.

        All replicas fall back to the state of replica 0 if their number has changed or another replica has saved the
        checkpoint. Unless `strict`, they also do so if a replica's file cannot be read.
        """
        self._directory = directory
        self._is_strict = strict
        self._choose_files(strict)

        # Replica 0's workers read the metadata, and pass it to the other workers and from there to all processes.
        self._run_on_all_replicas(self._read_metadata)
        metadata = self._replica.run_on_all_ranks(self._broadcast_metadata)[self._layout.worker_position]
        self._metadata = msgspec.convert(metadata, Metadata)

        # Decide whether the replicas can continue from their own files.
        saved_replicas = self._metadata.replicas
        replicas = self._layout.count
        if saved_replicas != replicas:
            self._fallback_reason = f"the checkpoint has {saved_replicas} replicas, and this job has {replicas}"
        if not self._metadata.outer_summary:
            self._fallback_reason = f"{directory} was saved by another replica, so the outer momentum is reset"

        # An unreadable file raises in all processes, so all repeat the read together, as a fallback.
        try:
            self._read_own_file()
        except CheckpointError as error:
            if strict or self._fallback_reason:
                raise
            self._fallback_reason = str(error)
            self._read_own_file()
        return self._metadata.trained_names

    def restore(self) -> None:
        """Load the state that `read` has found: the objects, the excluded tensors, the servers' state and the weights.

        In a fallback, all replicas first take replica 0's state, and rank 0 warns. The loaded save is then the one that
        later saves keep in the directory.
        """
        if self._fallback_reason:
            if self._layout.rank == 0:
                message = "all replicas continue from the weights and optimizer state of replica 0: %s"
                log.warning(message, self._fallback_reason)
            self._replica.run_on_all_ranks(self._adopt_first_replica)

        # A file may lack a given optimizer, as those of gradkv 0.10 and earlier do.
        for name in self._objects:
            if not name.startswith(GIVEN) or self._replica.leader_value(name in self._own.registered):
                self._restore_object(name)
        self._run_on_all_replicas(self._restore_excluded)

        # All processes wait here for the slowest download, and not in a collective of the script.
        self._run_on_all_replicas(lambda: self._link.run(self._restore_worker))

        if self._chosen_save is not None:
            retention = self._retentions[self._directory.absolute()] = Retention([self._chosen_save])
            retention.note_outcome(self._chosen_save, is_complete=not self._fallback_reason)

    def _choose_files(self, strict: bool) -> None:
        """Select the files of replica 0's latest checkpoint that all replicas have, or else of its latest checkpoint.

        This sets `_chosen_save`, `_own_file` and `_outer_file`. A process that has no file of that checkpoint takes the
        current file name, so that reading the file reports the problem. Unless `strict`, replica 0 may take the files
        that its machine has saved as another replica.
        """
        directory = self._directory
        index = self._layout.index
        worker = self._worker
        if index == 0 and not strict:
            index = self._replica.leader_value(min(replicas_in(directory, self._replica.position), default=0))

        # Replica 0 can use a version only together with its outer file.
        versions = saved_versions(directory, index, self._replica.position)
        if worker is not None and index == 0:
            versions = [saved for saved in versions if saved.outer is not None]
        complete_saves = self._whole_in_replica(versions)

        def agree() -> str | None:
            """Gather the replicas' complete checkpoints, and return this replica's save id of the chosen one.

            The result is None in a follower, and if this replica lacks that checkpoint.
            """
            if worker is None:
                return None
            by_replica = worker.kvstore.group.all_gather(list(complete_saves), "the saved checkpoints", list[str])
            candidates = by_replica.get(0, [])
            common = [name for name in candidates if all(name in names for names in by_replica.values())]
            if common and common[0] != candidates[0] and self._layout.rank == 0:
                log.info("the latest checkpoint in %s lacks a replica's part: loading the one before it", directory)
            return complete_saves.get((common or candidates or [""])[0])

        self._chosen_save = self._replica.run_on_all_ranks(agree)[0]
        self._own_file = self._file(directory, index)
        self._outer_file = self._file(directory, OUTER)
        if chosen := next((saved for saved in versions if saved.save == self._chosen_save), None):
            self._own_file = chosen.path
            self._outer_file = chosen.outer or self._outer_file

    def _whole_in_replica(self, found: Sequence[SavedVersion]) -> dict[str, str]:
        """Return the ids of the saves for which no process of this replica lacks its file, the latest first.

        They are keyed by their checkpoint ids, which all replicas share. All processes of the replica must call this.
        """
        ids = {saved.save: saved.metadata.checkpoint_id for saved in found}
        sizes = {saved.save: saved.metadata.replica_size for saved in found}
        ids_by_process = self._replica.run_on_all_ranks(lambda: ids)

        complete_saves: dict[str, str] = {}
        for save, size in self._replica.leader_value(sizes).items():
            # In a replica of another size, the followers get their leader's state.
            needed = ids_by_process if size == self._replica.size else ids_by_process[:1]
            if all(save in process_ids for process_ids in needed):
                # With a job per shard, each shard has an id of its own, and the key joins them.
                worker_ids = needed[: self._layout.shards]
                complete_saves.setdefault(", ".join(process_ids[save] for process_ids in worker_ids), save)
        return complete_saves

    def _run_on_all_replicas(self, action: Callable[[], None]) -> None:
        """Run `action` in every process of the job. If it fails in one, the others raise `CheckpointError`."""
        self._layout.run_on_all_replicas(action, "checkpoint", f"{self._directory} was not loaded")

    def _read_metadata(self) -> None:
        """In replica 0's workers, read `_metadata`, and raise `CheckpointError` if the number of shards has changed."""
        if self._worker is None or self._layout.index:
            return

        self._metadata = metadata_of(read_header(self._own_file), self._own_file)

        # gradkv 0.6 did not save the names.
        self._metadata.trained_names = self._metadata.trained_names or self._worker.trained_names

        saved = self._metadata.replica_size if self._metadata.sharded else 1
        now = self._layout.shards
        if saved != now:
            reason = (
                f"{self._directory} has the model in {saved} shards, and this job has {now}: shard and launch it as "
                "before. Under gradkv launch, the shards of a machine count as one"
            )
            raise CheckpointError(reason, path=str(self._directory))

    def _broadcast_metadata(self) -> Any:
        """Send replica 0's metadata to all workers, and return it as JSON data. A follower gets None."""
        if self._worker is None:
            return None
        data = None if self._layout.index else np.frombuffer(msgspec.json.encode(self._metadata), np.uint8).copy()
        return msgspec.json.decode(self._broadcast(self._worker.kvstore, data).tobytes())

    def _broadcast(self, store: KVStore, data: NDArray | None) -> NDArray:
        """Broadcast replica 0's `data` among the workers and return it.

        Raises `CheckpointError` if replica 0 is absent, or this worker has joined later.
        """
        received = store.group.broadcast_bytes(data, "a checkpoint")
        if received is None:
            reason = f"{self._directory} was not loaded: replica 0 is absent, or this worker joined after the job began"
            raise CheckpointError(reason, path=str(self._directory))
        return received

    def _read_own_file(self) -> None:
        """Read this process's file into `_own`, first in the workers and then in the followers.

        `_own` stays empty in a process that is to get another process's state.
        """
        self._own = Checkpoint()
        self._run_on_all_replicas(self._read_as_worker)
        saved_size = self._replica.leader_value(self._own.extra.get(METADATA, {}).get("size"))
        self._run_on_all_replicas(partial(self._read_as_follower, saved_size))

    def _read_as_worker(self) -> None:
        """Read and validate a worker's own file, and in replica 0 also verify the outer file.

        Followers do nothing, and in a fallback neither do the workers of other replicas.
        """
        if self._worker is None:
            return

        if self._layout.index == 0:
            self._own = self._read_file(self._own_file)
            self._validate(self._worker)
            if self._metadata.outer_summary:
                OuterFile.verify(self._outer_file, self._metadata.outer_summary)
        elif not self._fallback_reason:
            self._own = self._read_file_with_advice()
            self._validate(self._worker)

    def _read_as_follower(self, saved_size: int | None) -> None:
        """Read a follower's own file, unless there is a fallback or the replica's size differs from `saved_size`."""
        if self._worker is None and not self._fallback_reason and saved_size == self._replica.size:
            self._own = self._read_file_with_advice()

    def _read_file_with_advice(self) -> Checkpoint:
        """Read and return this process's own file, and check that it belongs to replica 0's checkpoint.

        A `CheckpointError` is raised again with the advice to save in every process, or to pass strict=False.
        """
        try:
            return self._read_file(self._own_file)
        except CheckpointError as error:
            remedy = "Every process has to call save_checkpoint. With strict=False, all continue from replica 0's state"
            raise CheckpointError(f"{error}. {remedy}", path=str(self._own_file)) from error

    def _read_file(self, file: Path) -> Checkpoint:
        """Read a checkpoint file, and raise `CheckpointError` unless its checkpoint id is that of replica 0."""
        checkpoint = read_checkpoint(file)
        if metadata_of(checkpoint, file).checkpoint_id != self._metadata.checkpoint_id:
            raise CheckpointError(f"{file} belongs to another checkpoint than the file of replica 0", path=str(file))
        return checkpoint

    def _validate(self, worker: LocalStepsWorker) -> None:
        """Raise `CheckpointError` if the checkpoint has other trained parameters, or another number of objects."""
        file = self._own_file
        if name := worker.checkpoints.find_mismatch(self._metadata.trained_names):
            remedy = "Wrap and freeze the model as when saving"
            if name in self._parameters.excluded:
                remedy = "It is excluded now. Pass the same `exclude` as when saving; exclude=() shares all parameters"
            message = f"{file} belongs to another model: only one of them trains {name!r}. {remedy}"
            raise CheckpointError(message, path=str(file), key=name)

        # Count the script's objects, without the entries that `LocalSteps` adds.
        saved, given = (
            sum(name.startswith(HOLDER) for name in names) for names in (self._own.registered, self._objects)
        )
        if saved != given:
            raise CheckpointError(
                f"{file} has the state of {saved} objects, such as an optimizer, but {given} were given: pass the same "
                "objects as when saving",
                path=str(file),
            )

    def _adopt_first_replica(self) -> None:
        """Put replica 0's progress and objects into each worker's `_own`, by a broadcast through the store.

        A worker that can read replica 0's file downloads nothing.
        """
        if self._worker is None:
            return

        # Drop this worker's own arrays, and look for replica 0's file on this machine.
        self._own.arrays = {}
        for saved in saved_versions(self._directory, 0, self._replica.position) if self._layout.index else ():
            if saved.metadata.outer_summary == self._metadata.outer_summary:
                with contextlib.suppress(CheckpointError):
                    self._own.registered = self._read_file(saved.path).registered
                    self._own.registered.pop(EXCLUDED, None)

        for name in (PROGRESS, *self._objects):
            state = self._own.registered.pop(name, None)
            if not name.startswith(GIVEN):
                self._own.registered[name] = self._broadcast(self._worker.kvstore, state)
            elif (state := self._worker.kvstore.group.broadcast_bytes(state, "a checkpoint")) is not None:
                self._own.registered[name] = state

    def _restore_object(self, name: str) -> None:
        """Load the entry `name` into its object: this process's own state, or the leader's if it has none.

        Every process must call this.
        """
        state = self._own.registered.pop(name, None)
        source = f"{name!r} in {self._own_file}"
        if self._is_in_leader(self._objects[name]):
            self._run_on_all_replicas(partial(self._restore_shards, name, state, source))
            return

        # If any process lacks its own state, the whole replica takes part in a broadcast of the leader's.
        if self._layout.has_followers and not all(self._replica.run_on_all_ranks(partial(bool, state is not None))):
            leader_state = self._replica.leader_bytes(state)
            state = leader_state if state is None else state

        assert state is not None, "`_validate` has counted the worker's entries"
        self._run_on_all_replicas(partial(deserialize_into, self._objects[name], state, source))

    def _restore_shards(self, name: str, state: NDArray | None, source: str) -> None:
        """Have the leader deserialize `state`, and send each process its part of the sharded object called `name`."""
        with self._per_process_proxy(name) as states, self._link.call() as worker:
            if worker is not None:
                assert state is not None, "`_validate` has counted the worker's entries"
                deserialize_into(states, state, source)

    def _restore_excluded(self) -> None:
        """Load this process's excluded tensors, and warn if the checkpoint has none for it, as for a new rank."""
        file = self._own_file
        state = self._own.registered.pop(EXCLUDED, None)
        if state is None and self._fallback_reason and self._parameters.excluded:
            state = self._read_excluded()

        if state is not None:
            deserialize_into(ExcludedState(self._parameters), state, f"the excluded parameters in {file}")
        elif self._parameters.excluded:
            log.warning(
                "rank %d keeps the current values of its excluded parameters, such as %r: they were not loaded from %s",
                self._layout.rank,
                next(iter(self._parameters.excluded)),
                file,
            )

    def _read_excluded(self) -> NDArray | None:
        """Return the excluded tensors in this process's own file, for which replica 0's state is no substitute.

        Raises `CheckpointError` if the load is strict, and would lose the values of a rank that the checkpoint had.
        """
        try:
            checkpoint = self._read_file(self._own_file)
            if metadata_of(checkpoint, self._own_file).replica_size == self._replica.size:
                return checkpoint.registered.get(EXCLUDED)
            problem = f"{self._own_file} is from a replica with another number of processes"
        except CheckpointError as error:
            problem = str(error)

        is_trained = any(tensor.requires_grad for tensor in self._parameters.excluded.values())
        if self._is_strict and is_trained and self._layout.index < self._metadata.replicas:
            remedy = "With strict=False, they keep their current values"
            raise CheckpointError(f"the excluded parameters cannot be loaded: {problem}. {remedy}")
        return None

    def _restore_worker(self, worker: LocalStepsWorker) -> None:
        """Load the servers' state from the outer file, and then the worker's weights and step count.

        Without an outer file, the job restarts from the saved weights instead.
        """
        progress = deserialize(self._own.registered.pop(PROGRESS), str(self._directory))
        if not self._metadata.outer_summary:
            worker.checkpoints.restart_from(progress, self._metadata.user_state, worker.restart)
            return

        # The outer file must hold every key that is in use: not those that are no longer trained, nor those of
        # broadcasts.
        store = worker.kvstore
        retired = worker.engine.release_keys()
        needed = {key for key in store.stats()["keys"] if key not in retired and not str(key).startswith(BROADCAST)}

        # Parameters outside of the model that the file lacks keep their global values.
        unsaved = sorted(set(worker.trained_names).difference(self._metadata.trained_names))
        kept = retired | {name: host_view(store.pull(name), name) for name in unsaved}
        store.load(OuterFile(self._outer_file, self._metadata.outer_summary, self._own, needed, kept))
        worker.checkpoints.restore_user_state(self._metadata.user_state)
        worker.checkpoints.restore(progress)


def _make_directory(directory: Path) -> None:
    """Create `directory` with its parents, and turn an `OSError` into `CheckpointError`."""
    try:
        directory.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise CheckpointError(f"the directory {directory} cannot be created: {error}", path=str(directory)) from error


def _settle(save: str, retention: Retention, directory: Path, replica: int, is_complete: bool) -> None:
    """Record whether all replicas have completed `save`, and delete the previous versions that are no longer needed."""
    retention.note_outcome(save, is_complete)
    remove_previous(directory, replica, retention.kept())
