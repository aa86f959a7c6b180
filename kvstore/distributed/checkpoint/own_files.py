"""`OwnFiles`: chooses between the checkpoint directory and the local disk, for one worker's periodic checkpoints."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from itertools import groupby
from pathlib import Path

from kvstore.checkpoint.finished import mark_finished
from kvstore.checkpoint.format import Checkpoint, read_header, write_checkpoint
from kvstore.checkpoint.layouts import source_of
from kvstore.checkpoint.local_disk import disk_of, match_files
from kvstore.checkpoint.periodic import (
    KEPT_CHECKPOINTS,
    PAUSE_BUDGET,
    PeriodicCheckpoint,
    WorkerFile,
    job_hash,
    jobs_resumed,
    latest_worker_state,
    parts_in,
    resumed,
    worker_files_in,
)
from kvstore.checkpoint.versions import discard
from kvstore.config import Config
from kvstore.errors import CheckpointError
from kvstore.group.group import Group
from kvstore.runtime.member import Member
from kvstore.terminal import inform

INCARNATION = "incarnation"
"""The field in the `extra` of a worker's file that holds its writer's incarnation."""


class OwnFiles:
    """Writes one worker's own files of periodic checkpoints, and finds the files that it resumes from.

    The files go to the job's checkpoint directory if this machine shares it, and otherwise to the local disk.
    """

    def __init__(self, config: Config, member: Member) -> None:
        """Open the checkpoint that the job resumes from, if any, and locate the local disk's folder."""
        self._config = config
        self._member = member
        self._rank = member.rank or 0
        self._job = job_hash(member.job)
        self._folder = Path(config.checkpoint_dir)
        self._resumed = resumed(config.resume)[0] if config.resume else None
        self.local_disk = disk_of(config.checkpoint_dir, member.job, config.resume)
        self._unconfirmed: list[Path] = []
        """The files that this worker has written to the directory without seeing any file of the servers there."""
        self._is_local = False
        """Whether the directory was found not to be shared, so that files go to the local disk."""
        self.has_resumed_file = False
        """Whether `match_resumed` has found a file for this worker."""

    def write(
        self,
        checkpoint: PeriodicCheckpoint,
        content: Checkpoint | None,
        copy: Checkpoint | None = None,
        pauses: float = PAUSE_BUDGET,
    ) -> None:
        """Write this worker's file of a checkpoint to the shared directory if there is one, or else to the local disk.

        Args:
            checkpoint: Names the round and the files.
            content: This worker's own state, or None if it has none to write.
            copy: A copy of the servers' part. With one, the local disk gets all files too, since a shared directory may
                vanish with the first machine.
            pauses: The pause budget of `write_checkpoint`, in seconds.

        Raises:
            CheckpointError: This worker's own state cannot be written. A failure of the `copy` alone is not raised.
        """
        if content is not None:
            content.extra[INCARNATION] = self._member.incarnation
        is_on_local_disk = False
        if copy is not None:
            with suppress(CheckpointError):
                self.local_disk.write(checkpoint.round, self._rank, content, copy=copy, pauses=pauses)
                is_on_local_disk = True
        if content is None:
            return

        # The directory is shared, so the files that were written to it on trial can stay.
        if self._is_confirmed_as_shared():
            self._unconfirmed = []
            self._is_local = False
            write_checkpoint(checkpoint.worker_file(self._rank), content, pauses)
            return

        if self._config.gateway and not self._is_local and len(self._unconfirmed) < KEPT_CHECKPOINTS:
            # The servers may still be writing their first files. A directory of the same name proves nothing.
            with suppress(CheckpointError):
                write_checkpoint(checkpoint.worker_file(self._rank), content, pauses)
                self._unconfirmed.append(checkpoint.worker_file(self._rank))
                return

        # The directory is not shared. Use the local disk, and take the earlier files out of the directory.
        stray_files = self._unconfirmed
        self._unconfirmed = []
        self._is_local = True
        if is_on_local_disk:
            discard(stray_files)
        else:
            self.local_disk.write(checkpoint.round, self._rank, content, stray_files, pauses=pauses)

    def mark_finished(self) -> None:
        """Mark the training as finished, if this worker shares the checkpoint directory. Call this at exit."""
        if self._is_confirmed_as_shared():
            mark_finished(self._folder, [*jobs_resumed(self._config.resume), self._job])

    def match_resumed(self, group: Group) -> WorkerFile | None:
        """Agree with the other workers on who resumes from which worker file, and return this worker's, or None.

        This is a collective of all workers that begin a resumed job. A machine may get the file of another rank, if its
        rank has changed.
        """
        if self._resumed is None or not self._resumed.parts:  # The user distributes the files of `save`.
            return None

        # Collect the files that this machine can read, by the rank that wrote them.
        files_by_rank = self.local_disk.resumed_files()
        is_shared = all(_exists(self._resumed.part(number)) for number in range(self._resumed.parts))
        for file in worker_files_in(self._resumed.folder):
            # In a shared directory, another rank's file belongs to another machine.
            is_candidate = file.rank == self._rank or not is_shared
            if is_candidate and (file.round, file.job) == (self._resumed.round, self._resumed.job):
                files_by_rank[file.rank] = file

        # The result maps each worker's present rank to the rank of the file that it takes.
        file_rank_of = match_files(group.all_gather(sorted(files_by_rank), "the workers' checkpoint files", list[int]))
        if self._rank not in file_rank_of:
            return None
        self.has_resumed_file = True
        if file_rank_of[self._rank] != self._rank:
            inform("this machine was worker %d, and continues as worker %d", file_rank_of[self._rank], self._rank)
        return files_by_rank[file_rank_of[self._rank]]

    def latest(self, ranks: Sequence[int]) -> tuple[str, Checkpoint] | None:
        """Return a description and the content of the latest periodic file of one of `ranks`, or None.

        The search covers the checkpoint directory, then the local disk, and in an elastic job the resumed checkpoint.
        """
        found = latest_worker_state(self._folder, self._job, ranks) if self._config.checkpoint_dir else None
        return found or self._latest_on_local_disk(ranks) or self._resumed_in_elastic_job(ranks)

    def _latest_on_local_disk(self, ranks: Sequence[int]) -> tuple[str, Checkpoint] | None:
        """Return the description and content of the latest readable local file of `ranks`, or None.

        This worker's own rank is preferred, and a file that it has inherited counts as its own.
        """
        # Go through the checkpoints, and within each try this worker's own rank first: False sorts before True.
        for _, checkpoint_files in groupby(self.local_disk.files(), key=lambda file: (file.job, file.round)):
            for file in sorted(checkpoint_files, key=lambda file: file.rank != self._rank):
                if file.rank in ranks or (self._rank in ranks and self._is_inherited(file)):
                    with suppress(CheckpointError):  # The file may have been removed just now.
                        return str(file), file.read()
        return None

    def _is_inherited(self, file: WorkerFile) -> bool:
        """Return whether this joiner inherits `file` from a departed worker of this machine that had another rank.

        An original worker inherits nothing. A joiner inherits any file of an earlier job, and a file of this job if its
        writer no longer holds that rank.
        """
        if not self._member.incarnation:
            return False  # An original worker got its file in `match_resumed`.

        # A file of an earlier job is always inherited. One of this job is if its writer no longer holds that rank.
        if file.job != self._job:
            return True
        slot = self._member.roster.worker(file.rank)
        with suppress(CheckpointError):  # A worker on another machine may have taken that rank since.
            return slot.gone is not None or slot.incarnation != read_header(file.path).extra.get(INCARNATION)
        return False

    def _resumed_in_elastic_job(self, ranks: Sequence[int]) -> tuple[str, Checkpoint] | None:
        """Return the description and content of the first readable file of `ranks` in the resumed checkpoint.

        The ranks are tried in ascending order.

        Return None if there is none, or if the job is not elastic or not resumed.
        """
        if self._resumed is None or not self._config.max_workers:
            return None

        source = source_of(self._resumed)
        for rank in sorted(source.ranks().intersection(ranks)):
            with suppress(CheckpointError):
                return f"worker {rank}'s checkpoint of round {self._resumed.round}", source.read_worker(rank)
        return None

    def _is_confirmed_as_shared(self) -> bool:
        """Return whether this worker certainly sees the same checkpoint directory as the servers.

        It suffices that the directory exists, except for a worker of `gradkv join`. That may have a directory of the
        same name on its own disk, so it must also see this job's files there. An OSError gives False.
        """
        try:
            if not self._config.gateway:
                return self._folder.is_dir()
            return any(checkpoint.job == self._job for checkpoint in parts_in(self._folder))
        except OSError:
            return False


def _exists(path: Path) -> bool:
    """Return whether `path` exists, and False if that cannot be determined."""
    with suppress(OSError):
        return path.exists()
    return False
