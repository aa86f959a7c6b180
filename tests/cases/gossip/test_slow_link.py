"""Real processes at two sites, whose link is slow and has latency and loss."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from scripts.bench.network import FIRST, Link, Network, execute, hosts, made
from tests.scripts.test_network import needs_root

pytestmark = [pytest.mark.fresh_processes, pytest.mark.slow, pytest.mark.real_clock, needs_root]

WORKER = """
import json, sys
import numpy as np
import kvstore
from scripts.bench.network import traffic

kv = kvstore.create("dist_gossip", c=1)
model = kv.init({"w": np.zeros(125_000, np.float32)})
while kv.round < 4:
    kv.pushpull(model, out=model)
kv.barrier()
print(flush=True)
sys.stdin.readline()
model["w"][:] = kv.rank
for _ in range(2):
    kv.pushpull(model, out=model)
kv.barrier()
# The kernel's count of sent bytes would include what the link drops until TCP has found the lower rate.
print(json.dumps([np.unique(model["w"]).tolist(), kv.stats(), traffic()[0]]))
"""


def test_exchanges_cross_a_link_that_has_become_slow_and_are_sent_once() -> None:
    """After the fast rounds, the round's timeout is about a second. The slow exchanges take more than two."""
    network = Network(f"kvstore-gossip{os.getpid()}", 2, Link(100, 100, 0.02, 0.001, "cubic", min_burst=65536))
    variables = {
        "DMLC_PS_ROOT_URI": FIRST, "DMLC_PS_ROOT_PORT": "9091", "DMLC_NUM_WORKER": "2", "DMLC_NUM_SERVER": "0",
        "KVSTORE_INSECURE": "1", "KVSTORE_TRANSPORT": "tcp", "KVSTORE_DASHBOARD": "off",
        "PYTHONPATH": str(Path(__file__).parents[3]),
    }  # fmt: skip
    with made(network), hosts(network, **variables) as job:
        job.start(0, [sys.executable, "-m", "kvstore.server", "scheduler", "--gossip"])
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        workers = [
            job.start(rank, [sys.executable, "-c", WORKER], {"DMLC_WORKER_ID": str(rank)}, **pipes) for rank in range(2)
        ]
        assert [worker.stdout.readline() for worker in workers] == ["\n"] * 2
        execute(network.limits(2))
        for worker in workers:
            print(file=worker.stdin, flush=True)
        results = [json.loads(worker.communicate(timeout=120)[0]) for worker in workers]
    for values, stats, carried in results:
        assert (values, stats["rounds"]) == ([0.5], {"done": 6, "idle": 0, "failed": 0, "undone": 0})
        assert stats["total"]["sent_bytes"] == stats["total"]["received_bytes"] == 6 * 500_000
        # Over the slow exchanges alone, the acknowledgements of TCP's recovery would reach this bound.
        assert 1 < carried / (6 * 500_000) < 1.1, "headers count too; one exchange sent twice would add a sixth"
