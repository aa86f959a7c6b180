"""`Placement`: the part of a job that takes memory and disk space on one machine."""

from __future__ import annotations

import tempfile
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from kvstore.checkpoint.mounts import mount_of
from kvstore.runtime.resources import free_disk


@dataclass(frozen=True)
class Placement:
    """Attributes:
    workers: those that are starting on this machine.
    servers: the share of the job's servers that are starting here, from 0 to 1.
    folder: where this machine's periodic checkpoints go; None if the job has none.
    has_joined: whether that is its state directory, and not the job's checkpoint directory.
    keeps_copy: whether it has a copy of the global weights there, from which it can take over.
    """

    workers: int = 1
    servers: float = 1.0
    folder: Path | None = None
    has_joined: bool = False
    keeps_copy: bool = False

    def room_on_disk(self) -> int | None:
        """Return the free bytes, and those of earlier checkpoints, which the job replaces."""
        if self.folder is None or (room := free_disk(self.folder)) is None:
            return None
        return room + _checkpoint_bytes(self.folder)

    def stored_in_memory(self) -> int | None:
        """Return the bytes of earlier checkpoints if the folder's files take memory, and otherwise None."""
        if self.folder is None or not _is_in_memory(self.folder):
            return None
        return _checkpoint_bytes(self.folder)

    def exports_through_memory(self) -> bool:
        """Return whether the job saves its final model under TMPDIR, and the files there take memory."""
        with suppress(OSError):  # there is no usable TMPDIR
            return self.folder is not None and _is_in_memory(Path(tempfile.gettempdir()))
        return False


def _is_in_memory(folder: Path) -> bool:
    return mount_of(folder).type in ("tmpfs", "ramfs")


def _checkpoint_bytes(folder: Path) -> int:
    with suppress(OSError):
        return sum(path.stat().st_size for path in folder.glob("round-*"))
    return 0
