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
from kvstore.bindings.torch.checkpoint.serialize import deserialize, deserialize_into, serialize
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
)
from kvstore.bindings.torch.local_steps.checkpoint.registry import HOLDER, NamedState, Scope, StateRegistry
from kvstore.bindings.torch.local_steps.checkpoint.worker import PROGRESS
from kvstore.bindings.torch.local_steps.link import WorkerLink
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

_EXCLUDED = "excluded"
"""The entry for a rank's excluded tensors. `StateRegistry.select` names the others, except for `PROGRESS`."""


def saved_steps(directory: Path) -> int:
    """Return the step count of the checkpoint in a directory, or 0 if this machine has no readable file of it.

    It is read from the progress in the leader's file of the lowest replica that has a readable one here.
    """
    for replica in replicas_in(directory, 0):
        with contextlib.suppress(CheckpointError):
            progress = read_header(file_of(directory, replica, 0), registered=True).registered.get(PROGRESS)
            return int(deserialize(progress, str(directory))["counts"]["steps"])
    return 0


class CheckpointWriter:
    """Writes one process's part of the checkpoints of a `LocalSteps`, to a directory or to a dict."""

    def __init__(self, link: WorkerLink, parameters: Parameters, registry: StateRegistry) -> None:
        """Start without knowledge of any directory. Nothing is written yet."""
        self._link = link
        self._placement = link.placement
        self._replica = link.replica
        self._parameters = parameters
        self._registry = registry
        self._retentions: dict[Path, Retention] = {}
        """The versions to keep in each directory. Only the workers' decisions count."""
        self._device = _accelerator_of(parameters) or torch.device("cpu")
        """The device on which this process trains. NCCL stays bound to it if the model moves to the CPU."""

    def note_loaded(self, directory: Path, save: str, is_complete: bool) -> None:
        """Have later saves into `directory` keep the `save` that was loaded from it, until they are complete."""
        retention = self._retentions[directory.absolute()] = Retention([save])
        retention.note_outcome(save, is_complete)

    def save(self, directory: Path, states: Sequence[NamedState], strict: bool) -> None:
        """Write this replica's files into `directory`, without waiting for other replicas.

        All processes of the replica must call this, and all raise `CheckpointError` if one cannot write. With `strict`,
        the previous files are kept until the other replicas are known to have saved too. Otherwise the save counts as
        complete at once.
        """
        self._replica.barrier("save_checkpoint")
        worker = self._link.worker
        directory = directory.absolute()

        # The other workers must learn of a failure, or a later checkpoint would confirm this one too.
        try:
            retention = self._remove_unneeded(directory)
            save = self._write(directory, states)
        except Exception:
            if worker is not None and strict:
                worker.checkpoints.completeness.note_failure()
            raise

        # The worker decides which previous files to keep, once it knows whether all replicas have saved.
        if worker is None:
            return
        retention.note_saved(save, worker.kvstore.round)
        when_known = partial(_settle, save, retention, directory, self._placement.index)
        if strict:
            worker.checkpoints.completeness.note_checkpoint(directory, worker.engine.common_steps or 0, when_known)
        else:
            when_known(True)

    def as_dict(self, states: Sequence[NamedState]) -> dict[str, object]:
        """Write the checkpoint into a temporary folder, and return its version and its files as byte tensors by name.

        Every process of every replica must call this. Rank 0 gets the files of all processes, and the others at least
        their own.
        """
        self._replica.barrier("checkpoint_dict")
        with tempfile.TemporaryDirectory() as folder:
            # The store's deadlines, which progress extends, cover the time in which replica 0 reads the servers' state.
            write = partial(self._write, Path(folder), states)
            self._link.layout.run_on_all_replicas(write, "checkpoint_dict", "checkpoint_dict failed")
            files = {path.name: torch.from_numpy(np.fromfile(path, np.uint8)) for path in Path(folder).glob(PATTERN)}
        return {"version": VERSION, "files": self._gather(files)}

    def _gather(self, files: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        """Return `files` together with other processes' files, gathered through the process group, the store, or both.

        Rank 0 gets all of them.
        """
        layout = self._link.layout
        is_nested = self._placement.is_nested
        group_spans_job = bool(layout.narrowing.groups)

        # Use the process group as far as it reaches, and the store for the replicas beyond it.
        if is_nested or group_spans_job:
            for others in gather_states(files, self._device):
                files = files | others
        if layout.store is not None and not group_spans_job:
            for others in gather_through_store(files, layout.store):
                files = files | others

        # Followers wait for their leader here, and not in the script's next collective.
        if is_nested:
            self._replica.barrier("checkpoint_dict")
        return files

    def _remove_unneeded(self, directory: Path) -> Retention:
        """Delete the previous versions that need not be kept in `directory`, and return its `Retention`.

        This makes room before a save. A follower on another machine than its leader removes its files only here.
        """
        index = self._placement.index
        if directory not in self._retentions:
            found = saved_versions(directory, index, self._replica.position)
            self._retentions[directory] = Retention([saved.save for saved in found])

        retention = self._retentions[directory]
        kept = self._replica.leader_value(retention.kept())
        self._replica.run_on_all_ranks(partial(remove_previous, directory, index, kept))
        return retention

    def _write(self, directory: Path, states: Sequence[NamedState]) -> str:
        """Write this process's file, and in replica 0 the outer file. Return the id of this save.

        The files are written under temporary names. None gets its final name before all processes of the replica have
        written theirs.
        """
        self._device = _accelerator_of(self._parameters) or self._device
        self._replica.run_on_all_ranks(partial(_make_directory, directory))
        own_path = file_of(directory, self._placement.index, self._placement.position)
        staged_own = staged(own_path)
        staged_outer = staged(own_path.with_suffix(f".{OUTER}"))

        def commit() -> None:
            """Give the staged files their final names, and keep the files that they replace as previous versions."""
            if self._link.worker is not None and self._placement.index == 0:
                supersede(staged_outer, file_of(directory, OUTER, self._placement.position))
            supersede(staged_own, own_path)

        discard([staged_own, staged_outer])  # A process that was killed may have left them.
        try:
            save = self._stage(states, staged_own, staged_outer)
            self._replica.run_on_all_ranks(commit)
        finally:
            discard([staged_own, staged_outer])
        return save

    def _stage(self, states: Sequence[NamedState], own_path: Path, outer_path: Path) -> str:
        """Write the worker's progress and the `states` to these temporary paths, and return the id of this save.

        All processes of the replica must call this. They get the same checkpoint id and save id.
        """
        link = self._link
        own = Checkpoint()
        own_id = None
        with link.call() as worker:
            if worker is not None:
                progress = worker.checkpoints.progress()
                own = worker.kvstore.checkpoints.save_servers(outer_path)
                own.registered[PROGRESS] = serialize(progress)
                own_id = worker.checkpoints.checkpoint_id(progress)

        # Only a worker can compute the checkpoint id, so the other processes take it from theirs.
        checkpoint_id = self._replica.run_on_all_ranks(lambda: own_id)[self._placement.worker_position]
        save: str = self._replica.leader_value(new_save())
        own.save = save

        for state in states:
            if state.scope is Scope.SHARDS:
                with contextlib.closing(PerProcess(state.stateful, state.name, link)) as shards, link.call() as worker:
                    if worker is not None:
                        own.registered[state.name] = serialize(shards)

        def write_own_file() -> None:
            """Add the states that this process saves on its own, and the metadata, and write the file."""
            for state in states:
                if state.scope is Scope.PROCESS or (state.scope is Scope.WORKER and link.worker is not None):
                    own.registered[state.name] = serialize(state.stateful)
            if self._parameters.excluded:
                own.registered[_EXCLUDED] = serialize(self._registry.excluded)
            own.extra[METADATA] = msgspec.to_builtins(self._describe(checkpoint_id, outer_path))
            write_checkpoint(own_path, own)

        self._replica.run_on_all_ranks(write_own_file)
        return save

    def _describe(self, checkpoint_id: str, outer_path: Path) -> Metadata:
        """Return the metadata of this process's file. Only a worker's describes the model and the outer file."""
        placement = self._placement
        metadata = Metadata(VERSION, placement.count, placement.size, placement.job_per_shard, checkpoint_id)
        if (worker := self._link.worker) is None:
            return metadata
        return msgspec.structs.replace(
            metadata,
            outer_summary=OuterFile.summary_of(outer_path) if placement.index == 0 else {},
            user_state=dict(worker.kvstore.checkpoints.user_state),
            trained_names=worker.trained_names,
        )


def unpack(link: WorkerLink, state: Mapping[str, Any], directory: Path) -> None:
    """Write the files of `state`, a result of `checkpoint_dict`, that this process needs into `directory`.

    Every process must call this. A `state` of another format raises `CheckpointError`.
    """
    index = link.placement.index
    position = link.placement.position

    def write_files() -> None:
        """Check the version of `state`, and write this process's file, replica 0's, and there the outer file."""
        if not isinstance(state, Mapping) or state.get("version") != VERSION or "files" not in state:
            raise CheckpointError(f"this is not version {VERSION} of what LocalSteps.checkpoint_dict returns")

        # Every replica needs replica 0's file for a fallback, and replica 0 needs the outer file.
        owners = (0, OUTER) if index == 0 else (0, index)
        patterns = [file_of(directory, owner, position).name for owner in owners]

        # Another replica has saved the checkpoint, so replica 0 takes any file of its position.
        if index == 0 and patterns[0] not in state["files"]:
            patterns = [file_of(directory, "*", position).name]

        # A name with a folder in it is ignored, so that nothing is written outside `directory`.
        for name, data in state["files"].items():
            if Path(name).name == name and any(fnmatchcase(name, pattern) for pattern in patterns):
                data.cpu().numpy().tofile(directory / name)

    link.layout.run_on_all_replicas(write_files, "checkpoint", "the checkpoint was not loaded")


class CheckpointReader:
    """One process's part of a checkpoint of `LocalSteps`, read and validated, but not yet restored.

    Every process must create it and call `restore`. A failure raises `CheckpointError` in all of them.

    Attributes:
        save: The id of the save that was chosen, or None if this replica lacks it.
        metadata: The metadata of replica 0's worker. It has no outer summary if that worker has read another replica's
            file.
        fallback_reason: The reason why all replicas continue from the state of replica 0, or empty if they do not.
    """

    def __init__(
        self, link: WorkerLink, parameters: Parameters, states: Sequence[NamedState], directory: Path, strict: bool
    ) -> None:
        """Choose, read and validate this process's file for these `states`. No training state changes.

        All replicas fall back to the state of replica 0 if their number has changed or another replica has saved the
        checkpoint. Unless `strict`, they also do so if a replica's file cannot be read.
        """
        self._link = link
        self._placement = link.placement
        self._replica = link.replica
        self._worker = link.worker
        self._parameters = parameters
        self._states = states
        self._directory = directory
        self._is_strict = strict

        self.save, self._own_file, self._outer_file = self._choose_files()
        self.metadata = self._share_metadata()

        # Decide whether the replicas can continue from their own files.
        self.fallback_reason = ""
        if not self.metadata.outer_summary:
            self.fallback_reason = f"{directory} was saved by another replica, so the outer momentum is reset"
        elif (saved := self.metadata.replicas) != self._placement.count:
            self.fallback_reason = f"the checkpoint has {saved} replicas, and this job has {self._placement.count}"

        # An unreadable file raises in all processes, so all repeat the read together, as a fallback.
        try:
            self._read_own_file()
        except CheckpointError as error:
            if strict or self.fallback_reason:
                raise
            self.fallback_reason = str(error)
            self._read_own_file()

    def restore(self, excluded: ExcludedState) -> None:
        """Load the states, the `excluded` tensors, the servers' state and the weights.

        In a fallback, all replicas first take replica 0's state, and rank 0 warns.
        """
        if self.fallback_reason:
            if self._placement.rank == 0:
                message = "all replicas continue from the weights and optimizer state of replica 0: %s"
                log.warning(message, self.fallback_reason)
            self._replica.run_on_all_ranks(self._adopt_first_replica)

        for state in self._states:
            if not state.is_optional or self._replica.leader_value(state.name in self._own.registered):
                self._restore_state(state)
        self._run_on_all_replicas(partial(self._restore_excluded, excluded))

        # All processes wait here for the slowest download, and not in a collective of the script.
        self._run_on_all_replicas(lambda: self._link.run(self._restore_worker))

    def _choose_files(self) -> tuple[str | None, Path, Path]:
        """Return the id of the chosen save, with the paths of this process's file and of the outer file.

        It is replica 0's latest checkpoint that all replicas have, or else its latest. A process that has no file of it
        takes the current file name, so that reading the file reports the problem. Unless the load is strict, replica 0
        may take the files that its machine has saved as another replica.
        """
        directory = self._directory
        index = self._placement.index
        position = self._placement.position
        worker = self._worker
        if index == 0 and not self._is_strict:
            index = self._replica.leader_value(min(replicas_in(directory, position), default=0))

        # Replica 0 can use a version only together with its outer file.
        versions = saved_versions(directory, index, position)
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
            if common and common[0] != candidates[0] and self._placement.rank == 0:
                log.info("the latest checkpoint in %s lacks a replica's part: loading the one before it", directory)
            return complete_saves.get((common or candidates or [""])[0])

        save = self._replica.run_on_all_ranks(agree)[0]
        outer_file = file_of(directory, OUTER, position)
        if chosen := next((saved for saved in versions if saved.save == save), None):
            return save, chosen.path, chosen.outer or outer_file
        return save, file_of(directory, index, position), outer_file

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
                worker_ids = needed[: self._placement.shards]
                complete_saves.setdefault(", ".join(process_ids[save] for process_ids in worker_ids), save)
        return complete_saves

    def _run_on_all_replicas(self, action: Callable[[], object]) -> None:
        """Run `action` in every process of the job. If it fails in one, the others raise `CheckpointError`."""
        self._link.layout.run_on_all_replicas(action, "checkpoint", f"{self._directory} was not loaded")

    def _share_metadata(self) -> Metadata:
        """Return the metadata that replica 0's workers read, and pass to the other workers and so to all processes."""
        worker = self._worker
        found: list[NDArray] = []

        def read() -> None:
            """Read the metadata in replica 0's workers."""
            if worker is not None and self._placement.index == 0:
                found.append(np.frombuffer(msgspec.json.encode(self._read_metadata(worker)), np.uint8).copy())

        def broadcast() -> object:
            """Return the metadata as JSON data in all workers, and None in a follower."""
            return worker and msgspec.json.decode(self._broadcast(worker.kvstore, next(iter(found), None)).tobytes())

        self._run_on_all_replicas(read)
        return msgspec.convert(self._replica.run_on_all_ranks(broadcast)[self._placement.worker_position], Metadata)

    def _read_metadata(self, worker: LocalStepsWorker) -> Metadata:
        """Return the metadata of this worker's file. Raises `CheckpointError` if the number of shards has changed."""
        metadata = metadata_of(read_header(self._own_file), self._own_file)
        saved = metadata.replica_size if metadata.sharded else 1
        now = self._placement.shards
        if saved != now:
            reason = (
                f"{self._directory} has the model in {saved} shards, and this job has {now}: shard and launch it as "
                "before. Under gradkv launch, the shards of a machine count as one"
            )
            raise CheckpointError(reason, path=str(self._directory))

        # gradkv 0.6 did not save the names.
        return msgspec.structs.replace(metadata, trained_names=metadata.trained_names or worker.trained_names)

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

        if self._placement.index == 0:
            self._own = self._read_file(self._own_file)
            self._validate(self._worker)
            if self.metadata.outer_summary:
                OuterFile.verify(self._outer_file, self.metadata.outer_summary)
        elif not self.fallback_reason:
            self._own = self._read_file_with_advice()
            self._validate(self._worker)

    def _read_as_follower(self, saved_size: int | None) -> None:
        """Read a follower's own file, unless there is a fallback or the replica's size differs from `saved_size`."""
        if self._worker is None and not self.fallback_reason and saved_size == self._replica.size:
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
        if metadata_of(checkpoint, file).checkpoint_id != self.metadata.checkpoint_id:
            raise CheckpointError(f"{file} belongs to another checkpoint than the file of replica 0", path=str(file))
        return checkpoint

    def _validate(self, worker: LocalStepsWorker) -> None:
        """Raise `CheckpointError` if the checkpoint has other trained parameters, or another number of objects."""
        file = self._own_file
        if name := worker.checkpoints.find_mismatch(self.metadata.trained_names):
            remedy = "Wrap and freeze the model as when saving"
            if name in self._parameters.excluded:
                remedy = "It is excluded now. Pass the same `exclude` as when saving; exclude=() shares all parameters"
            message = f"{file} belongs to another model: only one of them trains {name!r}. {remedy}"
            raise CheckpointError(message, path=str(file), key=name)

        # Count the script's objects, without the entries that `LocalSteps` adds.
        saved = sum(name.startswith(HOLDER) for name in self._own.registered)
        given = sum(state.name.startswith(HOLDER) for state in self._states)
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
        for saved in saved_versions(self._directory, 0, self._replica.position) if self._placement.index else ():
            if saved.metadata.outer_summary == self.metadata.outer_summary:
                with contextlib.suppress(CheckpointError):
                    self._own.registered = self._read_file(saved.path).registered
                    self._own.registered.pop(_EXCLUDED, None)

        store = self._worker.kvstore
        for name, is_optional in [(PROGRESS, False), *((state.name, state.is_optional) for state in self._states)]:
            data = self._own.registered.pop(name, None)
            data = store.group.broadcast_bytes(data, "a checkpoint") if is_optional else self._broadcast(store, data)
            if data is not None:
                self._own.registered[name] = data

    def _restore_state(self, state: NamedState) -> None:
        """Load this process's own entry into the object of `state`, or the leader's if it has none.

        Every process must call this.
        """
        data = self._own.registered.pop(state.name, None)
        source = f"{state.name!r} in {self._own_file}"
        if state.scope is Scope.SHARDS:
            self._run_on_all_replicas(partial(self._restore_shards, state, data, source))
            return

        # If any process lacks its own entry, the whole replica takes part in a broadcast of the leader's.
        if self._placement.has_followers and not all(self._replica.run_on_all_ranks(partial(bool, data is not None))):
            leader_data = self._replica.leader_bytes(data)
            data = leader_data if data is None else data

        assert data is not None, "`_validate` has counted the worker's entries"
        self._run_on_all_replicas(partial(deserialize_into, state.stateful, data, source))

    def _restore_shards(self, state: NamedState, data: NDArray | None, source: str) -> None:
        """Have the leader deserialize `data`, and send each process its part of the sharded object of `state`."""
        link = self._link
        with contextlib.closing(PerProcess(state.stateful, state.name, link)) as shards, link.call() as worker:
            if worker is not None:
                assert data is not None, "`_validate` has counted the worker's entries"
                deserialize_into(shards, data, source)

    def _restore_excluded(self, excluded: ExcludedState) -> None:
        """Load this process's excluded tensors, and warn if the checkpoint has none for it, as for a new rank."""
        file = self._own_file
        state = self._own.registered.pop(_EXCLUDED, None)
        if state is None and self.fallback_reason and self._parameters.excluded:
            state = self._read_excluded()

        if state is not None:
            deserialize_into(excluded, state, f"the excluded parameters in {file}")
        elif self._parameters.excluded:
            log.warning(
                "rank %d keeps the current values of its excluded parameters, such as %r: they were not loaded from %s",
                self._placement.rank,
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
                return checkpoint.registered.get(_EXCLUDED)
            problem = f"{self._own_file} is from a replica with another number of processes"
        except CheckpointError as error:
            problem = str(error)

        is_trained = any(tensor.requires_grad for tensor in self._parameters.excluded.values())
        if self._is_strict and is_trained and self._placement.index < self.metadata.replicas:
            remedy = "With strict=False, they keep their current values"
            raise CheckpointError(f"the excluded parameters cannot be loaded: {problem}. {remedy}")
        return None

    def _restore_worker(self, worker: LocalStepsWorker) -> None:
        """Load the servers' state from the outer file, and then the worker's weights and step count.

        Without an outer file, the job restarts from the saved weights instead.
        """
        progress = deserialize(self._own.registered.pop(PROGRESS), str(self._directory))
        if not self.metadata.outer_summary:
            worker.checkpoints.restart_from(progress, self.metadata.user_state, worker.restart)
            return

        # The outer file must hold every key that is in use: not those that are no longer trained, nor those of
        # broadcasts.
        store = worker.kvstore
        retired = worker.engine.release_keys()
        needed = {key for key in store.stats()["keys"] if key not in retired and not str(key).startswith(BROADCAST)}

        # Parameters outside of the model that the file lacks keep their global values.
        unsaved = sorted(set(worker.trained_names).difference(self.metadata.trained_names))
        kept = retired | {name: host_view(store.pull(name), name) for name in unsaved}
        store.load(OuterFile(self._outer_file, self.metadata.outer_summary, self._own, needed, kept))
        worker.checkpoints.restore_user_state(self.metadata.user_state)
        worker.checkpoints.restore(progress)


def _accelerator_of(parameters: Parameters) -> torch.device | None:
    """Return the device of the first trained parameter that is not on the CPU, or None if there is none."""
    return next((tensor.device for tensor in parameters.tensors.values() if not tensor.is_cpu), None)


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
