"""Manages *drafts*: the temporary files in which a file is written before it is renamed to its final name.

A writer that is killed leaves a draft behind. A writer holds a lock on its draft, so the next writer in the folder can
tell which drafts are abandoned. Some network file systems do not show a lock to other hosts. So the name says which
host wrote the draft, and other hosts judge by its age.

A mounted bucket takes only sequential writes to a new file, which is opened once and is complete when it is closed.
"""

from __future__ import annotations

import errno
import os
import secrets
import socket
import sys
import time
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import lru_cache
from pathlib import Path
from typing import BinaryIO

from kvstore.checkpoint.mounts import mount_of

DRAFT = ".gradkv-*.tmp"
"""The glob pattern of drafts' names."""
ABANDONED_AFTER_SECONDS = 3600.0
"""How many seconds without a write make another host's draft count as abandoned, so that it is removed."""
UNSUPPORTED = (errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP)
"""The error numbers by which a file system says that it cannot rename files."""
PLACEHOLDER = ".gradkv-keep"
"""The name of a small file that keeps a directory alive: in a bucket, one disappears with its last file."""
TEMPORARY_PREFIX = "gradkv-temporary-checkpoints-"
"""The start of the name of the checkpoint directory that `launch` makes for restarts, if the user has given none."""

# This pattern matches only the names that begin with a host's tag of 8 hex digits.
_ANY_WRITER = DRAFT.replace("*", "[0-9a-f]" * 8 + "*")


@contextmanager
def new_draft(folder: Path) -> Iterator[tuple[Path, BinaryIO]]:
    """Create a locked draft in `folder`, and yield its path and its open file. Abandoned drafts are removed first.

    The draft is removed at the end of the block, unless it was renamed. Close the file before renaming it. It stays
    locked until the end of the block. Raises `OSError`.
    """
    _remove_abandoned(folder)

    while True:
        draft = _new_name(folder)
        try:
            with ExitStack() as stack:
                file = stack.enter_context(draft.open("xb"))
                if _is_held_by_another(file) or not draft.exists():
                    continue  # Another writer took the draft for abandoned before it was locked.
                if sys.platform != "win32":  # An open file cannot be renamed on Windows.
                    stack.callback(os.close, os.dup(file.fileno()))  # The duplicate descriptor keeps the lock.
                yield draft, file
                return
        finally:
            with suppress(OSError, ValueError):
                draft.unlink()


@lru_cache(maxsize=64)
def can_rename(folder: Path) -> bool:
    """Return whether files in `folder` can be renamed, which Mountpoint for S3 cannot do. The result is cached.

    This renames a probe file. In a bucket, it also leaves a placeholder file. After an `OSError`, the next call tries
    again.
    """
    old = _new_name(folder)
    new = _new_name(folder)

    try:
        _write_small(old)
        renames = _renames(old, new)
        if not renames or mount_of(folder).is_remote_fuse:
            with suppress(OSError):  # It may exist already.
                _write_small(folder / PLACEHOLDER)
        return renames
    finally:
        for probe in (old, new):
            with suppress(OSError, ValueError):
                probe.unlink()


def _renames(old: Path, new: Path) -> bool:
    """Rename `old` to `new`, and return False if the file system does not support renaming.

    A missing file counts as success. Other errors are raised.
    """
    try:
        old.rename(new)
    except FileNotFoundError:
        # Another writer took the probe for abandoned. In a bucket, none would do that so soon.
        pass
    except OSError as error:
        if error.errno not in UNSUPPORTED:
            raise
        return False
    return True


def wants_checkpoints(directory: str) -> bool:
    """Return whether a job's checkpoint `directory` is the user's choice, so that the job must write checkpoints."""
    return bool(directory) and not Path(directory).name.startswith(TEMPORARY_PREFIX)


def try_folder(folder: Path) -> None:
    """Test `folder` by writing, reading and deleting a file, as a job does with checkpoints. Raises `OSError`.

    This calls `can_rename` first, which may leave a placeholder file in a bucket. A folder without renaming passes, and
    a missing folder is not created.
    """
    can_rename(folder)
    probe = _new_name(folder)
    _write_small(probe)
    probe.read_bytes()
    probe.unlink()


def _write_small(path: Path) -> None:
    """Create a new file with a few bytes in it.

    It is not empty, because Mountpoint uploads an empty file in the background, and until then can neither rename nor
    delete it.
    """
    with path.open("xb") as file:
        file.write(b"gradkv\n")


def _new_name(folder: Path) -> Path:
    """Return a new draft path in `folder`, made of this host's tag and a random part.

    No file is created.
    """
    return folder / DRAFT.replace("*", f"{_host()}-{secrets.token_hex(8)}")


def _host() -> str:
    """Return this host's tag in draft names: the CRC-32 of its name, as 8 hex digits."""
    return f"{zlib.crc32(socket.gethostname().encode()):08x}"


def _is_held_by_another(file: BinaryIO) -> bool | None:
    """Try to lock `file` until it is closed, and return whether another holder has the lock.

    False means that the caller now holds it. None means that the platform or the file system has no locks.
    """
    if sys.platform == "win32":
        return None
    import fcntl  # Windows lacks this module, but imports this file for the DDP hook.

    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except OSError:
        return None
    return False


def _remove_abandoned(folder: Path) -> None:
    """Remove the drafts in `folder` that no writer is using, and ignore errors.

    Another host's draft must have had no write for `ABANDONED_AFTER_SECONDS`. An unlocked draft of this host is removed
    at once, except on a remote FUSE mount.

    On a remote FUSE mount, only a draft's age decides. Elsewhere, its lock is tested too.
    """
    for draft in folder.glob(_ANY_WRITER):
        with suppress(OSError):
            if mount_of(folder).is_remote_fuse:  # Opening a draft a second time would make its writer fail.
                if time.time() - draft.stat().st_mtime > ABANDONED_AFTER_SECONDS:
                    draft.unlink()
            else:
                _remove_unless_held(draft)


def _remove_unless_held(draft: Path) -> None:
    """Remove `draft` if it is old or from this host, and is not locked. Without locks, only if it is old."""
    with draft.open("r+b") as file:
        is_old = time.time() - os.fstat(file.fileno()).st_mtime > ABANDONED_AFTER_SECONDS
        is_of_this_host = draft.match(DRAFT.replace("*", f"{_host()}-*"))
        if not (is_old or is_of_this_host):
            return

        # False means that nobody holds the lock, and None that there are no locks, in which case only the age counts.
        is_held = _is_held_by_another(file)
        if is_held is False or (is_held is None and is_old):
            draft.unlink()
