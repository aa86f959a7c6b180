"""Makes one atomic checkpoint out of the files PATH.shardN, which separate jobs save, one for each shard of a model.

Each job's `save` is atomic, but they do not finish together. So one process first links the existing files into the
directory PATH.previous-shards, and removes that once all jobs have saved. While it exists, it is the checkpoint.
"""

from __future__ import annotations

import glob
import os
import shutil
from pathlib import Path

from kvstore.checkpoint.format import atomic_write, rename
from kvstore.checkpoint.layouts import staged
from kvstore.errors import CheckpointError


def shard_file(path: str | os.PathLike[str], shard: int) -> Path:
    """Return the path PATH.shardN of the file for this `shard`."""
    return Path(f"{os.fspath(path)}.shard{shard}")


def file_to_load(path: str | os.PathLike[str], shard: int) -> Path:
    """Return the file to load for `shard`: the one in PATH.previous-shards if that exists, and else PATH.shardN."""
    file = shard_file(path, shard)
    previous = _previous(path)
    return previous / file.name if previous.is_dir() else file


def keep_previous(path: str | os.PathLike[str]) -> None:
    """Link the existing shard files into the directory PATH.previous-shards. Call this before any job saves.

    Nothing is created if there are no shard files. They are hard-linked, or else copied, and the directory appears
    atomically.

    If that directory exists, it is kept as it is. Raises `CheckpointError`.
    """
    previous = _previous(path)
    shutil.rmtree(staged(previous), ignore_errors=True)  # A process that was killed may have left this.
    files = list(previous.parent.glob(glob.escape(previous.stem) + ".shard[0-9]*"))
    if not files or previous.is_dir():
        return

    # Fill the directory under a temporary name, so that it appears complete or not at all.
    try:
        staged(previous).mkdir()
        for file in files:
            _link(file, staged(previous) / file.name)
        rename(staged(previous), previous)
    except OSError as error:
        raise CheckpointError(f"{previous} cannot be written: {error}", path=str(previous)) from error
    finally:
        shutil.rmtree(staged(previous), ignore_errors=True)


def drop_previous(path: str | os.PathLike[str]) -> None:
    """Remove PATH.previous-shards, which commits the new files. Call this once all jobs have saved.

    If the directory does not exist, nothing happens.

    Raises `CheckpointError`.
    """
    previous = _previous(path)

    # Rename it first, so that an interrupted removal leaves no partial checkpoint.
    if previous.is_dir():
        rename(previous, staged(previous))
        shutil.rmtree(staged(previous), ignore_errors=True)


def _previous(path: str | os.PathLike[str]) -> Path:
    """Return the path of the directory that holds the previous shard files."""
    return Path(f"{os.fspath(path)}.previous-shards")


def _link(file: Path, link: Path) -> None:
    """Create `link` as a hard link to `file`, or as a copy if that fails."""
    try:
        os.link(file, link)
    except OSError:  # Some file systems have no hard links.
        with file.open("rb") as source, atomic_write(link) as copy:
            shutil.copyfileobj(source, copy)
