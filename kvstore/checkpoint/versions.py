"""Keeps earlier versions of a file, for checkpoints that are written by processes that do not wait for each other.

Such a process cannot know that the others will succeed. So it does not overwrite NAME.EXT, but renames it to
NAME.previous-N.EXT, and removes that once a later checkpoint is known to be complete. A loader looks at all versions,
and takes those of the latest checkpoint that has all its files.
"""

from __future__ import annotations

import glob
import re
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from kvstore.checkpoint.format import rename

_PREVIOUS = re.compile(r"(.+)\.previous-([0-9]+)(\.[^.]+)")


def supersede(file: Path, path: Path) -> None:
    """Rename the complete `file` to `path`, after renaming any file there to its next previous version.

    That is NAME.previous-N.EXT, with N one above the highest that exists. No version is deleted.

    Raises `CheckpointError`.
    """
    if path.is_file():
        number = max(map(_number, previous_versions(path)), default=0) + 1
        rename(path, path.with_suffix(f".previous-{number}{path.suffix}"))
    rename(file, path)


def versions(path: Path) -> list[Path]:
    """Return `path`, if it exists, followed by its previous versions, the latest first."""
    return [*path.parent.glob(glob.escape(path.name)), *previous_versions(path)]


def previous_versions(path: Path) -> list[Path]:
    """Return the existing files NAME.previous-N.EXT of `path`, the latest first."""
    candidates = previous_in(path.parent, f"{glob.escape(path.stem)}.*")
    return sorted((file for file in candidates if current_name(file) == path), key=_number, reverse=True)


def previous_in(folder: Path, pattern: str) -> list[Path]:
    """Return the files in `folder` that match the glob `pattern` and are named as previous versions."""
    return [file for file in folder.glob(pattern) if _PREVIOUS.fullmatch(file.name)]


def current_name(version: Path) -> Path:
    """Return NAME.EXT for a path NAME.previous-N.EXT. Any other path is returned unchanged."""
    match = _PREVIOUS.fullmatch(version.name)
    return version if match is None else version.with_name(match[1] + match[3])


def discard(files: Iterable[Path]) -> None:
    """Delete `files`, and ignore errors. A file that remains only takes up space, and is left to the next save."""
    for file in files:
        with suppress(OSError):
            file.unlink()


def _number(version: Path) -> int:
    """Return the N of a path NAME.previous-N.EXT."""
    return int(version.stem.rpartition("-")[2])
