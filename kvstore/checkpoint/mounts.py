"""What kind of file system a checkpoint directory is on, according to Linux's table of mounts."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import NamedTuple

_LOCAL_FUSE = {"fuse-overlayfs", "mergerfs", "gocryptfs"}
_SYNCHRONOUS_FUSE = {"s3fs", "gcsfuse", "goofys", "mountpoint-s3", "sshfs", "glusterfs", "ceph-fuse", "mfs"}
"""These have stored a file when it is closed. Each is a mount's subtype, or the beginning of its source."""
_NETWORK = {"nfs", "nfs4", "cifs", "smb3", "lustre", "ceph", "gpfs", "beegfs", "wekafs", "virtiofs"}


class Mount(NamedTuple):
    type: str = ""
    source: str = ""

    @property
    def is_remote_fuse(self) -> bool:
        """Every mounted bucket is."""
        return self.type.partition(".")[0] == "fuse" and self._program not in _LOCAL_FUSE

    @property
    def may_upload_late(self) -> bool:
        """A mount does not tell whether it has a write cache, so that holds for all that are not known to have none."""
        return self.is_remote_fuse and self._program not in _SYNCHRONOUS_FUSE

    @property
    def is_shared(self) -> bool:
        return self.is_remote_fuse or self.type in _NETWORK

    @property
    def _program(self) -> str:
        return self.type.partition(".")[2] or self.source.partition("#")[0]


def mount_of(folder: Path) -> Mount:
    try:
        return mount_in(Path("/proc/self/mounts").read_text(errors="surrogateescape"), Path(os.path.realpath(folder)))
    except (OSError, ValueError):
        return Mount()


def mount_in(table: str, folder: Path) -> Mount:
    by_point = {}
    for line in filter(None, table.split("\n")):
        source, point, kind, *_ = line.split(" ")
        by_point[re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), point)] = Mount(kind, source)
    return next((by_point[str(path)] for path in (folder, *folder.parents) if str(path) in by_point), Mount())
