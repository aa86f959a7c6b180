"""The file `finished` in a checkpoint directory, which says that a training has come to its end.

The last checkpoint precedes that end, so it cannot tell. The file is JSON: {"version": 1, "jobs": [NAME, ...]}.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Literal

import msgspec

from kvstore.checkpoint.format import replaced
from kvstore.checkpoint.periodic import PeriodicCheckpoint
from kvstore.errors import CheckpointError

_NAME = "finished"


class _Finished(msgspec.Struct):
    version: Literal[1]
    jobs: list[str]


def mark_finished(folder: Path, jobs: list[str]) -> None:
    """Record the end of the training that these jobs have run. Only a check depends on it, so errors are ignored."""
    with suppress(OSError, CheckpointError):
        (folder / _NAME).unlink(missing_ok=True)  # a mounted bucket replaces no file
        with replaced(folder / _NAME) as file:
            file.write(msgspec.json.encode(_Finished(1, jobs)))


def has_finished(checkpoint: PeriodicCheckpoint) -> bool:
    try:
        return checkpoint.job in msgspec.json.decode((checkpoint.folder / _NAME).read_bytes(), type=_Finished).jobs
    except (OSError, ValueError, msgspec.DecodeError):
        return False
