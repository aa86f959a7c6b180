"""Measures the memory and disk space that this process can still use. None means that the system does not say."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

_CGROUP_FILES = {
    "": ("memory.max", "memory.current", ""),
    "memory": ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),
}
"""By controller, for cgroups v2 and v1: the limit, the usage, and the prefix of the entries in memory.stat."""


class FreeMemory(NamedTuple):
    """The `size` in bytes of the available memory, and whether a container's limit determines it."""

    size: int
    is_container_limit: bool


def free_memory(root: Path = Path("/")) -> FreeMemory | None:
    """Return the smaller of the host's available memory and the room in this process's cgroups, or None.

    In a container, /proc/meminfo describes the host, which may have many times the container's limit.
    """
    candidates = []
    with suppress(OSError, ValueError, KeyError):
        # /proc/meminfo counts in KiB.
        candidates.append(FreeMemory(1024 * _numbers(root / "proc/meminfo")["MemAvailable:"], False))
    with suppress(OSError, ValueError):
        candidates += [FreeMemory(size, True) for size in _left_in_cgroups(root)]
    return min(candidates, default=None)


def free_disk(folder: Path) -> int | None:
    """Return the free bytes on the file system of `folder`, which need not exist yet, or None if unknown.

    Some mounted buckets report a size of zero, which counts as unknown.
    """
    with suppress(OSError, StopIteration):
        # Measure the nearest folder that exists.
        usage = shutil.disk_usage(next(path for path in (folder, *folder.absolute().parents) if path.exists()))
        return usage.free if usage.total else None
    return None


def _left_in_cgroups(root: Path) -> Iterator[int]:
    """Yield the bytes that are left under the memory limit of this process's cgroup and of each ancestor.

    The page cache counts as free. Groups without a limit or with unreadable files are skipped.

    Any ancestor may set a limit. In a container, the mount begins at its own group, so deeper paths may be missing.
    """
    for line in (root / "proc/self/cgroup").read_text().splitlines():
        _, controller, path = line.split(":", 2)
        if controller not in _CGROUP_FILES:
            continue

        limit_file, usage_file, prefix = _CGROUP_FILES[controller]
        own_group = Path(path.lstrip("/"))
        for group in (own_group, *own_group.parents):
            folder = root / "sys/fs/cgroup" / controller / group
            with suppress(OSError, ValueError):  # A group without a limit says "max".
                unused_bytes = int((folder / limit_file).read_text()) - int((folder / usage_file).read_text())
                stat = _numbers(folder / "memory.stat")
                # The usage includes the page cache, which the kernel frees when it has to.
                yield max(unused_bytes + stat.get(f"{prefix}active_file", 0) + stat.get(f"{prefix}inactive_file", 0), 0)


def _numbers(path: Path) -> dict[str, int]:
    """Read a file with a name and an integer on each line into a dict."""
    return {name: int(value) for name, value, *_ in map(str.split, path.read_text().splitlines())}
