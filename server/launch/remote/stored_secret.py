"""Stores a job's generated secret with its checkpoints, so that its join token outlasts a reboot of the launcher."""

from __future__ import annotations

import os
import re
import secrets
from contextlib import suppress
from pathlib import Path

FILE = "join-secret"
"""The name of the secret's file in the checkpoint directory."""
_HEADER = "gradkv join secret 1\n"  # The number is the version of the format.
_CONTENT = re.compile(re.escape(_HEADER) + r"([\w-]{22,})\n", re.ASCII)


def new_secret() -> str:
    """Return a new random secret of 128 bits, as URL-safe text."""
    return secrets.token_urlsafe(16)


def read_secret(directory: Path) -> str:
    """Return the secret that an earlier launch has stored in `directory`, or '' if there is none.

    Raises:
        OSError: The file cannot be read or is damaged, or another user may know the secret.
    """
    # Do not follow a symbolic link, and do not block if the path is a named pipe.
    try:
        descriptor = os.open(directory / FILE, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    except FileNotFoundError:
        return ""

    with os.fdopen(descriptor, encoding="ascii", errors="replace") as file:
        if not _is_private(descriptor):
            raise PermissionError("other users have access to it")
        match = _CONTENT.fullmatch(file.read(1024))
    if match is None:
        raise OSError("it is damaged")
    return match[1]


def write_secret(directory: Path, secret: str) -> None:
    """Store `secret` in a file in `directory` that only its owner can read, replacing any earlier secret.

    The file is synced to disk, so that it survives a loss of power.

    Raises:
        OSError: The file cannot be written, or its file system cannot restrict it to its owner.
    """
    # Create a new file, so that it cannot keep an earlier file's permissions.
    path = directory / FILE
    path.unlink(missing_ok=True)
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with os.fdopen(descriptor, "w", encoding="ascii") as file:
            # Write something before the check, because Mountpoint for S3 could not delete the file while it is empty.
            file.write(_HEADER)
            if not _is_private(descriptor):
                raise PermissionError("this file system cannot restrict a file to its owner")
            file.write(f"{secret}\n")
            file.flush()
            os.fsync(descriptor)
    except OSError:
        remove_secret(directory)
        raise

    with suppress(OSError):  # Some file systems cannot sync a directory.
        folder_descriptor = os.open(directory, os.O_RDONLY)
        try:
            os.fsync(folder_descriptor)
        finally:
            os.close(folder_descriptor)


def remove_secret(directory: Path) -> None:
    """Delete the stored secret from `directory`, ignoring errors."""
    with suppress(OSError):
        (directory / FILE).unlink()


def _is_private(descriptor: int) -> bool:
    """Return whether the open file belongs to the current user, and grants its group and others no access."""
    status = os.fstat(descriptor)
    return status.st_uid == os.geteuid() and not status.st_mode & 0o077
