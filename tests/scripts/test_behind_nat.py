"""A whole job over the benchmarks' network: `launch` and `join`, each behind its own NAT router, on a lossy link."""

import os
import re

import pytest

from scripts.bench.network import FIRST, Link, Network, execute, inside, made, traffic
from tests.launched import Commands
from tests.scripts.test_network import needs_root

pytestmark = pytest.mark.slow

PORT = 9091
LINK = Link(up=20, down=100, rtt=0.04, loss=0.005, congestion="cubic")
PROGRAM = """
import numpy as np
import kvstore

ramp = np.arange(300_000, dtype=np.float32)
with kvstore.create("dist_sync") as kv:
    kv.init("w", np.zeros_like(ramp))
    for step in (1, 2, 3):
        if kv.rank == 1 and step == 2:
            print("paused")
            input()
        total = kv.pushpull("w", ramp * step + 10**kv.rank)
        print(f"rank {kv.rank}, step {step}: off by", np.unique(total - 2 * step * ramp))
"""


@needs_root
@pytest.mark.parametrize("moves", [False, True], ids=["steady", "the joiner's address changes"])
def test_a_job_behind_two_routers_needs_one_port_and_loses_no_worker(moves):
    network = Network(f"nat-test{os.getpid()}", 2, LINK, nat={0: PORT, 1: None})
    with made(network), Commands() as commands:
        with inside(network.host(0)):
            launcher, token = commands.launch(f"--host {FIRST} --port {PORT}", PROGRAM)
        with inside(network.host(1)):
            joined = commands.join("", token, PROGRAM, KVSTORE_TRANSPORT="auto")
        joined.expect(r"paused$")
        if moves:  # rank 0 is inside its second round, and every connection of rank 1 dies without notice
            execute(network.change_address(1, "10.77.0.200"))
        joined.press_enter()
        outputs = launcher.finish(), joined.finish()
        with inside(network.host(1)):
            assert traffic()[1] > 3 * 1_200_000, "the pushes must cross the link, not shared memory"
    for rank, output in enumerate(outputs):
        results = re.findall(rf"rank {rank}, step (\d): off by (.*)", output)
        assert results == [(step, "[11.]") for step in "123"], output
    assert "lost" not in outputs[0]
