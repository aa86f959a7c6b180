"""Checkpoints of `LocalSteps` that a framework stores beside its own, at any step.

All files have the format of `kv.save`. Each process reads and writes only its own, so they need no shared file system:

- `local_steps.R.P.safetensors`, of process P of replica R: its buffers and the state of its holders. A worker adds its
  weights, its step count and its codec state. Within a DDP replica, only the leader saves what is equal in all.
- `local_steps.outer.P.safetensors`, of replica 0's workers: the common weights and the outer optimizer.
"""

from __future__ import annotations

import contextlib
import json
import logging
import tempfile
from collections.abc import Callable, Container, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

import torch
from kvstore.bindings.torch.broadcast import broadcast_bytes
from kvstore.bindings.torch.checkpoint.gather import gather_states
from kvstore.bindings.torch.checkpoint.registered import is_shareable
from kvstore.bindings.torch.checkpoint.serialize import StateDictWrapper, deserialize, deserialize_into, serialize
from kvstore.bindings.torch.local_steps.layout import Layout
from kvstore.bindings.torch.local_steps.worker import PROGRESS, Worker
from kvstore.checkpoint.format import Checkpoint, read_checkpoint, read_header, write_checkpoint
from kvstore.checkpoint.layouts import SavedFile
from kvstore.distributed.store import DistStore
from kvstore.errors import CheckpointError, MismatchError
from kvstore.terms import BROADCAST, Key
from kvstore.values.dtypes import NDArray
from kvstore.values.state import VALUE

log = logging.getLogger("kvstore")

VERSION = 1
PATTERN = "local_steps.*.safetensors"
BUFFERS = "buffers"
"""The name among the holders of the model's buffers, which DDP may leave different in each process."""
_FACTS = "local steps"
"""In `Checkpoint.extra` of a process's file: the version, the layout, and what tells one save from another."""


class _OuterFile(SavedFile):
    """The servers' state for `kv.load`. Only worker 0 has the file; the others know its header and their own state."""

    known_header: Checkpoint
    own: Checkpoint
    retired: Mapping[Key, NDArray]
    """Empty values for the store's keys of parameters that are no longer trained."""
    needed: Container[Key]

    def read(self) -> Checkpoint:
        """Leave out what an earlier model has left in the saving job's store, and add what one has left in this."""
        checkpoint = super().read()
        checkpoint.arrays = {key: arrays for key, arrays in checkpoint.arrays.items() if key in self.needed}
        checkpoint.steps = {key: step for key, step in checkpoint.steps.items() if key in self.needed}
        checkpoint.arrays |= {key: {VALUE: value} for key, value in self.retired.items()}
        return checkpoint

    def header(self) -> Checkpoint:
        return self.known_header

    def read_worker(self, rank: int) -> Checkpoint:
        return self.own

    def ranks(self) -> set[int]:
        return set()

    @property
    def round(self) -> int:
        return max(self.known_header.rounds.values(), default=0)


class Checkpoints:
    """One process's part in a save or load. `holders` has the objects whose state is included, by name."""

    def __init__(self, layout: Layout, worker: Worker | None, holders: Mapping[str, Any]) -> None:
        self._layout, self._replica = layout, layout.replica
        self._worker, self._holders = worker, holders
        self._own = _name(layout.index, self._replica.position)
        self._first = _name(0, self._replica.position)
        self._outer = _name("outer", self._replica.position)

    def save(self, directory: Path) -> None:
        """Needs no other replica. Raises CheckpointError in all processes of this one if one cannot write."""
        worker, own, identity = self._worker, Checkpoint(), ""

        def write_outer() -> str:
            nonlocal own, identity
            if worker is not None:
                progress = worker.progress()  # this waits for a round in flight
                own = _save_servers(worker, directory / self._outer)
                own.registered[PROGRESS] = serialize(StateDictWrapper(lambda: progress))
                identity = worker.identity(progress)
            return identity

        def write_own() -> None:
            for name, holder in self._holders.items():
                if worker is not None or name == BUFFERS or not is_shareable(holder):
                    own.registered[name] = serialize(holder)
            own.extra[_FACTS] = {
                "version": VERSION, "replicas": self._layout.count, "size": self._replica.size,
                "sharded": self._layout.sharded, "identity": identity or leaders,
            }  # fmt: skip
            if worker is not None and self._layout.index == 0:
                own.extra[_FACTS] |= {"outer": _header_of(directory / self._outer)}
                own.extra[_FACTS] |= {"user_state": dict(worker.kvstore._user_state), "trained": worker.trained}
            write_checkpoint(directory / self._own, own)

        self._replica.together(lambda: _make(directory))
        leaders = self._replica.together(write_outer)[0]
        self._replica.together(write_own)

    def load(self, directory: Path, strict: bool, train: Callable[[list[str]], None]) -> None:
        """`train` gets the names of the parameters that were trained when the checkpoint was saved.

        Raises CheckpointError in all processes if one cannot read. No state changes if a file is missing.
        """
        facts = self._facts(directory, f"{directory} was not loaded")
        counts = facts["replicas"], self._layout.count
        problem = (
            "" if counts[0] == counts[1] else "the checkpoint has {} replicas, and this job has {}".format(*counts)
        )
        try:
            own = self._read_own(directory, facts, all_replicas=not problem)
        except CheckpointError as error:
            if strict or problem:
                raise
            problem, own = str(error), self._read_own(directory, facts, all_replicas=False)
        train(facts["trained"])
        if problem:
            if self._layout.rank == 0:
                log.warning("all replicas continue from the weights and optimizer state of replica 0: %s", problem)
            self._as_worker(lambda worker: self._take_first_replica(worker, own, directory, facts))
        for name in self._holders:
            self._restore_holder(name, own.registered.pop(name, None), directory)
        self._as_worker(lambda worker: _load_servers(worker, directory / self._outer, facts, own))

    def as_dict(self, device: torch.device) -> dict[str, Any]:
        """Save, and return the files of the whole process group on its rank 0, and this process's on the others."""
        with tempfile.TemporaryDirectory() as folder:
            self.save(Path(folder))
            files = {path.name: torch.from_numpy(np.fromfile(path, np.uint8)) for path in Path(folder).glob(PATTERN)}
        for others in gather_states(files, device):
            files = files | others
        return {"version": VERSION, "files": files}

    def load_dict(self, state: Mapping[str, Any], strict: bool, train: Callable[[list[str]], None]) -> None:
        """Load a result of `as_dict`."""
        with tempfile.TemporaryDirectory(prefix="checkpoint_dict.") as folder:

            def unpack() -> None:
                if not isinstance(state, Mapping) or state.get("version") != VERSION or "files" not in state:
                    raise CheckpointError(f"this is not version {VERSION} of what LocalSteps.checkpoint_dict returns")
                needed = {self._own, self._first, *([self._outer] if self._layout.index == 0 else [])}
                for name in needed & state["files"].keys():
                    state["files"][name].cpu().numpy().tofile(Path(folder, name))

            self._everywhere("the checkpoint was not loaded", unpack)
            self.load(Path(folder), strict, train)

    def _read_own(self, directory: Path, facts: Mapping[str, Any], all_replicas: bool) -> Checkpoint:
        """Return this process's file; nothing if it is to get another's state. Only replica 0's may be needed."""
        own, file = Checkpoint(), directory / self._own

        def read_as_worker() -> None:
            nonlocal own
            if self._worker is not None and (all_replicas or self._layout.index == 0):
                own = _read(file, facts["identity"])
                self._check_fit(self._worker, own, file, facts["trained"])
            if self._worker is not None and self._layout.index == 0:
                _check_outer(directory / self._outer, facts["outer"])

        def read_as_follower() -> None:
            nonlocal own
            if self._worker is None and all_replicas and size == self._replica.size:
                own = _read(file, facts["identity"])

        self._everywhere(f"{directory} was not loaded", read_as_worker)
        size = self._replica.together(lambda: own.extra.get(_FACTS, {}).get("size"))[0]
        self._everywhere(f"{directory} was not loaded", read_as_follower)
        return own

    def _as_worker(self, act: Callable[[Worker], Any]) -> Any:
        """Call `act` if this process is a worker. Return its result, or else the leader's."""
        results = self._replica.together(lambda: None if self._worker is None else act(self._worker))
        return results[0 if self._worker is None else self._replica.position]

    def _restore_holder(self, name: str, own: NDArray | None, directory: Path) -> None:
        """Load this process's state into a holder, or the leader's if it has none."""
        state = own
        if self._layout.has_followers and not all(self._replica.together(lambda: own is not None)):
            leaders = self._replica.share_bytes(own)
            state = leaders if own is None else own
        assert state is not None, "`_check_fit` has counted a worker's"
        source = f"{name!r} in {directory / self._own}"
        self._everywhere(f"{directory} was not loaded", lambda: deserialize_into(self._holders[name], state, source))

    def _facts(self, directory: Path, failed: str) -> dict[str, Any]:
        """Return what the file of replica 0's worker says of the save, in every process."""
        worker, text = self._worker, None

        def read() -> None:
            nonlocal text
            if worker is not None and self._layout.index == 0:
                facts = _facts_in(read_header(directory / self._first), directory / self._first)
                saved, now = (facts["size"] if facts["sharded"] else 1), self._layout.shards
                if saved != now:
                    reason = f"{directory} has the model in {saved} shards, and this job has {now}: shard it as before"
                    raise CheckpointError(reason, path=str(directory))
                text = np.frombuffer(json.dumps(facts).encode(), np.uint8).copy()

        self._everywhere(failed, read)
        return dict(self._as_worker(lambda worker: json.loads(broadcast_bytes(worker.kvstore, text).tobytes())))

    def _check_fit(self, worker: Worker, own: Checkpoint, file: Path, trained: list[str]) -> None:
        if name := worker.misfit(trained):
            raise CheckpointError(
                f"{file} belongs to another model: only one of them trains {name!r}. Wrap and freeze the model as when "
                "saving", path=str(file), key=name,
            )  # fmt: skip
        if (saved := len(own.registered) - 2) != len(self._holders) - 1:  # without the progress and the buffers
            raise CheckpointError(
                f"{file} has the state of {saved} objects, such as an optimizer, but {len(self._holders) - 1} were "
                "given: pass the same objects as when saving", path=str(file),
            )  # fmt: skip

    def _take_first_replica(self, worker: Worker, own: Checkpoint, directory: Path, facts: Mapping[str, Any]) -> None:
        """Put replica 0's state into `own`. A worker that can read that replica's file downloads nothing."""
        own.arrays = {}
        if self._layout.index:
            with contextlib.suppress(CheckpointError):
                own.registered = _read(directory / self._first, facts["identity"]).registered
        for name in (PROGRESS, *self._holders):
            own.registered[name] = broadcast_bytes(worker.kvstore, own.registered.get(name))

    def _everywhere(self, otherwise: str, act: Callable[[], None]) -> None:
        """Call `act` in every process of every replica, and raise in all of them if it fails in one."""
        failure, store = None, self._layout.store
        try:
            self._replica.together(act)
        except Exception as error:  # the other replicas have to hear of it first
            failure = error
        text = "ok" if failure is None else f"failed: {failure}"
        try:
            self._replica.together(lambda: store.agree("checkpoint", text) if isinstance(store, DistStore) else None)
        except MismatchError as error:
            if failure is None:
                raise CheckpointError(f"{otherwise}: {error}") from None
        if failure is not None:
            raise failure


def _name(replica: int | str, position: int) -> str:
    return PATTERN.replace("*", f"{replica}.{position}")


def _make(directory: Path) -> None:
    try:
        directory.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise CheckpointError(f"the directory {directory} cannot be created: {error}", path=str(directory)) from error


def _facts_in(checkpoint: Checkpoint, file: Path) -> dict[str, Any]:
    facts = checkpoint.extra.get(_FACTS)
    if not isinstance(facts, dict) or facts.get("version") != VERSION:
        raise CheckpointError(f"{file} is not version {VERSION} of a checkpoint of LocalSteps", path=str(file))
    return facts


def _read(file: Path, identity: str) -> Checkpoint:
    checkpoint = read_checkpoint(file)
    if _facts_in(checkpoint, file)["identity"] != identity:
        raise CheckpointError(f"{file} belongs to another checkpoint than the file of replica 0", path=str(file))
    return checkpoint


def _header_of(file: Path) -> dict[str, Any]:
    """Return what workers without the file need to know of it."""
    header = read_header(file)
    arrays = [[key, list(names)] for key, names in header.arrays.items()]
    return {"arrays": arrays, "rounds": list(header.rounds.items()), "extra": header.extra, "digest": header.digest}


def _check_outer(file: Path, header: Mapping[str, Any]) -> None:
    if read_header(file, verify=True).digest != header["digest"]:
        raise CheckpointError(f"{file} belongs to another checkpoint than the file of replica 0", path=str(file))


def _save_servers(worker: Worker, file: Path) -> Checkpoint:
    """Write the servers' state on worker 0, and return this worker's codec state."""
    store = worker.kvstore
    if not isinstance(store, DistStore):
        store.save(file)
        return Checkpoint()
    with store._opened():
        store._calls.flush()
        return store._state().save_apart(file)


def _load_servers(worker: Worker, file: Path, facts: Mapping[str, Any], own: Checkpoint) -> None:
    store, header, source = worker.kvstore, facts["outer"], _OuterFile(file)
    arrays: dict[Any, dict[str, NDArray]] = {key: dict.fromkeys(names, np.empty(0)) for key, names in header["arrays"]}
    source.known_header = Checkpoint(
        arrays, rounds=dict(header["rounds"]), extra=header["extra"], digest=header["digest"]
    )
    source.retired = worker.release_keys()
    scratch = {key for key in store.stats()["keys"] if str(key).startswith(BROADCAST)}
    source.needed = needed = store.stats()["keys"].keys() - source.retired.keys() - scratch
    source.own = Checkpoint({key: unsent for key, unsent in own.arrays.items() if key in needed}, rounds=own.rounds)
    store.load(source)
    store.user_state = facts["user_state"]
    worker.restore(deserialize(own.registered.pop(PROGRESS), str(file.parent)))


def named_holders(buffers: Any, holders: Sequence[Any]) -> dict[str, Any]:
    return {BUFFERS: buffers} | {f"holder {number}": holder for number, holder in enumerate(holders)}
