"""Keeps two continuations of one training apart, once a machine has taken it over from the first one.

A job's *lineage* is its run, followed by all runs and jobs that have led to it. Taking over begins a new run, so the
old first machine's checkpoints are those of another run. Each machine records the lineages that it has trained in, in
the file `lineage` of their folders on its `local_disk`. That is JSON: {"version": 1, "jobs": [NAME, ...]}.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Literal

import msgspec

from kvstore.checkpoint.format import replaced

NAME = "lineage"


class _Lineage(msgspec.Struct):
    version: Literal[1]
    jobs: list[str]


def are_rivals(own: Sequence[str], recorded: Sequence[str]) -> bool:
    """Whether a recorded lineage is another run of this training, and has gone a way that `own` has not."""
    is_same_training = not set(own).isdisjoint(recorded)
    return is_same_training and own[0] != recorded[0] and not set(own).issuperset(recorded)


def record(folder: Path, jobs: Sequence[str]) -> None:
    """Raises CheckpointError."""
    with replaced(folder / NAME) as file:
        file.write(msgspec.json.encode(_Lineage(1, list(jobs))))


def read(folder: Path) -> list[str]:
    try:
        return msgspec.json.decode((folder / NAME).read_bytes(), type=_Lineage).jobs
    except (OSError, ValueError, msgspec.DecodeError):
        return []
