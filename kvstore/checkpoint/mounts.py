"""Finds the kind of file system that a checkpoint directory is on, from Linux's table of mounts."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import NamedTuple

_LOCAL_FUSE = {"fuse-overlayfs", "mergerfs", "gocryptfs"}
"""The FUSE programs that store their files on the local machine."""
_SYNCHRONOUS_FUSE = {"s3fs", "gcsfuse", "goofys", "mountpoint-s3", "sshfs", "glusterfs", "ceph-fuse", "mfs"}
"""The FUSE programs that have stored a file by the time it is closed.

Each name is a mount's subtype, or the beginning of its source.
"""
_NETWORK = {"nfs", "nfs4", "cifs", "smb3", "lustre", "ceph", "gpfs", "beegfs", "wekafs", "virtiofs"}
"""The types of network file systems other than FUSE."""


class Mount(NamedTuple):
    """The file system type and the source of a mount, as in /proc/self/mounts. Both are empty if it is unknown."""

    type: str = ""
    source: str = ""

    @property
    def is_remote_fuse(self) -> bool:
        """Whether this is a FUSE mount that is not known to be local. Every mounted bucket is one."""
        return self.type.partition(".")[0] == "fuse" and self._program not in _LOCAL_FUSE

    @property
    def may_upload_late(self) -> bool:
        """Whether a closed file may still be uploading in the background.

        A mount does not show whether it has a write cache, so this is true for every remote FUSE mount that is not
        known to have none.
        """
        return self.is_remote_fuse and self._program not in _SYNCHRONOUS_FUSE

    @property
    def is_shared(self) -> bool:
        """Whether this is a network file system or a remote FUSE mount, which other machines may see too."""
        return self.is_remote_fuse or self.type in _NETWORK

    @property
    def _program(self) -> str:
        """The name of the FUSE program: the subtype in "fuse.NAME", or else the source up to its "#"."""
        return self.type.partition(".")[2] or self.source.partition("#")[0]


def mount_of(folder: Path) -> Mount:
    """Return the mount that contains `folder`, after resolving links, or an empty `Mount` if that is unknown."""
    try:
        return mount_in(Path("/proc/self/mounts").read_text(errors="surrogateescape"), Path(os.path.realpath(folder)))
    except OSError, ValueError:
        return Mount()


def mount_in(table: str, folder: Path) -> Mount:
    """Return the innermost mount that contains `folder`, given the text `table` of /proc/self/mounts.

    The result is an empty `Mount` if there is none.
    """
    mounts = {}
    for line in filter(None, table.split("\n")):
        source, mount_point, kind, *_ = line.split(" ")

        # The table escapes characters such as spaces in octal.
        mounts[re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), mount_point)] = Mount(kind, source)
    return next((mounts[str(path)] for path in (folder, *folder.parents) if str(path) in mounts), Mount())
