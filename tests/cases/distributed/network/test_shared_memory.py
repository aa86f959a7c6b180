"""A job on one machine, as it is launched: large arrays go through shared memory, and communication gives way."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest

import kvstore

if TYPE_CHECKING:  # of the prelude that every worker's script begins with
    tell: Any = None
    wait_for: Any = None

SIZE = 4_000_000
pytestmark = [
    pytest.mark.fresh_processes,
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="needs memfd_create"),
]


def rounds(size: int) -> list[int]:
    import threading

    kv = kvstore.create("dist_sync")
    w = np.zeros(size, np.float32)
    kv.init("w", w)
    for number in range(1, 4):
        kv.pushpull("w", np.full(w.size, number + kv.rank, np.float32), out=w)
        assert (w == 2 * number + 1).all()
    if kv.rank == 0:
        tell("trained")
    wait_for("looked")
    threads = {thread.name: os.sched_getscheduler(thread.native_id or 0) for thread in threading.enumerate()}
    kv.close()
    return [threads["kvstore-worker"], threads["MainThread"]]


def shared(process: Any) -> int:
    """Bytes of shared memory that a process uses."""
    lines = Path(f"/proc/{process.pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) * 1024 for line in lines if line.startswith("RssShmem:"))


@pytest.mark.parametrize("transport", ["auto", "tcp"])
@pytest.mark.usefixtures("default_scheduling")
def test_a_job_on_one_machine(run_job: Any, transport: str) -> None:
    with run_job.start(rounds, 2, 1, args={"size": SIZE}, env={"KVSTORE_TRANSPORT": transport}) as job:
        job.wait_for("trained")
        (server,) = job.processes("server")
        used = [shared(process) for process in (server, *job.processes("worker"))]
        assert min(used) >= 4 * SIZE if transport == "auto" else used == [0, 0, 0]
        assert os.sched_getscheduler(server.pid) == os.SCHED_BATCH
        job.tell("looked")
        assert job.finish().ok() == [[os.SCHED_BATCH, os.SCHED_OTHER]] * 2
