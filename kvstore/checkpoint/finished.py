"""The file `finished` in a checkpoint directory, which records that a training has run to its end.

The last checkpoint precedes that end, so it cannot record it. The file is JSON: {"version": 1, "jobs": [NAME, ...]}.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Literal

import msgspec

from kvstore.checkpoint.format import atomic_write
from kvstore.checkpoint.periodic import PeriodicCheckpoint
from kvstore.errors import CheckpointError

_NAME = "finished"


class _Finished(msgspec.Struct):
    """The JSON content of the `finished` file. `jobs` names the jobs that ran the finished training."""

    version: Literal[1]
    jobs: list[str]


def mark_finished(folder: Path, jobs: list[str]) -> None:
    """Write the `finished` file in `folder`, for the training that `jobs` have run.

    Errors are ignored, because only a check depends on the file.
    """
    with suppress(OSError, CheckpointError):
        (folder / _NAME).unlink(missing_ok=True)  # A mounted bucket cannot replace a file.
        with atomic_write(folder / _NAME) as file:
            file.write(msgspec.json.encode(_Finished(1, jobs)))


def has_finished(checkpoint: PeriodicCheckpoint) -> bool:
    """Return whether the `finished` file beside `checkpoint` lists its job. An unreadable file counts as False."""
    try:
        return checkpoint.job in msgspec.json.decode((checkpoint.folder / _NAME).read_bytes(), type=_Finished).jobs
    except (OSError, ValueError, msgspec.DecodeError):
        return False
