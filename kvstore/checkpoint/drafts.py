"""Temporary files, in which a file is written before it gets its name. A writer that is killed leaves one behind.

A writer holds a lock on its draft, so the next writer in the folder can tell which drafts are abandoned. Some network
file systems do not show a lock to other hosts. So the name says which host wrote it, and others go by its age.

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
ABANDONED_AFTER = 3600.0
"""Seconds without a write after which the draft of another host is removed."""
UNSUPPORTED = (errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP)
"""The errors of a file system without renaming."""
PLACEHOLDER = ".gradkv-keep"
"""In a bucket, a directory ceases to exist with its last file."""
_ANY_WRITER = DRAFT.replace("*", "[0-9a-f]" * 8 + "*")


@contextmanager
def new_draft(folder: Path) -> Iterator[tuple[Path, BinaryIO]]:
    """Open a new draft, and remove it at the end of the block unless it was renamed. Raises OSError.

    Close the file before renaming it. It stays locked until the end of the block.
    """
    _remove_abandoned(folder)
    while True:
        draft = _new_name(folder)
        try:
            with ExitStack() as stack:
                file = stack.enter_context(draft.open("xb"))
                if _is_held_by_another(file) or not draft.exists():
                    continue  # before it was locked, another writer took it for abandoned
                if sys.platform != "win32":  # an open file cannot be renamed there
                    stack.callback(os.close, os.dup(file.fileno()))  # this one keeps the lock
                yield draft, file
                return
        finally:
            with suppress(OSError, ValueError):
                draft.unlink()


@lru_cache(maxsize=64)
def can_rename(folder: Path) -> bool:
    """Mountpoint for S3 cannot. Raises OSError, and then the next call tries again."""
    old = _new_name(folder)
    new = _new_name(folder)
    try:
        _write_small(old)
        renames = _renames(old, new)
        if not renames or mount_of(folder).is_remote_fuse:
            with suppress(OSError):  # it exists
                _write_small(folder / PLACEHOLDER)
        return renames
    finally:
        for probe in (old, new):
            with suppress(OSError, ValueError):
                probe.unlink()


def _renames(old: Path, new: Path) -> bool:
    try:
        old.rename(new)
    except FileNotFoundError:
        pass  # another writer took it for abandoned, which none does so soon on a bucket
    except OSError as error:
        if error.errno not in UNSUPPORTED:
            raise
        return False
    return True


def try_folder(folder: Path) -> None:
    """Write, read and delete a file, as a job does with its checkpoints. Raises OSError."""
    can_rename(folder)
    probe = _new_name(folder)
    _write_small(probe)
    probe.read_bytes()
    probe.unlink()


def _write_small(path: Path) -> None:
    """Mountpoint uploads an empty file in the background, and until then can neither rename nor delete it."""
    with path.open("xb") as file:
        file.write(b"gradkv\n")


def _new_name(folder: Path) -> Path:
    return folder / DRAFT.replace("*", f"{_host()}-{secrets.token_hex(8)}")


def _host() -> str:
    return f"{zlib.crc32(socket.gethostname().encode()):08x}"


def _is_held_by_another(file: BinaryIO) -> bool | None:
    """Try to lock the file until it is closed. Return None if the file system has no locks."""
    if sys.platform == "win32":
        return None
    import fcntl  # Windows has none, and imports this file for the DDP hook

    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except OSError:
        return None
    return False


def _remove_abandoned(folder: Path) -> None:
    for draft in folder.glob(_ANY_WRITER):
        with suppress(OSError):
            if mount_of(folder).is_remote_fuse:  # opening a draft a second time would make its writer fail
                if time.time() - draft.stat().st_mtime > ABANDONED_AFTER:
                    draft.unlink()
            else:
                _remove_unless_held(draft)


def _remove_unless_held(draft: Path) -> None:
    with draft.open("r+b") as file:
        is_old = time.time() - os.fstat(file.fileno()).st_mtime > ABANDONED_AFTER
        is_of_this_host = draft.match(DRAFT.replace("*", f"{_host()}-*"))
        if not (is_old or is_of_this_host):
            return
        is_held = _is_held_by_another(file)
        if is_held is False or (is_held is None and is_old):
            draft.unlink()
