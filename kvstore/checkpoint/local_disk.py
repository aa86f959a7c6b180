"""Where a worker keeps its files of periodic checkpoints if its machine does not share the checkpoint directory.

They lie in STATE/training-HASH/, in the format and with the names that they have in that directory. A name contains the
round and the job, so a worker can only ever read the checkpoint that its job has chosen. The directory of a training
serves only to remove files.
"""

from __future__ import annotations

import logging
import os
import shutil
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from kvstore.checkpoint.format import DRAFT, Checkpoint, write_checkpoint
from kvstore.checkpoint.periodic import (
    KEPT,
    PAUSE_BUDGET,
    PeriodicCheckpoint,
    WorkerFile,
    short_name,
    worker_files_in,
)
from kvstore.config import STATE_DIR
from kvstore.errors import CheckpointError

log = logging.getLogger("kvstore")

KEPT_ROUNDS = KEPT + 1
"""The job resumes from one of its `KEPT` complete checkpoints, and a worker may have written its file of the next."""
HOUR = 3600.0
KEPT_SECONDS = 14 * 24 * HOUR
KEPT_TRAININGS = 3
"""Of the other trainings that have not written for an hour, so many stay, for `KEPT_SECONDS` at most."""
_TRAININGS = "training-" + "[0-9a-f]" * 8


def state_directory(environment: Mapping[str, str]) -> Path | None:
    """Return the directory for all trainings of this user on this machine; None if the user has no home."""
    if environment.get(STATE_DIR):
        return Path(environment[STATE_DIR]).absolute()
    base = Path(environment.get("XDG_STATE_HOME", ""))
    if not base.is_absolute():
        try:
            base = Path.home() / ".local" / "state"
        except RuntimeError:
            return None
    return base / "gradkv"


class LocalDisk:
    """One worker's view of the state directory, which the workers of a machine share. No method raises."""

    def __init__(
        self, directory: str, job: str, earlier_jobs: Sequence[str], resumed: PeriodicCheckpoint | None
    ) -> None:
        """Args:
            directory: the job's checkpoint directory.
            job, earlier_jobs: the results of `short_name` and `jobs_resumed`.
            resumed: the checkpoint that the job began with.
        """  # fmt: skip
        self._root = state_directory(os.environ)
        self._job, self._resumed = job, resumed
        run = earlier_jobs[0] if earlier_jobs else job
        # Trainings that began with the same file of `save` have the same run, but not the same directory.
        self._name = "training-" + short_name(ascii([run, directory]))
        self._has_written = self._has_warned = False

    def files(self) -> list[WorkerFile]:
        """Return the files of this job and of the checkpoint that it began with, the latest first."""
        found = [file for folder in self._folders() for file in worker_files_in(folder)]
        usable = [file for file in found if file.job == self._job or self._is_resumed(file)]
        return sorted(usable, key=self._priority, reverse=True)

    def resumed_files(self) -> dict[int, WorkerFile]:
        """Return the files of the checkpoint that the job began with, by the rank that wrote them."""
        return {file.rank: file for file in self.files() if self._is_resumed(file)}

    def write(self, number: int, rank: int, content: Checkpoint, strays: Collection[Path] = ()) -> None:
        """Write a worker's file of round `number`, and remove old files. `strays` are earlier ones to move here."""
        try:
            if self._root is None:
                raise CheckpointError("this user has no home directory")
            folder = self._root / self._name
            # The default directory also holds this user's secret, which is refused if others can write there.
            self._root.mkdir(mode=0o700, parents=True, exist_ok=True)
            folder.mkdir(mode=0o700, exist_ok=True)
            if not self._has_written:
                self._remove_other_trainings()
            write_checkpoint(WorkerFile(folder, number, self._job, rank).path, content, PAUSE_BUDGET)
        except (OSError, CheckpointError) as error:
            if not self._has_warned:
                self._has_warned = True
                log.warning(
                    "worker %d cannot keep its own state, such as its optimizer's, on this machine, and would resume "
                    "without it: %s. %s chooses another directory", rank, error, STATE_DIR,
                )  # fmt: skip
            return
        if not self._has_written:
            self._has_written = True
            log.warning("worker %d keeps its own state in %s, on this machine's disk", rank, folder)
        for path in strays:
            with suppress(OSError):
                shutil.move(path, folder / path.name)
        self._remove_old_rounds(folder)

    def remove(self) -> None:
        """Remove the files of this training, whichever of this machine's workers wrote them."""
        if self._root is not None:
            _remove_training(self._root / self._name)

    def _folders(self) -> list[Path]:
        with suppress(OSError):
            return [] if self._root is None else list(self._root.glob(_TRAININGS))
        return []

    def _is_resumed(self, file: WorkerFile) -> bool:
        return self._resumed is not None and (file.round, file.job) == (self._resumed.round, self._resumed.job)

    def _priority(self, file: WorkerFile) -> tuple[bool, bool, int, str]:
        """Equal for the files of one checkpoint. An earlier job may have written rounds that the training repeats."""
        return file.job == self._job, self._is_resumed(file), file.round, file.job

    def _remove_old_rounds(self, folder: Path) -> None:
        files = worker_files_in(folder)
        kept = sorted(set(map(self._priority, files)))[-KEPT_ROUNDS:]
        for file in files:
            if self._priority(file) not in kept:
                with suppress(OSError):  # another worker may have been faster
                    file.path.unlink()

    def _remove_other_trainings(self) -> None:
        """Nothing tells this machine that a training was given up, so only age can."""
        ages = {folder: _age(folder) for folder in self._folders() if folder.name != self._name}
        idle = sorted((age, folder) for folder, age in ages.items() if age > HOUR)
        for place, (age, folder) in enumerate(idle):
            if place >= KEPT_TRAININGS or age > KEPT_SECONDS:
                _remove_training(folder)


def match_files(visible: Mapping[int, Collection[int]]) -> dict[int, int]:
    """Decide which rank's file each worker loads, given the ranks whose files each worker can read.

    A worker may have another rank than in the job that wrote the checkpoint. It gets the file of its present rank if it
    can, and otherwise one that is left. No file is used twice, since it holds residuals that must count once.
    """
    matched = {rank: rank for rank, files in visible.items() if rank in files}
    for rank in sorted(visible.keys() - matched.keys()):
        if left := set(visible[rank]).difference(matched.values()):
            matched[rank] = min(left)
    return matched


def _age(path: Path) -> float:
    """Return the seconds since the last change; 0 if the path is gone."""
    try:
        return time.time() - path.stat().st_mtime
    except OSError:
        return 0.0


def _remove_training(folder: Path) -> None:
    """Remove only what workers have written: the user may have chosen a directory that holds other files."""
    with suppress(OSError):
        for path in (*(file.path for file in worker_files_in(folder)), *folder.glob(DRAFT)):
            path.unlink(missing_ok=True)
        folder.rmdir()
