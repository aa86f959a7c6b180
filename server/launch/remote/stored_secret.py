"""Stores a job's generated secret with its checkpoints, so that its join token outlasts a reboot of the launcher."""

from __future__ import annotations

import os
import re
import secrets
from contextlib import suppress
from pathlib import Path

FILE = "join-secret"
_HEADER = "gradkv join secret 1\n"  # the number is the version of the format
_CONTENT = re.compile(re.escape(_HEADER) + r"([\w-]{22,})\n", re.ASCII)


def new_secret() -> str:
    return secrets.token_urlsafe(16)


def read_secret(directory: Path) -> str:
    """Return the secret that an earlier launch has stored; '' if there is none.

    Raises:
        OSError: the file cannot be read, is damaged, or another user may know the secret.
    """
    try:
        descriptor = os.open(directory / FILE, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    except FileNotFoundError:
        return ""
    with os.fdopen(descriptor, encoding="ascii", errors="replace") as file:
        if not _is_private(descriptor):
            raise PermissionError("other users have access to it")
        found = _CONTENT.fullmatch(file.read(1024))
    if found is None:
        raise OSError("it is damaged")
    return found[1]


def write_secret(directory: Path, secret: str) -> None:
    """Store the secret in place of any other, so that it survives a loss of power.

    Raises:
        OSError: the file cannot be written, or its file system cannot keep it from other users.
    """
    path = directory / FILE
    path.unlink(missing_ok=True)
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with os.fdopen(descriptor, "w", encoding="ascii") as file:
            file.write(_HEADER)  # Mountpoint for S3 could not delete an empty file yet
            if not _is_private(descriptor):
                raise PermissionError("this file system cannot restrict a file to its owner")
            file.write(f"{secret}\n")
            file.flush()
            os.fsync(descriptor)
    except OSError:
        remove_secret(directory)
        raise
    with suppress(OSError):  # some file systems cannot sync a directory
        entry = os.open(directory, os.O_RDONLY)
        try:
            os.fsync(entry)
        finally:
            os.close(entry)


def remove_secret(directory: Path) -> None:
    with suppress(OSError):
        (directory / FILE).unlink()


def _is_private(descriptor: int) -> bool:
    facts = os.fstat(descriptor)
    return facts.st_uid == os.geteuid() and not facts.st_mode & 0o077
