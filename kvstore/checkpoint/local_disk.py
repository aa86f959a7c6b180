"""Keeps a machine's own files of periodic checkpoints, if it has joined the job or lacks the checkpoint directory.

The files are in STATE/training-HASH/, with the format and the names that they would have in the checkpoint directory. A
name contains the round and the job, so a worker only ever reads files of its job, or of the job from which it has
resumed. With a *copy* of the servers' part, the folder is a checkpoint directory from which this machine can take over
the job.
"""

from __future__ import annotations

import logging
import os
import shutil
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from kvstore.checkpoint import continuations
from kvstore.checkpoint.drafts import DRAFT
from kvstore.checkpoint.format import Checkpoint, write_checkpoint
from kvstore.checkpoint.periodic import (
    KEPT_CHECKPOINTS,
    PAUSE_BUDGET,
    PeriodicCheckpoint,
    WorkerFile,
    job_hash,
    jobs_resumed,
    parts_in,
    resumed,
    worker_files_in,
)
from kvstore.config import STATE_DIR
from kvstore.errors import CheckpointError, ConfigError
from kvstore.terminal import inform
from kvstore.wording import describe_size

log = logging.getLogger("kvstore")

KEPT_ROUNDS = KEPT_CHECKPOINTS + 1
"""For how many rounds a machine keeps its workers' files.

The job resumes from one of its `KEPT_CHECKPOINTS` complete checkpoints, and a worker may have written its file of the
next.
"""
KEPT_COPIES = 1
"""How many copies of the servers' part are kept. A copy replaces the last one only once it is completely on disk."""
MAX_COPIES_ON_DISK = KEPT_COPIES + 3
"""The most copies on disk at one time, for the estimate that users see.

It includes the copy being written, and the temporary files of two rounds, which a large model has.
"""
HOUR = 3600.0
KEPT_SECONDS = 14 * 24 * HOUR
"""How long the folder of another, idle training is kept at most."""
KEPT_TRAININGS = 3
"""How many folders of other trainings are kept, among those that have not been written for an hour."""
_TRAININGS = "training-" + "[0-9a-f]" * 8


def state_directory(environment: Mapping[str, str]) -> Path | None:
    """Return the directory for this user's trainings on this machine, or None if the user has no home directory.

    It is the directory that `environment` names under `STATE_DIR`, or else `gradkv` in `XDG_STATE_HOME` or in
    ~/.local/state.
    """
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
    """One worker's access to its training's folder in the state directory, which a machine's workers share."""

    def __init__(
        self, directory: str, job: str, earlier_jobs: Sequence[str], resumed: PeriodicCheckpoint | None
    ) -> None:
        """Derive the name of this training's folder, without creating it.

        Args:
            directory: The job's checkpoint directory.
            job: The job's `job_hash`.
            earlier_jobs: The result of `jobs_resumed`.
            resumed: The checkpoint with which the job began, if any.
        """
        self._root = state_directory(os.environ)
        self._job = job
        self._earlier_jobs = earlier_jobs
        self._resumed = resumed

        run = earlier_jobs[0] if earlier_jobs else job
        # Trainings that began with the same file of `save` have the same run, but not the same directory.
        self._name = "training-" + job_hash(ascii([run, directory]))
        self._has_written = self._has_warned = False

    @property
    def folder(self) -> Path | None:
        """This training's folder, which need not exist. It is None if the user has no home directory."""
        return self._root / self._name if self._root else None

    def files(self) -> list[WorkerFile]:
        """Return the workers' files on this machine that this job may use, the most suitable first.

        The folders of all trainings in the state directory are searched, by file name only.

        This job's files come first, the latest first. Those of the job that it resumed from follow, by their distance
        from the resumed round: a machine that takes over may have written another last round than this one.
        """
        all_files = [file for folder in self._folders() for file in worker_files_in(folder)]
        this_jobs = sorted((file for file in all_files if file.job == self._job), key=lambda file: -file.round)

        if (resumed_from := self._resumed) is None:
            return this_jobs
        earlier = [file for file in all_files if file.job == resumed_from.job]
        return this_jobs + sorted(earlier, key=lambda file: (abs(file.round - resumed_from.round), file.round))

    def latest_copy(self) -> PeriodicCheckpoint | None:
        """Return the latest local copy of the servers' part, from which this machine can take over, or None.

        It is found by the file names in this training's folder, and is not verified. An unreadable folder gives None.
        """
        with suppress(OSError):
            return max(parts_in(self._root / self._name), default=None) if self._root else None
        return None

    def claim(self) -> None:
        """Check that this machine has not trained in a rival continuation of this training. Call it before training.

        If the machine switches from an earlier run to this one, the new lineage is recorded.

        Raises:
            ConfigError: The machine belongs to another continuation of the training.
        """
        # A *lineage* is a run, followed by the runs and jobs that led to it. Taking over the job begins a new run.
        jobs = [*self._earlier_jobs, self._job]
        is_switching = False
        for folder in self._folders():
            recorded = continuations.read(folder)
            if continuations.are_rivals(jobs, recorded):
                raise ConfigError(
                    f"this machine has trained in run {recorded[0]}, and this job is run {jobs[0]}. Since a takeover, "
                    "both runs continue the same training separately, and they must not mix. Use the `launch` or "
                    f"`join` command of run {recorded[0]}, or give that run up on this machine: delete {folder}"
                )

            # The machine switches if it last trained in a run from which this one descends.
            is_switching |= bool(recorded) and recorded[0] in jobs[1:] and recorded[0] != jobs[0]

        if is_switching:
            with suppress(OSError, CheckpointError):
                continuations.record(self.ensure_folder(), self._earlier_jobs)

    def resumed_files(self) -> dict[int, WorkerFile]:
        """Return this machine's files of the checkpoint with which the job began, by the rank that wrote them.

        Only files with exactly that checkpoint's round and job count. The result is empty if the job did not resume.
        """
        return {file.rank: file for file in self.files() if self._is_resumed(file)}

    def write(
        self,
        number: int,
        rank: int,
        content: Checkpoint | None,
        strays: Collection[Path] = (),
        copy: Checkpoint | None = None,
        pauses: float = PAUSE_BUDGET,
    ) -> None:
        """Write a worker's files of one periodic checkpoint to this machine's disk, and remove old files.

        The first successful call also removes old trainings, records the lineage, and tells the user where the files
        are.

        Args:
            number: The checkpoint's round.
            rank: The worker's rank.
            content: The worker's own state, or None to write no such file.
            strays: Earlier files to move into this folder.
            copy: A copy of the servers' part, or None.
            pauses: The total seconds for which the writer may pause.

        Raises:
            CheckpointError: A file cannot be written. With a `copy`, that is also logged once.
        """
        try:
            folder = self.ensure_folder()
            if not self._has_written:
                self._remove_other_trainings()

            checkpoint = PeriodicCheckpoint(folder, number, self._job, 1)

            # The two files share the time for pauses.
            budget = pauses / (1 if copy is None else 2)
            if content is not None:
                write_checkpoint(checkpoint.worker_file(rank), content, budget)
            if copy is not None:
                write_checkpoint(checkpoint.part(0), copy, budget)
            if not self._has_written:
                continuations.record(folder, [*self._earlier_jobs, self._job])
        except (OSError, CheckpointError) as error:
            cause = f"{error}. {STATE_DIR} chooses another directory"
            if copy is not None and not self._has_warned:
                self._has_warned = True
                text = "worker %d cannot keep the job's checkpoint on this machine, which could not take over: %s"
                log.warning(text, rank, cause)
            self._remove_old_rounds()
            raise CheckpointError(f"worker {rank} cannot keep its own state on this machine: {cause}") from error

        if not self._has_written:
            self._has_written = True
            copy_note = (
                "" if copy is None else _describe_copy(_size(checkpoint.worker_file(rank)), _size(checkpoint.part(0)))
            )
            inform("worker %d keeps its own state in %s, on this machine's disk%s", rank, folder, copy_note)

        for path in strays:
            with suppress(OSError):
                shutil.move(path, folder / path.name)
        self._remove_old_rounds()

    def remove(self) -> None:
        """Remove this training's files and folder, whichever of this machine's workers wrote them.

        Unrelated files stay, and then so does the folder. Errors are ignored.
        """
        if self._root is not None:
            _remove_training(self._root / self._name)

    def ensure_folder(self) -> Path:
        """Create this training's folder if needed, accessible only to this user, and return it.

        Raises `OSError`, or `CheckpointError` if the user has no home directory.
        """
        if self._root is None:
            raise CheckpointError("this user has no home directory")

        # The default directory also holds this user's secret, which is refused if others can write there.
        self._root.mkdir(mode=0o700, parents=True, exist_ok=True)
        (folder := self._root / self._name).mkdir(mode=0o700, exist_ok=True)
        return folder

    def _folders(self) -> list[Path]:
        """Return the folders of all trainings in the state directory, or [] if it cannot be read."""
        with suppress(OSError):
            return [] if self._root is None else list(self._root.glob(_TRAININGS))
        return []

    def _is_resumed(self, file: WorkerFile | PeriodicCheckpoint) -> bool:
        """Return whether `file` has the round and the job of the checkpoint with which this job began."""
        return self._resumed is not None and (file.round, file.job) == (self._resumed.round, self._resumed.job)

    def _priority(self, file: WorkerFile | PeriodicCheckpoint) -> tuple[bool, bool, int, str]:
        """Return a sort key that is highest for the files most worth keeping, and equal within one checkpoint.

        This job's files rank first, then the resumed checkpoint, then later rounds. The round alone would not do, since
        an earlier job may have written rounds that the training repeats.
        """
        return file.job == self._job, self._is_resumed(file), file.round, file.job

    def _remove_old_rounds(self) -> None:
        """Delete all but the best `KEPT_COPIES` copies, and the workers' files of all but `KEPT_ROUNDS` rounds.

        `_priority` ranks both, within this training's folder. Errors in deleting are ignored.
        """
        if self._root is None:
            return

        folder = self._root / self._name
        with suppress(OSError):
            for old in sorted(parts_in(folder), key=self._priority)[:-KEPT_COPIES]:
                old.part(0).unlink(missing_ok=True)

        files = worker_files_in(folder)
        kept = sorted(set(map(self._priority, files)))[-KEPT_ROUNDS:]
        for file in files:
            if self._priority(file) not in kept:
                with suppress(OSError):  # Another worker may have been faster.
                    file.path.unlink()

    def _remove_other_trainings(self) -> None:
        """Delete the folders of other idle trainings that are beyond `KEPT_TRAININGS`, or older than `KEPT_SECONDS`.

        A folder is idle if it has not changed for an hour, and the most recently changed are kept.

        This machine is never told that a training was given up, so it can only judge by age.
        """
        ages = {folder: _age(folder) for folder in self._folders() if folder.name != self._name}

        # The list is sorted by age, so the most recently used trainings are kept.
        idle = sorted((age, folder) for folder, age in ages.items() if age > HOUR)
        for position, (age, folder) in enumerate(idle):
            if position >= KEPT_TRAININGS or age > KEPT_SECONDS:
                _remove_training(folder)


def disk_of(directory: str, job: str, resume: str) -> LocalDisk:
    """Create the `LocalDisk` of a job from its checkpoint directory, its id and its value of `KVSTORE_RESUME`.

    No folder is created yet.
    """
    return LocalDisk(directory, job_hash(job), jobs_resumed(resume), resumed(resume)[0] if resume else None)


def match_files(visible: Mapping[int, Collection[int]]) -> dict[int, int]:
    """Decide which rank's file each worker loads, and return the file's rank by the worker's rank.

    `visible` has, for each worker, the ranks whose files it can read. A worker may have another rank than in the job
    that wrote the checkpoint. It gets the file of its present rank if it can, and otherwise an unused one, if there is
    any. No file is used twice, since it holds residuals that must count once.
    """
    matched = {rank: rank for rank, files in visible.items() if rank in files}
    for rank in sorted(visible.keys() - matched.keys()):
        if unused := set(visible[rank]).difference(matched.values()):
            matched[rank] = min(unused)
            continue

        # No file is left for this worker. A worker that can read more files may give up its own and take another.
        for other, file in sorted(matched.items()):
            if file in visible[rank] and (unused := set(visible[other]).difference(matched.values())):
                matched[rank] = file
                matched[other] = min(unused)
                break
    return matched


def _describe_copy(own: int, copy: int) -> str:
    """Return the end of the message about local files, which gives the copy's size and the most disk space used.

    `own` and `copy` are the sizes in bytes of the worker's file and of the copy.
    """
    max_bytes = (KEPT_ROUNDS + 1) * own + MAX_COPIES_ON_DISK * copy
    return (
        ", with a copy of the job's checkpoint from which this machine can take over. "
        f"The copy has {describe_size(copy)}, and all files take up to {describe_size(max_bytes)}. "
        "`gradkv join --no-local-checkpoints` keeps no copy"
    )


def _size(path: Path) -> int:
    """Return the size of a file in bytes, or 0 if it cannot be accessed."""
    try:
        return path.stat().st_size
    except OSError:
        return 0


def _age(path: Path) -> float:
    """Return the seconds since the last change; 0 if the path is gone."""
    try:
        return time.time() - path.stat().st_mtime
    except OSError:
        return 0.0


def _remove_training(folder: Path) -> None:
    """Delete the checkpoint files, drafts and lineage in a training's folder, and then the folder if it is empty.

    Other files stay, because the user may have chosen a directory that holds some. Errors are ignored.
    """
    with suppress(OSError):
        files = [*(file.path for file in worker_files_in(folder)), *(copy.part(0) for copy in parts_in(folder))]
        for path in (*files, *folder.glob(DRAFT), folder / continuations.NAME):
            path.unlink(missing_ok=True)
        folder.rmdir()
