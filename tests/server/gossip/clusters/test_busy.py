"""A gossip worker that is alive and busy is awaited."""

from __future__ import annotations

import pytest

from kvstore.errors import OperationTimeoutError
from kvstore.gossip.worker import GossipWorker
from tests.server.gossip.clusters.cluster import GossipCluster


@pytest.fixture
def cluster():
    made = GossipCluster(2, peer_timeout=300.0)
    made.train(2)
    return made


@pytest.mark.parametrize("call", [GossipWorker.barrier, GossipWorker.final_model])
def test_a_call_waits_for_a_busy_worker(cluster, call, caplog):
    busy, other = cluster.trainers
    first, until = other.call("the call", call), cluster.simulator.now + 200
    cluster.run_until(lambda: cluster.simulator.now > until, 210)
    assert not first.done() and "in the call: worker 0 is alive and busy" in caplog.text
    second = busy.call("the call", call)
    cluster.run_until(lambda: first.succeeded() and second.succeeded())


def test_the_wait_ends_at_the_limit(cluster):
    began, handle = cluster.simulator.now, cluster.trainers[1].call("barrier", GossipWorker.barrier)
    cluster.run_until(handle.done, 300)
    assert cluster.simulator.now - began > 290
    with pytest.raises(OperationTimeoutError, match=r"not called yet by worker 0.*KVSTORE_TIMEOUT"):
        handle.wait()
