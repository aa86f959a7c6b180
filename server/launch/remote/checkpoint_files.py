"""Brings the checkpoint that a job resumes from to worker 0, which restores it, if that runs on another machine.

The launcher lists the files in its `JoinAssignment`. `join` asks for their pieces by number, so it can read
nothing else, and puts them into a temporary directory before it starts the worker.
"""

from __future__ import annotations

import json
import math
import shutil
import tempfile
from collections.abc import Sequence
from pathlib import Path

from kvstore.errors import CheckpointError
from kvstore.shared_types import Frame

PIECE = 1 << 18
WINDOW = 64
"""Bytes in a piece, and how many pieces may be on their way."""
Files = Sequence[tuple[str, int]]
"""Paths on the launcher's machine, with their sizes."""


def files_to_resume(resume: str) -> list[tuple[str, int]]:
    """Return the files that worker 0 reads, given the value of KVSTORE_RESUME."""
    from kvstore.checkpoint.layouts import source_of  # needs NumPy
    from kvstore.checkpoint.periodic import resumed

    periodic, _ = resumed(resume)
    shared = [*map(periodic.part, range(periodic.parts))] or [periodic.folder]
    paths = [*shared, source_of(periodic).worker_file(0)]
    return [(str(path), path.stat().st_size) for path in paths if path.is_file()]


def are_here(resume: str, files: Files) -> bool:
    """Whether this machine sees a periodic checkpoint, whose names identify it. A saved file's name proves nothing."""
    return not _is_saved_file(resume, files) and all(
        Path(p).is_file() and Path(p).stat().st_size == n for p, n in files
    )


def _is_saved_file(resume: str, files: Files) -> bool:
    return bool(json.loads(resume)[0] == files[0][0])


def _locate(files: Files, piece: int) -> tuple[str, int]:
    """Return the path and the offset of a piece. Raises IndexError."""
    for path, size in files:
        if piece * PIECE < size:
            return path, piece * PIECE
        piece -= math.ceil(size / PIECE)
    raise IndexError(piece)


def read_piece(files: Files, piece: int) -> bytes:
    """Raises IndexError, OSError."""
    path, offset = _locate(files, piece)
    with Path(path).open("rb") as file:
        file.seek(offset)
        return file.read(PIECE)


class Download:
    """The receiving side. Pieces are requested again after `patience` seconds in which none arrived."""

    def __init__(self, resume: str, files: Files, patience: float, now: float) -> None:
        self.started = self._progressed_at = now
        self._files = files
        self._patience = patience
        self._count = sum(math.ceil(size / PIECE) for _, size in files)
        self._next = 0
        self._requested = set[int]()
        self._folder = Path(tempfile.mkdtemp(prefix="kvstore-checkpoint-"))
        place = self._local(files[0][0]) if _is_saved_file(resume, files) else self._folder
        self.resume = json.dumps([str(place), *json.loads(resume)[1:]])
        """The value of KVSTORE_RESUME that names the copy."""

    @property
    def share(self) -> float:
        """How much has arrived, from 0 to 1."""
        return (self._next - len(self._requested)) / self._count

    def take_requests(self, now: float) -> list[int]:
        """Return the pieces to ask for now."""
        if now > self._progressed_at + self._patience:
            self._progressed_at = now
            return sorted(self._requested)
        new = range(self._next, min(self._next + WINDOW - len(self._requested), self._count))
        self._next += len(new)
        self._requested.update(new)
        return list(new)

    def add(self, piece: int, data: Frame, now: float) -> None:
        """Store a piece. Raises CheckpointError."""
        if piece not in self._requested:
            return
        name, offset = _locate(self._files, piece)
        path = self._local(name)
        try:
            path.touch()
            with path.open("r+b") as file:
                file.seek(offset)
                file.write(data)
        except OSError as error:
            text = f"cannot store the job's checkpoint in {self._folder}: {error} (TMPDIR chooses the directory)"
            raise CheckpointError(text, path=str(path)) from error
        self._requested.remove(piece)
        self._progressed_at = now

    def remove(self) -> None:
        shutil.rmtree(self._folder, ignore_errors=True)

    def _local(self, path: str) -> Path:
        return self._folder / Path(path).name
