"""The file DIR/gradkv-final/layout, which says how a periodic checkpoint's tensors make up the model's files.

A worker sends it after its first step, for `gradkv export --last-checkpoint`. It is a `ModelLayout` as JSON. Without
it, as in the directories of 0.10.0, that command gives the tensors under their names in the script's model.
"""

from __future__ import annotations

from pathlib import Path
from typing import Literal

import msgspec

from kvstore.checkpoint.final import RelativePath, write_problem, writing
from kvstore.checkpoint.format import atomic_write

_NAME = "layout"
_TRAINED_ON = "the job has since continued training, and has not finished"


class ModelLayout(msgspec.Struct):
    """The files of a model in its library's format, without the tensors' values.

    Attributes:
        run: The number of the script's training run that has this model.
        texts: The text of each configuration file, by path.
        weights: For each safetensors file, a mapping from its tensors' names to their names in the script's model.
        buffers: The names of the buffers that the export needs. The workers save those, and not the servers.
        companions: As in `Manifest`.
    """

    version: Literal[1]
    run: int
    texts: dict[RelativePath, str] = {}
    weights: dict[RelativePath, dict[str, str]] = {}
    buffers: list[str] = []
    companions: list[str] = []


def run_number(record: str | None) -> int:
    """Return the number in the record of a training run that a checkpoint's user state has, or 1 without a record."""
    return int(msgspec.json.decode(record or "{}").get("number", 1))


def write_layout(folder: Path, data: bytes) -> None:
    """Store the layout of the model that is being trained, and mark an earlier final model in `folder` as outdated.

    Raises `CheckpointError`.
    """
    write_problem(folder, _TRAINED_ON)
    with writing(folder):
        (folder / _NAME).unlink(missing_ok=True)  # A mounted bucket cannot replace a file.
        with atomic_write(folder / _NAME) as file:
            file.write(data)


def read_layout(folder: Path) -> ModelLayout | None:
    """Return the layout in `folder`, or None if there is no readable one."""
    try:
        return msgspec.json.decode((folder / _NAME).read_bytes(), type=ModelLayout)
    except OSError, ValueError, msgspec.DecodeError:
        return None
