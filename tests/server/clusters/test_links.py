"""Slow links and links that break: what is sent again, and that everything is applied once; on simulated time."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest

from tests.simulator.network import Faults

MakeCluster = Callable[..., Any]
ROUNDS = 6


def train(worker: Any) -> Iterator[Any]:
    """Rounds of two keys, one of them in chunks on both servers, whose pushes and pulls are all under way at once."""
    for number in range(ROUNDS):
        worker.push("large", np.full(300, 1 + number, np.float32))
        worker.push("small", np.full(10, 1 + number, np.float32))
        yield worker.pull("large")[0]
    yield worker.pull("small")[0]


def requests(cluster: Any) -> Counter[tuple[str, str, str]]:
    """How often each Push and Pull was sent: by sender, receiver and number."""
    found = re.findall(r"(worker-\d) -> (server-\d) (?:Push|Pull)\(sequence=(\d+)", cluster.simulator.story(100_000))
    return Counter(found)


def test_nothing_is_sent_twice_on_a_slow_link(make_cluster: MakeCluster) -> None:
    """Pushes were repeated after 5 seconds without an answer: traffic grew just where it must not."""
    slow = Faults(delay=(4.0, 9.0))
    cluster = make_cluster(workers=2, servers=2, faults=slow, timeout=5000.0, dead_after=1000.0)
    cluster.set_optimizer("test")
    for key, size in (("large", 300), ("small", 10)):
        cluster.init(key, np.zeros(size, np.float32))
    cluster.run_programs([train(worker) for worker in cluster.workers], limit=5000.0)
    sent = requests(cluster)
    assert len(sent) > 2 * ROUNDS * 2 and set(sent.values()) == {1}
    assert [set(value) for value in cluster.pull_all("small")] == [{2.0 * sum(range(1, ROUNDS + 1))}] * 2


@pytest.mark.parametrize("seed", range(6))
def test_everything_is_applied_once_however_often_links_break(make_cluster: MakeCluster, seed: int) -> None:
    faults = Faults(delay=(0.01, 0.4), disconnect=0.1)
    cluster = make_cluster(seed, workers=2, servers=2, faults=faults, timeout=1000.0, dead_after=100.0)
    cluster.set_optimizer("test")
    for key, size in (("large", 300), ("small", 10)):
        cluster.init(key, np.zeros(size, np.float32))
    cluster.run_programs([train(worker) for worker in cluster.workers], limit=1000.0)
    assert max(requests(cluster).values()) > 1, f"seed {seed}: no link broke"
    for key in ("large", "small"):
        assert [set(value) for value in cluster.pull_all(key)] == [{2.0 * sum(range(1, ROUNDS + 1))}] * 2, (
            f"seed {seed}"
        )
