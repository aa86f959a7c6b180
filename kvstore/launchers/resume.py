"""Decides which checkpoint a job resumes from. Every launcher calls this before each start of a job."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from kvstore.checkpoint.drafts import try_folder
from kvstore.checkpoint.format import remove_drafts
from kvstore.checkpoint.layouts import SavedFile, Source, find_checkpoint, resume_text_of
from kvstore.checkpoint.periodic import (
    complete,
    jobs_resumed,
    keep_marker,
    latest_whole,
    named,
    parts_in,
    resume_text,
    run_of,
)
from kvstore.errors import CheckpointError, ConfigError


class StartingPoint(NamedTuple):
    """The checkpoint directory of a job that is about to start, and the checkpoint from which it resumes.

    Attributes:
        directory: The absolute path at which it writes checkpoints, or '' if it writes none.
        resume: The value of KVSTORE_RESUME for its processes, or '' if it starts from scratch.
        description: The checkpoint's name for users, or '' if it starts from scratch.
    """

    directory: str = ""
    resume: str = ""
    description: str = ""


def find_starting_point(directory: str, resume: str, is_restart: bool = False) -> StartingPoint:
    """Create the checkpoint directory, remove its drafts, and find the latest usable checkpoint.

    A checkpoint in `directory` takes precedence over `resume`, which it must continue. With neither argument, the
    result is an empty `StartingPoint`.

    If the job resumes from the very checkpoint that `resume` names, its processes are told, and accept a script that
    differs from the checkpoint's. If it writes into that directory, the checkpoints there are marked to be kept.

    No process of the job may be running.

    Args:
        directory: The user's `--checkpoint-dir`, or ''. The job resumes from it if it holds a checkpoint.
        resume: The user's `--resume`, or ''. It is a file from `kv.save`, or a directory that holds a checkpoint. Such
            a directory is the default for `directory`.
        is_restart: Whether the launcher has started this job before. The job's own checkpoints are then not marked.

    Raises:
        CheckpointError: A directory cannot be used, `resume` has no checkpoint, or all checkpoints are damaged.
        ConfigError: `directory` holds checkpoints that do not continue the one in `resume`.
    """
    if not (directory or resume):
        return StartingPoint()

    # Find the checkpoint that `resume` names. A saved file alone gives the job no checkpoint directory.
    source = find_checkpoint(Path(resume).resolve()) if resume else None
    resume_value = "" if source is None else named(_resume_text(source))
    if isinstance(source, SavedFile) and not directory:
        return StartingPoint("", resume_value, str(source))

    # Drafts are the temporary files of checkpoints that were never finished.
    path = Path(directory or resume).resolve()
    try:
        path.mkdir(parents=True, exist_ok=True)
        remove_drafts(path)
        checkpoints = complete(parts_in(path))
        if not checkpoints:
            try_folder(path)

        is_source = source is not None and not isinstance(source, SavedFile) and source.folder.samefile(path)
        if is_source and not is_restart:
            for checkpoint in checkpoints:
                marker = keep_marker(path, checkpoint.round, checkpoint.job)
                if not marker.exists():  # A mounted bucket may be unable to open a file again.
                    marker.write_bytes(b"")
    except OSError as error:
        raise CheckpointError(f"the checkpoint directory {path} cannot be used: {error}", path=str(path)) from error

    # The directory's own checkpoint wins over `resume`, but it must continue that one.
    if checkpoints and not is_source:
        latest = latest_whole(path)
        if source is not None and (run_of(latest) != jobs_resumed(resume_value)[0] or latest.round < source.round):
            raise ConfigError(
                f"the checkpoint directory {path} holds round {latest.round} of a run that does not continue "
                f"{source}: choose an empty --checkpoint-dir, or omit --resume to continue that run"
            )
        source = latest
        resume_value = resume_text(latest)

    return StartingPoint(str(path), resume_value, "" if source is None else str(source))


def _resume_text(source: Source) -> str:
    """Return the value of KVSTORE_RESUME that names `source`, which is a saved file or a periodic checkpoint."""
    return resume_text_of(source) if isinstance(source, SavedFile) else resume_text(source)
