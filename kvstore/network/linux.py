"""Linux interfaces that a Python build omits if it was compiled against an old C library, as conda's builds are.

The running system still has them. Their numbers are identical on every architecture.
"""

from __future__ import annotations

import ctypes
import os
import socket
import sys

F_ADD_SEALS = 1033
F_GET_SEALS = 1034
_MFD_CLOEXEC = 1
_MFD_ALLOW_SEALING = 2

TCP_NOTSENT_LOWAT: int | None = 25 if sys.platform == "linux" else getattr(socket, "TCP_NOTSENT_LOWAT", None)


def create_memfd(name: str) -> int:
    """Create an anonymous, sealable in-memory file, and return its descriptor. Raises OSError if that fails."""
    libc = ctypes.CDLL(None, use_errno=True)
    if not hasattr(libc, "memfd_create"):
        raise OSError("the C library has no memfd_create")
    file = int(libc.memfd_create(name.encode(), _MFD_CLOEXEC | _MFD_ALLOW_SEALING))
    if file < 0:
        error_number = ctypes.get_errno()
        raise OSError(error_number, os.strerror(error_number))
    return file
