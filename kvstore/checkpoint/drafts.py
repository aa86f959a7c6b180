"""Temporary files, in which a file is written before it gets its name. A writer that is killed leaves one behind.

A writer holds a lock on its draft, so the next writer in the folder can tell which drafts are abandoned. Some network
file systems do not show a lock to other hosts. So the name says which host wrote it, and others go by its age.
"""

from __future__ import annotations

import os
import secrets
import socket
import sys
import time
import zlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

DRAFT = ".gradkv-*.tmp"
ABANDONED_AFTER = 3600.0
"""Seconds without a write after which the draft of another host is removed."""
_ANY_WRITER = DRAFT.replace("*", "[0-9a-f]" * 8 + "*")


@contextmanager
def new_draft(folder: Path) -> Iterator[Path]:
    """Create an empty draft, and remove it at the end of the block unless it was renamed. Raises OSError."""
    host = f"{zlib.crc32(socket.gethostname().encode()):08x}"
    _remove_abandoned(folder, host)
    while True:
        draft = folder / DRAFT.replace("*", f"{host}-{secrets.token_hex(8)}")
        try:
            with draft.open("xb") as holder:
                if _is_held_by_another(holder) or not draft.exists():
                    continue  # before it was locked, another writer took it for abandoned
                if sys.platform == "win32":
                    holder.close()  # an open file cannot be renamed there
                yield draft
                return
        finally:
            with suppress(OSError, ValueError):
                draft.unlink()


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


def _remove_abandoned(folder: Path, host: str) -> None:
    for draft in folder.glob(_ANY_WRITER):
        with suppress(OSError), draft.open("r+b") as file:
            is_old = time.time() - os.fstat(file.fileno()).st_mtime > ABANDONED_AFTER
            is_of_this_host = draft.match(DRAFT.replace("*", f"{host}-*"))
            if not (is_old or is_of_this_host):
                continue
            is_held = _is_held_by_another(file)
            if is_held is False or (is_held is None and is_old):
                draft.unlink()
