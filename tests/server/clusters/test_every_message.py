"""A fault at every event of a round, whatever was just sent, received or due; on simulated time."""

from __future__ import annotations

import os
import random
from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
import pytest

from tests.server.clusters.test_elastic import DEATH, ELEMENTS, push_and_pull, sums
from tests.server.clusters.test_scheduler import restart

MakeCluster = Callable[..., Any]
Strike = Callable[[Any], object]

EVENTS = 30
"""A round has about 24."""
STEP = 3 if os.environ.get("GRADKV_TEST_SIZE") == "small" else 1
FAULTS: dict[str, tuple[Strike, int]] = {
    "worker 0 dies": (lambda cluster: cluster.simulator.kill("worker-0"), 1),
    "worker 1 dies": (lambda cluster: cluster.simulator.kill("worker-1"), 2),
    "the scheduler dies and is replaced": (restart, 0),
    "a connection to a server breaks": (lambda cluster: cluster.simulator.disconnect("worker-2", "server-0"), 0),
}
"""Name to what happens, and what the lost workers would have added to each sum."""


def suffer(make_cluster: MakeCluster, strikes: Iterable[tuple[int, Strike]], missing: int) -> None:
    """Let things happen after so many events of a round, then check that round and two more."""
    cluster = make_cluster(workers=3, servers=2, min_workers=1, job="job")
    cluster.init("w", np.zeros(ELEMENTS, np.float32))
    sums(cluster, push_and_pull(cluster.workers))
    pulls, events = push_and_pull(cluster.workers), 0
    for after, strike in strikes:
        while events < after:
            cluster.simulator.clock.step(cluster.simulator.now + 1.0)
            events += 1
        strike(cluster)
    living = [worker for worker in cluster.workers if cluster.simulator.is_alive(worker.name)]
    found = sums(cluster, [pulls[worker.rank] for worker in living], 3 * DEATH)
    assert all(values == found[0] for values in found), "all have the same sum"
    assert found[0] <= {7.0 - lost for lost in range(missing + 1) if lost & missing == lost}, "sums of whole pushes"
    for _ in range(2):
        assert sums(cluster, push_and_pull(living), 3 * DEATH) == [{7.0 - missing}] * len(living)


@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_at_every_event_of_a_round(make_cluster: MakeCluster, fault: str) -> None:
    strike, missing = FAULTS[fault]
    for after in range(0, EVENTS, STEP):
        suffer(make_cluster, [(after, strike)], missing)


@pytest.mark.parametrize("seed", range(40))
def test_two_faults_at_once(make_cluster: MakeCluster, seed: int) -> None:
    chance = random.Random(seed)
    (one, lacks), (other, lacks_too) = chance.sample(list(FAULTS.values()), 2)
    first = chance.randrange(0, EVENTS, STEP)
    suffer(make_cluster, [(first, one), (first + chance.randrange(0, EVENTS, STEP), other)], lacks + lacks_too)
