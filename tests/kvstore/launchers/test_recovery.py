"""One job under each launcher: it loses its scheduler, then a server, resumes, and serves /metrics throughout.

Loopback stands for two machines. The test plays srun and Ray, which only start workers; torchrun is the real one.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest

from kvstore.launchers.ray import RayJobServices
from tests.launched import free_port

WORKER = """
import json, os, pathlib, time, urllib.request
import numpy as np, psutil
import kvstore

def kill(role, **variables):
    for process in psutil.process_iter(["cmdline", "environ"]):
        wanted = {"DMLC_ROLE": role, "HERE": os.environ["HERE"], **variables}
        if wanted.items() <= (process.info["environ"] or {}).items():
            process.kill()
            return process.pid

def until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.2)

def metrics():
    ask = urllib.request.build_opener(urllib.request.ProxyHandler({})).open
    url = "http://127.0.0.1:{KVSTORE_DASHBOARD}/metrics?token={KVSTORE_DASHBOARD_TOKEN}".format_map(os.environ)
    return ask(url, timeout=60).read().decode()

def train():
    here = pathlib.Path(os.environ["HERE"])
    with kvstore.create("dist_sync") as kv:
        kv.set_optimizer("sgd", learning_rate=1.0)
        value = np.zeros(1000, np.float32)
        kv.broadcast("w", value, out=value)
        first = kv.round
        while kv.round < 9:
            if (first, kv.rank, kv.round) == (0, 0, 2):
                assert kill("scheduler")
                until(lambda: 'gradkv_workers{state="live"} 2.0' in metrics())
            if kv.round == 4:
                kv.barrier()  # which the new scheduler serves
            if (first, kv.rank, kv.round) == (0, 0, 7):
                until(lambda: len([*here.glob("checkpoints/round-5.*.server-*")]) == 2)
                assert kill("server", DMLC_SERVER_ID="1")
            kv.pushpull("w", np.full(1000, 10.0**kv.rank, np.float32), out=value)
        if kv.rank == 0:
            until(lambda: 'gradkv_workers{state="live"} 2.0' in metrics())
        kv.barrier()
        (here / f"result-{kv.rank}").write_text(json.dumps([first, *np.unique(value).tolist()]))
"""
MODULE = "import os, pathlib\npathlib.Path(os.environ['HERE'], 'imported-' + os.environ['DMLC_SERVER_ID']).touch()"
TRAIN = [sys.executable, "-c", WORKER + "train()"]

TORCHRUN = """
import atexit, logging, sys
from torch.distributed.launcher.api import LaunchConfig, elastic_launch

def worker():
    try:
        train()
    except kvstore.KVStoreError as error:
        sys.last_value = error
        raise
    finally:
        atexit._run_exitfuncs()  # which multiprocessing leaves out

logging.disable()  # PyTorch imports its compiler to format a message
node = int(os.fork() == 0)
config = LaunchConfig(
    min_nodes=2, max_nodes=2, nproc_per_node=1, run_id="test", rdzv_backend="static", rdzv_endpoint=sys.argv[1],
    rdzv_configs={"rank": node}, start_method="fork", monitor_interval=0.1, max_restarts=2,
)
elastic_launch(config, worker)()
if node == 0:
    sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
"""


def run(command, **variables):
    return subprocess.run(command, env={**os.environ, **variables}, timeout=150, check=False).returncode


def launch():
    options = ["-m", "kvstore.server", "launch", "-n", "2", "-s", "2", "--max-restarts", "2", "--"]
    assert run([sys.executable, *options, *TRAIN]) == 0


def torchrun():
    """What the command runs on two nodes, in processes that import PyTorch only once."""
    pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")
    assert run([sys.executable, "-c", WORKER + TORCHRUN, f"127.0.0.1:{free_port()}"], KVSTORE_MAX_RESTARTS="1") == 0


def slurm():
    """After the training its workers are killed, so that only their supervisors can clean up."""
    command = [sys.executable, "-c", WORKER + "train(); os.kill(os.getpid(), 9)"]

    def srun(step):
        variables = {
            "SLURM_JOB_ID": str(os.getpid()), "SLURM_STEP_ID": step, "SLURM_STEP_NODELIST": "localhost",
            "SLURM_STEP_NUM_NODES": "2", "SLURM_STEP_NUM_TASKS": "2", "SLURM_LOCALID": "0", "KVSTORE_MAX_RESTARTS": "1",
        }  # fmt: skip
        with ThreadPoolExecutor() as tasks:
            return list(tasks.map(lambda rank: run(command, **variables, SLURM_PROCID=rank, SLURM_NODEID=rank), "01"))

    assert [srun("0"), srun("1")] == [[1, 1], [-9, -9]]


def ray():
    services = RayJobServices(2, 2, "127.0.0.1")
    try:
        with ThreadPoolExecutor() as tasks:
            codes = tasks.map(lambda rank: [run(TRAIN, **services.enter(rank)) for _ in range(2)], range(2))
            assert list(codes) == [[1, 0], [1, 0]]
    finally:
        services.end()


@pytest.mark.parametrize("launcher", [launch, torchrun, slurm, ray])
@pytest.mark.fresh_processes
def test_a_job_survives_its_scheduler_and_a_server(launcher, tmp_path, monkeypatch, capfd):
    (tmp_path / "tmp").mkdir()
    (tmp_path / "plugin.py").write_text(MODULE)
    variables = {
        "HERE": tmp_path, "TMPDIR": tmp_path / "tmp", "KVSTORE_KERNELS": "numpy", "KVSTORE_HEARTBEAT": 0.2,
        "KVSTORE_CHECKPOINT_DIR": tmp_path / "checkpoints", "KVSTORE_CHECKPOINT_EVERY": 5, "KVSTORE_IMPORT": "plugin",
        "KVSTORE_DASHBOARD": free_port(), "PYTHONPATH": os.pathsep.join([str(tmp_path), *sys.path]),
        "KVSTORE_CHUNK_ELEMENTS": 256, "KVSTORE_DASHBOARD_TOKEN": "the-same-after-a-restart",
    }  # fmt: skip
    for name, value in variables.items():
        monkeypatch.setenv(name, str(value))

    launcher()

    assert [json.loads((tmp_path / f"result-{rank}").read_text()) for rank in range(2)] == [[5, -99.0]] * 2
    assert sorted(path.name for path in tmp_path.glob("imported-*")) == ["imported-0", "imported-1"]
    output = capfd.readouterr().err
    for text in ("scheduler was killed by SIGKILL; starting", "server 1 was killed by SIGKILL", "resuming from"):
        assert text in output
    deadline = time.monotonic() + 20
    while any((p.info["environ"] or {}).get("HERE") == str(tmp_path) for p in psutil.process_iter(["environ"])):
        assert time.monotonic() < deadline, "processes outlived their job"
        time.sleep(0.02)
    assert [path for path in (tmp_path / "tmp").iterdir() if path.name.startswith("kv")] == []
    assert all(path.name.startswith(("round-", "finished")) for path in (tmp_path / "checkpoints").iterdir())
