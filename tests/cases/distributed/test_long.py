"""What users of other stores ran into, over real processes: jobs that need more and more the longer they run."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import kvstore

pytestmark = [pytest.mark.slow, pytest.mark.fresh_processes]

WORKERS, SERVERS, ROUNDS = 16, 4, 1000


def train_long(rounds: int) -> Any:
    """What the job's processes need after a tenth of the rounds, and twice near the end: {name: [bytes, files]}."""
    import psutil

    def needs() -> dict[str, list[int]]:
        launcher = psutil.Process().parent()
        return {
            f"{process.environ().get('DMLC_ROLE')} {process.pid}": [process.memory_info().rss, process.num_fds()]
            for process in [launcher, *launcher.children()]
        }

    with kvstore.create("dist_sync") as kv:
        kv.set_optimizer("sgd", learning_rate=0.1, momentum=0.9)
        kv.set_gradient_compression({"type": "auto"})
        kv.init(["a", "b"], [np.zeros(50_000, np.float32), np.zeros(100, np.float32)])
        gradients = [np.ones(50_000, np.float32), np.ones(100, np.float32)]
        found = []
        for number in range(1, rounds + 1):
            kv.pushpull(["a", "b"], gradients)
            if number in (rounds // 10, rounds - 10, rounds):
                kv.barrier()
                found.append(needs() if kv.rank == 0 else {})
                kv.barrier()
        return found


def test_a_long_job_needs_no_more_than_a_short_one(run_job: Any) -> None:
    env = {"KVSTORE_KERNELS": "auto"}  # the default, which users' long jobs have
    options = ["--dashboard", "off"]
    job = run_job(train_long, WORKERS, SERVERS, env=env, args={"rounds": ROUNDS}, options=options, timeout=900.0)
    early, almost_late, late = job.ok()[0]
    assert len(early) == len(late) >= WORKERS + SERVERS
    for name, (memory, files) in late.items():
        files = min(files, almost_late[name][1])  # A process may be reading a file at one of these moments.
        assert files <= early[name][1], f"{name}: {early[name][1]} open files became {files}"
        assert memory < early[name][0] + 4e6, f"{name}: {early[name][0]} bytes became {memory}"
