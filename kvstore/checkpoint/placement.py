"""Describes the part of a job that takes memory and disk space on one machine."""

from __future__ import annotations

import tempfile
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from kvstore.checkpoint.mounts import mount_of
from kvstore.runtime.resources import free_disk


@dataclass(frozen=True)
class MachinePlacement:
    """The processes and checkpoint files of a job that are on this machine, for estimates of memory and disk space.

    Attributes:
        workers: The number of workers that are starting on this machine.
        servers: The fraction of the job's servers that are starting here, from 0 to 1.
        folder: The folder for this machine's periodic checkpoints, or None if the job has none.
        has_joined: Whether that is the machine's state directory, and not the job's checkpoint directory.
        keeps_copy: Whether the machine keeps a copy of the global weights there, from which it can take over.
    """

    workers: int = 1
    servers: float = 1.0
    folder: Path | None = None
    has_joined: bool = False
    keeps_copy: bool = False

    def room_on_disk(self) -> int | None:
        """Return the bytes available for checkpoints: the free space plus earlier checkpoints, which get replaced.

        The result is None if there is no folder, or if its free space is unknown.
        """
        if self.folder is None or (room := free_disk(self.folder)) is None:
            return None
        return room + _checkpoint_bytes(self.folder)

    def stored_in_memory(self) -> int | None:
        """Return the bytes of the existing checkpoints if their folder is on a RAM disk, and otherwise None."""
        if self.folder is None or not _is_in_memory(self.folder):
            return None
        return _checkpoint_bytes(self.folder)

    def exports_through_memory(self) -> bool:
        """Return whether the job saves its final model under TMPDIR, and that is on a RAM disk.

        A job counts as saving there whenever it has a checkpoint `folder`.
        """
        with suppress(OSError):  # There is no usable TMPDIR.
            return self.folder is not None and _is_in_memory(Path(tempfile.gettempdir()))
        return False


def _is_in_memory(folder: Path) -> bool:
    """Return whether `folder` is on tmpfs or ramfs."""
    return mount_of(folder).type in ("tmpfs", "ramfs")


def _checkpoint_bytes(folder: Path) -> int:
    """Return the total size of the files round-* directly in `folder`, or 0 after any `OSError`."""
    with suppress(OSError):
        return sum(path.stat().st_size for path in folder.glob("round-*"))
    return 0
