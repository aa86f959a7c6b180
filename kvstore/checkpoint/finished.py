"""The file `finished` in a checkpoint directory, which records that a training has run to its end.

The last checkpoint precedes that end, so it cannot record it. The file is JSON:
{"version": 1, "jobs": [NAME, ...], "command": COMMAND}.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Literal

import msgspec

from kvstore.checkpoint.format import atomic_write
from kvstore.checkpoint.periodic import PeriodicCheckpoint
from kvstore.errors import CheckpointError
from kvstore.group.command import Command

_NAME = "finished"


class Finished(msgspec.Struct):
    """The JSON content of the `finished` file.

    Attributes:
        jobs: The names of the jobs that ran the finished training.
        command: The command that finished it, as described at its end. Files of 0.10.0 and earlier have none.
    """

    version: Literal[1]
    jobs: list[str]
    command: Command | None = None


def mark_finished(folder: Path, jobs: list[str]) -> None:
    """Write the `finished` file in `folder`, for the training that `jobs` have run, and this process ends.

    Errors are ignored, because only a check depends on the file.
    """
    with suppress(OSError, CheckpointError):
        (folder / _NAME).unlink(missing_ok=True)  # A mounted bucket cannot replace a file.
        with atomic_write(folder / _NAME) as file:
            file.write(msgspec.json.encode(Finished(1, jobs, Command.of_process())))


def read_finished(checkpoint: PeriodicCheckpoint) -> Finished | None:
    """Return the `finished` file beside `checkpoint`, or None unless it is readable and lists the checkpoint's job."""
    try:
        finished = msgspec.json.decode((checkpoint.folder / _NAME).read_bytes(), type=Finished)
    except OSError, ValueError, msgspec.DecodeError:
        return None
    return finished if checkpoint.job in finished.jobs else None


def has_finished(checkpoint: PeriodicCheckpoint) -> bool:
    """Return whether the training of `checkpoint` has run to its end."""
    return read_finished(checkpoint) is not None
