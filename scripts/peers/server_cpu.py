"""The CPU time and memory of a job's servers, ours or MXNet's, as a worker on the same Linux machine sees them."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path


def find_servers() -> list[int]:
    """Return the process ids of the servers that have this worker's scheduler."""
    wanted = {b"DMLC_ROLE=server", b"DMLC_PS_ROOT_PORT=" + os.environb[b"DMLC_PS_ROOT_PORT"]}
    found = []
    for path in Path("/proc").glob("[0-9]*/environ"):
        with suppress(OSError):  # another user's, or it has ended
            if wanted <= set(path.read_bytes().split(b"\0")):
                found.append(int(path.parent.name))
    return found


def cpu_ms(processes: list[int]) -> float:
    """Return the milliseconds that these processes have computed so far."""
    return 1e3 * sum(time.clock_gettime(~pid << 3 | 2) for pid in processes)  # what clock_getcpuclockid returns


def resident_bytes(processes: list[int]) -> int:
    """Return the memory that these processes occupy together."""
    pages = sum(int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in processes)
    return pages * os.sysconf("SC_PAGE_SIZE")
