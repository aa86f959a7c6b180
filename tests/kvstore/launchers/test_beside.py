"""Jobs that torchrun and Slurm start. Loopback stands for two machines."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections import Counter
from typing import Any

import pytest

from kvstore.errors import JoinError
from kvstore.launchers import beside
from kvstore.launchers.beside import SHARED, find_job
from kvstore.launchers.guard import survivors

WORKER = """
import json, os, sys
import numpy as np
import kvstore

def train():
    with kvstore.create("dist_sync") as kv:
        kv.init("w", np.zeros(1000, np.float32))
        total = kv.pushpull("w", np.full(1000, 10.0 ** kv.rank, np.float32))
        names = "DMLC_NUM_SERVER", "KVSTORE_JOB", "KVSTORE_SECRET"
        said = [kv.rank, *np.unique(total).tolist(), *map(os.environ.get, names)]
        assert kv.local_rank == int(os.environ.get("LOCAL_RANK", 0))
        os.write(1, f"told {json.dumps(said)}\\n".encode())  # at once, as others write there too
"""

TORCHRUN = """
import atexit, sys
from torch.distributed.launcher.api import LaunchConfig, elastic_launch

def worker():
    train()
    atexit._run_exitfuncs()  # which multiprocessing leaves out

node = int(os.fork() == 0)
config = LaunchConfig(
    min_nodes=2, max_nodes=2, nproc_per_node=2, run_id="test", rdzv_backend="static", rdzv_endpoint=sys.argv[1],
    rdzv_configs={"rank": node}, start_method="fork", monitor_interval=0.1, max_restarts=0,
)
elastic_launch(config, worker)()
if node == 0:
    sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
"""


def environment(**variables: str) -> dict[str, str]:
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("DMLC_", "KVSTORE_"))}
    return {**inherited, "KVSTORE_KERNELS": "numpy", "OMP_NUM_THREADS": "1", **variables}


def told(output: str) -> list[Any]:
    """What the workers said, by rank."""
    return sorted(json.loads(line.partition("told ")[2]) for line in output.splitlines() if "told " in line)


def test_torchrun() -> None:
    """What the command runs, two nodes with two workers each, in processes that import PyTorch only once."""
    pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")
    with socket.create_server(("127.0.0.1", 0)) as free:
        endpoint = f"127.0.0.1:{free.getsockname()[1]}"
    ran = subprocess.run(
        [sys.executable, "-c", WORKER + TORCHRUN, endpoint], env=environment(), capture_output=True, text=True,
        timeout=120, check=False,
    )  # fmt: skip
    assert ran.returncode == 0, ran.stdout + ran.stderr
    (_, _, servers, job, secret), *others = told(ran.stdout)
    assert (servers, len(secret)) == ("2", 32)
    assert [said[:2] for said in others] == [[rank, 1111.0] for rank in (1, 2, 3)]
    assert {tuple(said[2:]) for said in others} == {(servers, job, secret)}
    assert survivors(job, []) == set()


def test_slurm_and_what_is_left_of_killed_workers() -> None:
    wait = "\ntrain()\nos.kill(os.getpid(), 9)"
    step = {
        "SLURM_JOB_ID": str(os.getpid()), "SLURM_STEP_ID": str(time.monotonic_ns()), "SLURM_STEP_NODELIST": "localhost",
        "SLURM_STEP_NUM_NODES": "2", "SLURM_STEP_NUM_TASKS": "2", "SLURM_LOCALID": "0",
    }  # fmt: skip
    workers = [
        subprocess.Popen(
            [sys.executable, "-c", WORKER + wait], text=True, stdout=subprocess.PIPE,
            env=environment(**step, SLURM_PROCID=rank, SLURM_NODEID=rank),
        )
        for rank in "01"
    ]  # fmt: skip
    output = "".join(worker.communicate(timeout=60)[0] for worker in workers)
    assert [worker.returncode for worker in workers] == [-signal.SIGKILL] * 2
    first, second = told(output)
    assert first[1:] == second[1:] and first[1:3] == [11.0, "2"]
    deadline = time.monotonic() + 20
    while survivors(first[3], []):
        assert time.monotonic() < deadline, "scheduler or servers outlived their workers"
        time.sleep(0.02)


class Store:
    """Torch's store, which still has what rank 0 left there before the workers were started again."""

    def __init__(self, *jobs: dict[str, Any]) -> None:
        self.jobs = list(jobs)
        self.counts: Counter[str] = Counter()

    def set(self, key: str, value: str) -> None:
        self.jobs = [json.loads(value)]

    def add(self, key: str, amount: int) -> int:
        self.counts[key] += amount
        return self.counts[key]

    def get(self, key: str) -> bytes:
        return json.dumps(self.jobs.pop(0) if len(self.jobs) > 1 else self.jobs[0]).encode()


def test_a_scheduler_that_is_gone_is_not_joined() -> None:
    with socket.create_server(("127.0.0.1", 0)) as gone:
        port = gone.getsockname()[1]
    with socket.create_server(("127.0.0.1", 0)) as scheduler:
        former, job = (
            {**dict.fromkeys(SHARED, ""), "root_uri": "127.0.0.1", "root_port": number}
            for number in (port, scheduler.getsockname()[1])
        )
        assert find_job(Store(former, {**job, "PATH": "of a stranger"}), 5.0) == job
    with pytest.raises(JoinError, match=f"cannot be reached at 127.0.0.1:{port}"):
        find_job(Store(former), 0.0)


def test_a_secret_of_the_user_is_not_left_in_the_store(monkeypatch: pytest.MonkeyPatch) -> None:
    """Anyone who reaches torch's store can read there."""
    store = Store()
    monkeypatch.setattr(beside, "open_torch_store", lambda seconds: store)
    monkeypatch.setattr(beside.Beside, "start", lambda *_: None)
    with socket.create_server(("127.0.0.1", 0)) as scheduler:
        port = scheduler.getsockname()[1]
        monkeypatch.setattr(beside.Beside, "start_scheduler", lambda *_: port)
        for rank in ("0", "1"):
            place = {"RANK": rank, "LOCAL_RANK": rank, "WORLD_SIZE": "2", "GROUP_RANK": "0", "GROUP_WORLD_SIZE": "1"}
            monkeypatch.setattr(os, "environ", {"TORCHELASTIC_RUN_ID": "x", "MASTER_ADDR": "localhost", **place})
            with beside.launched_job({"secret": "known to us alone"}):
                found = {name: os.environ[name] for name in ("DMLC_WORKER_ID", "DMLC_PS_ROOT_PORT", "KVSTORE_SECRET")}
            assert [*found.values()] == [rank, str(port), "known to us alone"]
    assert store.jobs[0]["root_port"] == port and store.jobs[0]["secret"] == ""


def test_one_server_a_machine_though_all_have_local_rank_zero(monkeypatch: pytest.MonkeyPatch) -> None:
    """As under `torchrun --virtual-local-rank`."""
    store, started = Store(), []
    monkeypatch.setattr(beside, "open_torch_store", lambda seconds: store)
    monkeypatch.setattr(beside.Beside, "start", lambda self, role, job: started.append(job["server_id"]))
    with socket.create_server(("127.0.0.1", 0)) as scheduler:
        monkeypatch.setattr(beside.Beside, "start_scheduler", lambda *_: scheduler.getsockname()[1])
        for rank, host in ("00", "31", "10", "21"):
            place = {"RANK": rank, "LOCAL_RANK": "0", "WORLD_SIZE": "4", "GROUP_RANK": host, "GROUP_WORLD_SIZE": "2"}
            monkeypatch.setattr(os, "environ", {"TORCHELASTIC_RUN_ID": "x", "MASTER_ADDR": "127.0.0.1", **place})
            with beside.launched_job({}):
                pass
    assert started == [0, 1]
