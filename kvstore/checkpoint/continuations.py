"""Keeps two continuations of one training apart, once a machine has taken it over from the first machine.

A job's *lineage* is its run, followed by all runs and jobs that have led to it. Taking over begins a new run, so the
old first machine's checkpoints belong to another run. Each machine records the lineages that it has trained in, in the
file `lineage` of their folders on its `local_disk`. The file is JSON: {"version": 1, "jobs": [NAME, ...]}.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Literal

import msgspec

from kvstore.checkpoint.format import atomic_write

NAME = "lineage"
"""The name of the file that records a lineage."""


class _Lineage(msgspec.Struct):
    """The JSON content of the `lineage` file. `jobs` has the run, followed by the runs and jobs before it."""

    version: Literal[1]
    jobs: list[str]


def are_rivals(own: Sequence[str], recorded: Sequence[str]) -> bool:
    """Return whether the `recorded` lineage is another run of the same training that has diverged from `own`.

    That is the case if they share a name, begin with different runs, and `recorded` has a name that `own` lacks.
    """
    is_same_training = not set(own).isdisjoint(recorded)
    return is_same_training and own[0] != recorded[0] and not set(own).issuperset(recorded)


def record(folder: Path, jobs: Sequence[str]) -> None:
    """Replace the `lineage` file in `folder` atomically with `jobs`. Raise `CheckpointError` if that fails."""
    with atomic_write(folder / NAME) as file:
        file.write(msgspec.json.encode(_Lineage(1, list(jobs))))


def read(folder: Path) -> list[str]:
    """Return the lineage recorded in `folder`, or [] if the file is missing or unreadable."""
    try:
        return msgspec.json.decode((folder / NAME).read_bytes(), type=_Lineage).jobs
    except OSError, ValueError, msgspec.DecodeError:
        return []
