"""Two real torchrun agents restart their workers after one of them failed. Loopback stands for two machines.

Only the agent of the failed worker counts the restart, and the store keeps the keys of the first attempt.
"""

from __future__ import annotations

import json
import os
import subprocess

import pytest

from tests.launched import free_port

pytest.importorskip("torch", reason="PyTorch is not installed")

pytestmark = pytest.mark.slow

AGENT = """
import atexit, json, logging, os, pathlib, signal, sys, threading
import numpy as np, torch, torch.distributed as dist
from torch.distributed.launcher.api import LaunchConfig, elastic_launch
import kvstore
from kvstore.bindings.torch import LocalSteps
from kvstore.launchers.torchrun import Torchrun, open_store

here, node, endpoint, program, processes = pathlib.Path(sys.argv[1]), *sys.argv[2:]

def fail_once(attempt, barrier):
    barrier()
    if attempt == 0 and (node, os.environ["LOCAL_RANK"]) == ("b", "0"):
        os._exit(1)
    if attempt == 0:
        threading.Event().wait()  # local steps: this machine does not notice the failure

def store_only(attempt):
    publish = Torchrun.publish

    def publish_late(*arguments):  # the scheduler listens, and the other rank is looking for the job
        open_store(60).wait(["looking"])
        publish(*arguments)

    Torchrun.publish = publish_late
    find_job = Torchrun.find_job
    Torchrun.find_job = lambda *arguments: open_store(60).set("looking", "") or find_job(*arguments)
    with kvstore.create("dist_sync") as kv:
        fail_once(attempt, kv.barrier)
        kv.init("w", np.zeros(1, np.float32))
        return kv.pushpull("w", np.float32([1 + kv.rank])).tolist()

def local_steps(attempt):
    store, rank, size = next(dist.rendezvous("env://"))
    # PyTorch's own default group would read old addresses too. Our keys get no such help: they share one prefix.
    default = dist.PrefixStore(f"attempt {attempt}", store)
    dist.init_process_group("gloo", store=default, rank=rank, world_size=size)
    groups = dist.distributed_c10d._world.pg_map
    groups[dist.group.WORLD] = groups[dist.group.WORLD][0], store
    net = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
    inner = torch.optim.SGD(net.parameters(), lr=0.1)
    local = LocalSteps(net, optimizer=inner, sync_every=100)
    fail_once(attempt, dist.barrier)
    net(torch.full((1, 2), float(rank))).sum().backward()
    inner.step(), local.step(), local.finish()
    return net.module.weight.tolist()

def worker():
    name = node + os.environ["LOCAL_RANK"]
    attempt = len([*here.glob(f"began-{name}-*")])
    (here / f"began-{name}-{attempt}").touch()
    result = globals()[program](attempt)
    (here / f"result-{name}").write_text(json.dumps([os.environ["TORCHELASTIC_RESTART_COUNT"], result]))
    atexit._run_exitfuncs()  # which multiprocessing leaves out

logging.disable()  # PyTorch imports its compiler to format a message
config = LaunchConfig(
    min_nodes=2, max_nodes=2, nproc_per_node=int(processes), run_id="test", rdzv_backend="c10d", rdzv_endpoint=endpoint,
    rdzv_configs={"is_host": node == "a"}, local_addr="127.0.0.1", start_method="fork", monitor_interval=0.1,
    max_restarts=1,
)
elastic_launch(config, worker)()
"""


@pytest.mark.parametrize(("program", "processes"), [("store_only", 1), ("local_steps", 2)])
def test_a_job_with_a_fixed_port_restarts_on_two_machines(program, processes, preloaded, tmp_path):
    (tmp_path / "agent.py").write_text(AGENT)
    variables = {
        "DMLC_PS_ROOT_PORT": str(free_port()), "DMLC_NODE_HOST": "127.0.0.1", "GLOO_SOCKET_IFNAME": "lo",
        "KVSTORE_DASHBOARD": "off", "KVSTORE_KERNELS": "numpy",
    }  # fmt: skip
    command, endpoint = [*preloaded, tmp_path / "agent.py", tmp_path], f"127.0.0.1:{free_port()}"
    agents = [
        subprocess.Popen([*command, node, endpoint, program, str(processes)], env=os.environ | variables)
        for node in "ab"
    ]
    try:
        assert [agent.wait(200) for agent in reversed(agents)] == [0, 0]
    finally:
        for agent in agents:
            agent.kill()
            agent.wait()
    counts, results = zip(*(json.loads(path.read_text()) for path in sorted(tmp_path.glob("result-*"))), strict=True)
    assert counts == ("0",) * processes + ("1",) * processes
    assert results == ([3.0] if program == "store_only" else results[0],) * (2 * processes)
