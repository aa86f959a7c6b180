"""The files of `LocalSteps.save_checkpoint`: their names, and which previous versions are kept.

All files have the format of `kv.save`. Each process reads and writes only its own, so they need no shared file system:

- `local_steps.R.P.safetensors`, of process P of replica R: its buffers, excluded parameters and stateful objects. A
  worker adds its weights, step count and codec state. Under DDP, only the leader saves the state that is equal in the
  replica. A leader that gathers a sharded model saves the whole weights, and each process's state of the objects with
  shards.
- `local_steps.outer.P.safetensors`, of replica 0's workers: the global weights and the outer optimizer.

Three things tie them together. The files that a replica writes in one call have the same `Checkpoint.save`, which is
empty in older files. The files of all replicas have the same `checkpoint_id`. Replica 0 records its outer file's
digest. A save keeps the files that it replaces (`kvstore/checkpoint/versions.py`) until all replicas are known to have
saved.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from kvstore.checkpoint.format import Checkpoint, read_header
from kvstore.checkpoint.versions import discard, previous_in, versions
from kvstore.errors import CheckpointError

VERSION = 1
"""The version of the format, which every file's `Metadata` records."""
PATTERN = "local_steps.*.safetensors"
"""The glob of all files of a checkpoint. Its star stands for the replica and the position, as in "0.1"."""
OUTER = "outer"
"""The word that replaces the replica's number in the name of the file with the global weights."""
METADATA = "local steps"
"""The entry of `Checkpoint.extra` that holds the `Metadata`."""


class Metadata(msgspec.Struct, omit_defaults=True):
    """The metadata in one process's file.

    Only workers set the fields that have defaults, and only replica 0 sets `outer_summary`.
    """

    version: int
    replicas: int
    replica_size: int = msgspec.field(name="size")
    sharded: bool
    """Whether each process was a worker, of a job for its shard."""
    checkpoint_id: str = msgspec.field(name="identity")
    """An id that is equal in all files of one checkpoint or, with `sharded`, in those of one shard."""
    outer_summary: dict[str, Any] = msgspec.field(name="outer", default_factory=dict)
    user_state: dict[str, Any] = {}
    trained_names: list[str] = msgspec.field(name="trained", default_factory=list)


class SavedVersion(NamedTuple):
    """One version of a process's checkpoint file.

    Attributes:
        save: The id of the call that wrote it, which all files of the replica from that call share.
        outer: The outer file that belongs to it, if there is one.
    """

    path: Path
    save: str
    metadata: Metadata
    outer: Path | None


def file_of(directory: Path, replica: int | str, position: int) -> Path:
    """Return the path `directory/local_steps.REPLICA.POSITION.safetensors`, whether or not that file exists.

    `replica` is a replica's number or `OUTER`, and `position` is the process's place in it.
    """
    return directory / PATTERN.replace("*", f"{replica}.{position}")


def metadata_of(checkpoint: Checkpoint, file: Path) -> Metadata:
    """Return a checkpoint's `Metadata`. Raise `CheckpointError` for `file` if it is invalid or of another version."""
    with contextlib.suppress(msgspec.ValidationError):
        if (metadata := msgspec.convert(checkpoint.extra.get(METADATA), Metadata)).version == VERSION:
            return metadata
    raise CheckpointError(f"{file} is not version {VERSION} of a checkpoint of LocalSteps", path=str(file))


def saved_versions(directory: Path, replica: int, position: int) -> list[SavedVersion]:
    """Return the readable versions of one process's file in `directory`, the latest first.

    In replica 0, each version is paired with the outer file whose digest it records.
    """
    outer_by_digest: dict[str, Path] = {}
    for file in versions(file_of(directory, OUTER, position)) if replica == 0 else ():
        with contextlib.suppress(CheckpointError):
            outer_by_digest.setdefault(read_header(file).digest, file)

    saved = []
    for file in versions(file_of(directory, replica, position)):
        with contextlib.suppress(CheckpointError):
            header = read_header(file)
            metadata = metadata_of(header, file)
            outer = outer_by_digest.get(metadata.outer_summary.get("digest", ""))
            saved.append(SavedVersion(file, header.save, metadata, outer))
    return saved


def replicas_in(directory: Path, position: int) -> list[int]:
    """Return the sorted numbers of the replicas whose process at `position` has a file in `directory`."""
    # The second field of a file's name is a replica's number, or `OUTER`.
    owners = (file.name.split(".")[1] for file in directory.glob(file_of(directory, "*", position).name))
    return sorted(int(owner) for owner in owners if owner.isdecimal())


def remove_previous(directory: Path, replica: int, kept: Collection[str]) -> None:
    """Delete the previous versions of a replica's files in `directory`, except those of the saves in `kept`.

    For replica 0, this includes the outer files. Only the files that this process can see are removed.
    """
    owners = (replica, OUTER) if replica == 0 else (replica,)
    previous = [file for owner in owners for file in previous_in(directory, PATTERN.replace("*", f"{owner}.*"))]

    # A kept save needs its own files and its outer file. The third field of a file's name is the position.
    needed: set[Path | None] = set()
    for position in {file.name.split(".")[2] for file in previous}:
        for saved in saved_versions(directory, replica, int(position)):
            if saved.save in kept:
                needed |= {saved.path, saved.outer}
    discard(file for file in previous if file not in needed)


class Retention:
    """Decides which of a replica's saves in one directory must be kept: at most three, besides a new one.

    All replicas keep the latest save that they know to be complete, so they always have one in common.
    """

    def __init__(self, found: Sequence[str]) -> None:
        """Start from the saves `found` in the directory, the latest first, and keep the oldest and the latest.

        The oldest counts as complete, because older saves were removed only in favor of a complete one.
        """
        self._complete = found[-1] if found else None
        self._later: list[tuple[str, int | None]] = [(save, None) for save in found[:1]]
        """The recent saves, the latest last, each with the number of rounds that had begun when it was made."""

    def kept(self) -> list[str]:
        """Return the ids of the saves to keep: the last complete one, and up to two recent ones."""
        complete = [] if self._complete is None else [self._complete]
        return complete + [save for save, _ in self._later]

    def note_saved(self, save: str, rounds: int) -> None:
        """Record a new `save`, made after `rounds` rounds had begun. Keep it and the last save of an earlier round.

        While no save counts as complete, the new one does. This only updates the record, and deletes no file.
        """
        if self._complete is None:
            self._complete = save  # There is nothing better to keep.
        # The round in flight may yet show all replicas that the last save before it is complete.
        of_earlier_rounds = [entry for entry in self._later if entry[1] != rounds]
        self._later = [*of_earlier_rounds[-1:], (save, rounds)]

    def note_outcome(self, save: str, is_complete: bool) -> None:
        """Record whether all replicas have saved their part of `save`, and stop keeping earlier unconfirmed saves.

        A complete save becomes the one that `kept` always includes, and an incomplete one loses that place.

        The outcomes of those earlier saves will not arrive any more. A save that is not among the recent ones is
        ignored.
        """
        saves = [later for later, _ in self._later]
        if save not in saves:
            return

        self._later = self._later[saves.index(save) :]
        if is_complete:
            self._complete = save
        elif self._complete == save:
            self._complete = None
