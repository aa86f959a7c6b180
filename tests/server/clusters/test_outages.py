"""A job with remote workers survives every outage that is shorter than `dead_after`; on simulated time."""

from __future__ import annotations

import numpy as np
import pytest

from kvstore.errors import PeerLostError
from kvstore.runtime.state_machine import SCHEDULER
from tests.simulator.network import Faults

DEAD_AFTER = 30.0
ONES = np.ones(300, np.float32)


def cut_off(make_cluster, seed, silence, **settings):
    """Cut worker 1 off, some time after a heartbeat. Connections break after `silence`, and take up to 3 s to open."""
    faults = Faults(delay=(0.1, 0.3), reconnect=2.0, silence=silence)
    cluster = make_cluster(seed, workers=2, servers=2, faults=faults, dead_after=DEAD_AFTER, **settings)
    cluster.init("w", 0 * ONES)
    cluster.simulator.run(seed / 6)
    for peer in (SCHEDULER, *cluster.servers):
        cluster.simulator.cut("worker-1", peer)
    for worker in cluster.workers:
        worker.push("w", ONES)
    return cluster, [worker.pull("w") for worker in cluster.workers]


@pytest.mark.parametrize("min_workers", [0, 1])
@pytest.mark.parametrize("silence", [0.0, DEAD_AFTER / 2, 2 * DEAD_AFTER], ids=["reset", "dropped", "silent"])
@pytest.mark.parametrize("seed", range(6))
def test_an_outage_just_below_the_limit_loses_no_worker(make_cluster, seed, silence, min_workers):
    cluster, pulls = cut_off(make_cluster, seed, silence, remote_workers=1, min_workers=min_workers)
    cluster.simulator.run(DEAD_AFTER - 0.01)
    for peer in (SCHEDULER, *cluster.servers):
        cluster.simulator.heal("worker-1", peer)
    cluster.wait([operation for operation, _ in pulls])
    cluster.simulator.run(DEAD_AFTER)
    assert [set(value) for _, value in pulls] == [{2.0}, {2.0}]
    assert not cluster.simulator.machine(SCHEDULER).table.gone()
    assert cluster.simulator.machine("worker-1").member.state == "active"


@pytest.mark.parametrize("setting", [{"remote_workers": 1}, {"gateway": True}])
def test_a_longer_outage_is_noticed_on_both_sides(make_cluster, setting):
    cluster, pulls = cut_off(make_cluster, 0, 0.0, **setting)
    cluster.simulator.run(DEAD_AFTER + 4)
    assert not any(operation.done for operation, _ in pulls)
    cluster.simulator.run(5)
    assert [(type(operation.error), operation.error.role) for operation, _ in pulls] == [
        (PeerLostError, "worker"),
        (PeerLostError, "scheduler"),
    ]
