"""Finds a checkpoint in any layout, for `load` and `--resume`.

- `save` writes the file PATH, and PATH.rankN for each worker that has state of its own (`SavedFile`).
- Periodic checkpoints are in a directory, with one file per server and worker (`periodic.PeriodicCheckpoint`).
- `LocalSteps.save_checkpoint` writes the servers' state to a file that only worker 0 can read (`OuterFile`).

`save` replaces several files, so it first writes them all with the suffix `STAGED`. Renaming PATH commits the new
checkpoint. A worker's file that was not renamed afterwards is still found, by the random id that it shares with PATH.
"""

from __future__ import annotations

import glob
import json
from collections.abc import Container, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from kvstore.checkpoint.format import USER_STATE, Checkpoint, read_checkpoint, read_header, rename
from kvstore.checkpoint.periodic import CHUNKS, PeriodicCheckpoint, latest_whole
from kvstore.errors import CheckpointError
from kvstore.shared_types import BROADCAST, Key
from kvstore.values.dtypes import NDArray
from kvstore.values.state import SERVER_INCREMENTS, UNSENT, VALUE

STAGED = ".new"
"""The suffix of a file that `save` has written, but not yet renamed to its final name."""
RANKS_WITH_FILES = "ranks with files"
"""The entry of the main file's `extra` that lists the ranks which wrote a PATH.rankN, as a JSON list of integers.

This is its format 1; another format would get another name. It is absent if no rank wrote a file, and in files of
0.10.0 and earlier. No PATH.rankN is then required.
"""


@dataclass(frozen=True)
class SavedFile:
    """A checkpoint that `save` wrote: the main file at `path`, and the workers' files beside it.

    It holds only the path, which is not checked. Each method reads the files again.

    It has the same reading methods as `PeriodicCheckpoint`. They raise `CheckpointError`.
    """

    path: Path

    def __str__(self) -> str:
        return str(self.path)

    def __fspath__(self) -> str:
        return str(self.path)

    @property
    def round(self) -> int:
        """The highest round count of any key, read from the file's header."""
        return max(read_header(self.path).rounds.values(), default=0)

    def read(self) -> Checkpoint:
        """Read and verify the main file, and return the servers' state and the replicated registered state."""
        return read_checkpoint(self.path)

    def header(self) -> Checkpoint:
        """Return the main file's content without the keys' arrays, but with registered state.

        The digest is not verified.
        """
        return read_header(self.path, registered=True)

    def worker_file(self, rank: int) -> Path:
        """Return the path PATH.rankN of the file of worker `rank`, which need not exist."""
        return Path(f"{self.path}.rank{rank}")

    def read_worker(self, rank: int) -> Checkpoint:
        """Return the state in the file of worker `rank`, or an empty checkpoint if it wrote no file in this save.

        A staged file of this save takes precedence. Raises `CheckpointError` if the file that the worker wrote is
        missing, or was replaced by that of another save.
        """
        file = self.worker_file(rank)
        if self._belongs(staged(file)):
            return read_checkpoint(staged(file))

        try:
            exists = file.exists()
        except OSError as error:
            raise CheckpointError(f"{file} cannot be read: {error}", path=str(file)) from error

        header = read_header(self.path)
        if exists and read_header(file).save == header.save:
            return read_checkpoint(file)
        if rank in header.extra.get(RANKS_WITH_FILES, ()):
            raise CheckpointError(
                f"{file}, with the residuals and local state of worker {rank}, is missing or belongs to a different "
                f"save than {self}: keep the PATH.rankN files together with PATH",
                path=str(file),
            )
        return Checkpoint()

    def ranks(self) -> set[int]:
        """Return the ranks that have a file of this save, staged or not.

        This reads the header of each PATH.rankN to compare its save id. Unreadable files are left out.
        """
        files = self.path.parent.glob(f"{glob.escape(self.path.name)}.rank*")
        ranks = {file: file.name.removesuffix(STAGED).rpartition(".rank")[2] for file in files}
        return {int(rank) for file, rank in ranks.items() if rank.isdecimal() and self._belongs(file)}

    def commit_worker(self, rank: int) -> bool:
        """Rename the staged file of worker `rank` to its final name if it belongs to this save.

        Return whether it did.
        """
        file = self.worker_file(rank)
        if belongs := self._belongs(staged(file)):
            rename(staged(file), file)
        return belongs

    def _belongs(self, file: Path) -> bool:
        """Return whether `file` is readable and has the same save id as the main file."""
        with suppress(CheckpointError):
            return read_header(file).save == read_header(self.path).save
        return False


@dataclass(frozen=True)
class OuterFile(SavedFile):
    """A file that `Checkpoints.save_servers` wrote, as a source for `load`. It needs no shared file system.

    Attributes:
        summary: The result of `summary_of`, which replaces the file on workers other than 0.
        own: This worker's codec state, as `save_servers` returned it.
        needed: The keys to restore. Other keys in the file belong to an earlier model of the saving job.
        retired: Empty values for this store's keys of parameters that are no longer trained.
    """

    summary: Mapping[str, Any]
    own: Checkpoint
    needed: Container[Key]
    retired: Mapping[Key, NDArray]

    @staticmethod
    def summary_of(path: Path) -> dict[str, Any]:
        """Return the file's header as JSON data: each key's array names, the rounds, `extra` and the digest."""
        header = read_header(path)
        arrays = [[key, list(names)] for key, names in header.arrays.items()]
        rounds = list(header.rounds.items())
        return {"arrays": arrays, "rounds": rounds, "extra": header.extra, "digest": header.digest}

    @staticmethod
    def verify(path: Path, summary: Mapping[str, Any]) -> None:
        """Raise `CheckpointError` unless the file is undamaged, and has the digest in `summary`."""
        if read_header(path, verify=True).digest != summary["digest"]:
            raise CheckpointError(f"{path} belongs to another checkpoint than the file of replica 0", path=str(path))

    def read(self) -> Checkpoint:
        """Read the file, keep only the `needed` keys, and add the empty values of the `retired` keys."""
        checkpoint = super().read()
        checkpoint.arrays = {key: arrays for key, arrays in checkpoint.arrays.items() if key in self.needed}
        checkpoint.steps = {key: step for key, step in checkpoint.steps.items() if key in self.needed}
        checkpoint.arrays |= {key: {VALUE: value} for key, value in self.retired.items()}
        return checkpoint

    def header(self) -> Checkpoint:
        """Rebuild the file's header from `summary`, with empty placeholder arrays. The file is not read."""
        summary = self.summary
        arrays = {key: dict.fromkeys(names, np.empty(0)) for key, names in summary["arrays"]}
        return Checkpoint(arrays, rounds=dict(summary["rounds"]), extra=summary["extra"], digest=summary["digest"])

    def read_worker(self, rank: int) -> Checkpoint:
        """Return this worker's `own` codec state for the `needed` keys, whatever `rank` is."""
        arrays = {key: state for key, state in self.own.arrays.items() if key in self.needed}
        return Checkpoint(arrays, rounds=self.own.rounds)

    def ranks(self) -> set[int]:
        """Return an empty set, since this layout has no workers' files."""
        return set()


type Source = SavedFile | PeriodicCheckpoint


def staged(path: Path) -> Path:
    """Return the temporary name under which `save` writes `path` before it commits the checkpoint."""
    return Path(f"{path}{STAGED}")


def find_checkpoint(path: str | Path) -> Source:
    """Return the latest usable periodic checkpoint if `path` is a directory, and otherwise a `SavedFile` for it.

    The file of a `SavedFile` is not opened here, so it need not exist.

    Raises `CheckpointError` if the directory has no usable checkpoint.
    """
    with suppress(OSError):  # Reading the file will report the error.
        if Path(path).is_dir():
            return latest_whole(Path(path))
    return SavedFile(Path(path))


def is_scratch(checkpoint: Checkpoint, key: Key) -> bool:
    """Return whether a binding used `key` only for a broadcast or for per-step flags, so its value is not needed.

    Such a key's name begins with `BROADCAST`. It holds flags, or has no updates in `checkpoint`.
    """
    if not (isinstance(key, str) and key.startswith(BROADCAST)):
        return False
    return key.startswith(f"{BROADCAST}flags/") or not checkpoint.steps.get(key)


def read_for_resume(source: Source) -> Checkpoint:
    """Read the state from which a resumed job starts, without scratch keys.

    A file of `save` is reduced to what a periodic checkpoint would hold: no increments, and of a key that holds sums
    only the residual.
    """
    checkpoint = source.read()
    checkpoint.arrays = {key: arrays for key, arrays in checkpoint.arrays.items() if not is_scratch(checkpoint, key)}

    for key, arrays in list(checkpoint.arrays.items()) if isinstance(source, SavedFile) else ():
        only_sums = checkpoint.holds_sums(key)
        for name in [name for name in arrays if name.startswith(SERVER_INCREMENTS) or (only_sums and name != UNSENT)]:
            del arrays[name]

        # A dense key that was pushed stays even without arrays: restoring it tells the servers its round offset.
        was_pushed = checkpoint.rounds.get(key) and key not in checkpoint.tables
        if not (arrays or was_pushed):
            del checkpoint.arrays[key]
    return checkpoint


def resume_text_of(file: SavedFile) -> str:
    """Return the value of `KVSTORE_RESUME` for a file of `save`, in the format of `resume_text`.

    The value is a JSON list: the path, the round, the run's name, 0 parts, the user state, and the lineage, which has
    only that run. The whole file is read to verify its digest.

    The file begins a run, which is named by its digest. Raises `CheckpointError` if the file is damaged, is only part
    of a checkpoint, or holds no model.
    """
    # Only a part of a periodic checkpoint has the entry `CHUNKS`.
    header = read_header(file.path, verify=True)
    if CHUNKS in header.extra or not header.steps or not any(VALUE in arrays for arrays in header.arrays.values()):
        reason = "is only a part of a checkpoint: pass the checkpoint directory, or the path that was passed to kv.save"
    elif all(map(header.holds_sums, header.arrays)) and not header.registered:
        reason = "contains sums of gradients, but no optimizer and no model to resume from: use kv.load to read it"
    else:
        run = header.digest[:8]
        return json.dumps([str(file), file.round, run, 0, header.extra.get(USER_STATE, {}), [run]])
    raise CheckpointError(f"{file} {reason}", path=str(file))


def source_of(periodic: PeriodicCheckpoint) -> Source:
    """Return the checkpoint to which a result of `periodic.resumed` refers.

    With 0 parts, its `folder` is the path of a file of `save`.
    """
    return periodic if periodic.parts else SavedFile(periodic.folder)
