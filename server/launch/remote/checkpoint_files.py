"""Transfers the checkpoint from which a job resumes to worker 0, which restores it, if that worker is remote.

The launcher lists the files in its `JoinAssignment`. `join` asks for their pieces by number, so it can read nothing
else. It puts them into a temporary directory before it starts the worker.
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
"""The number of bytes in one piece of a file."""
WINDOW = 64
"""The maximum number of pieces in flight."""
Files = Sequence[tuple[str, int]]
"""Paths on the launcher's machine, with their sizes."""


def files_to_resume(resume: str) -> list[tuple[str, int]]:
    """Return the path and size of each checkpoint file that worker 0 reads, given the value of KVSTORE_RESUME.

    These are the servers' parts, or else the single file from `kv.save`, followed by worker 0's own state. Files that
    do not exist are left out.
    """
    # These imports are deferred because they load NumPy.
    from kvstore.checkpoint.layouts import source_of
    from kvstore.checkpoint.periodic import resumed

    periodic, _ = resumed(resume)

    # Worker 0 reads the servers' parts, or else the single file from `kv.save`, and its own state.
    shared = [*map(periodic.part, range(periodic.parts))] or [periodic.folder]
    paths = [*shared, source_of(periodic).worker_file(0)]
    return [(str(path), path.stat().st_size) for path in paths if path.is_file()]


def are_here(resume: str, files: Files) -> bool:
    """Return whether this machine already has a periodic checkpoint's `files`, at the same paths and sizes.

    The names of such files identify the checkpoint. The name of a file from `kv.save` proves nothing, so for that the
    result is False.
    """
    return not _is_saved_file(resume, files) and all(
        Path(path).is_file() and Path(path).stat().st_size == size for path, size in files
    )


def _is_saved_file(resume: str, files: Files) -> bool:
    """Return whether `resume` names a single file from `kv.save`, rather than a checkpoint directory.

    That is so if the first item of the JSON list `resume` equals the first path in `files`. The disk is not read.
    """
    return bool(json.loads(resume)[0] == files[0][0])


def _locate(files: Files, piece: int) -> tuple[str, int]:
    """Return the file's path and the byte offset of piece number `piece`, counted across all `files`.

    Raises `IndexError` if there is no such piece.
    """
    for path, size in files:
        if piece * PIECE < size:
            return path, piece * PIECE
        piece -= math.ceil(size / PIECE)
    raise IndexError(piece)


def read_piece(files: Files, piece: int) -> bytes:
    """Read piece number `piece` of `files`, which has up to `PIECE` bytes. Raises `IndexError` or `OSError`."""
    path, offset = _locate(files, piece)
    with Path(path).open("rb") as file:
        file.seek(offset)
        return file.read(PIECE)


class CheckpointDownload:
    """A `join`'s download of the checkpoint `files` into a temporary directory, piece by piece.

    It tracks which pieces to request and stores the ones that arrive; the caller sends the messages. Pieces are
    requested again after `patience` seconds in which none arrived.
    """

    def __init__(self, resume: str, files: Files, patience: float, now: float) -> None:
        """Create the temporary directory, and set `resume` to name the copy in it. No piece is requested yet."""
        self.started = self._progressed_at = now
        self._files = files
        self._patience = patience
        self._count = sum(math.ceil(size / PIECE) for _, size in files)
        self._next = 0  # The first piece that has never been requested.
        self._requested = set[int]()  # The pieces in flight.

        # `resume` is a JSON list whose first item is the checkpoint's path, which is replaced by that of the copy.
        self._folder = Path(tempfile.mkdtemp(prefix="kvstore-checkpoint-"))
        local_path = self._local(files[0][0]) if _is_saved_file(resume, files) else self._folder
        self.resume = json.dumps([str(local_path), *json.loads(resume)[1:]])
        """The value of KVSTORE_RESUME that names the copy."""

    @property
    def share(self) -> float:
        """The fraction of the pieces that has arrived, from 0 to 1."""
        return (self._next - len(self._requested)) / self._count

    def take_requests(self, now: float) -> list[int]:
        """Return the numbers of the pieces to request now, and record them as in flight.

        New pieces fill the window of `WINDOW` pieces. After a timeout without progress, the result is instead all
        pieces that are in flight.
        """
        if now > self._progressed_at + self._patience:
            self._progressed_at = now
            return sorted(self._requested)

        new_pieces = range(self._next, min(self._next + WINDOW - len(self._requested), self._count))
        self._next += len(new_pieces)
        self._requested.update(new_pieces)
        return list(new_pieces)

    def add(self, piece: int, data: Frame, now: float) -> None:
        """Write a received piece to its file, unless it is not in flight. Raises `CheckpointError` if that fails.

        The piece then counts as arrived, and the timeout for repeating requests restarts from `now`.
        """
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
        """Delete the temporary directory with the downloaded files."""
        shutil.rmtree(self._folder, ignore_errors=True)

    def _local(self, path: str) -> Path:
        """Return the path at which the launcher's file `path` is stored: its base name in the temporary directory."""
        return self._folder / Path(path).name
