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
LARGE = np.ones(64 * 8 * 35, np.float32)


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


def slow_job(make_cluster):
    """Pushes of key 'large' take several timeouts: 4 chunks are in flight at a time, for a second."""
    cluster = make_cluster(workers=3, servers=2, faults=Faults(delay=(0.5, 0.5)), timeout=10.0)
    cluster.init("large", 0 * LARGE)
    cluster.init("small", np.zeros(100, np.float32))
    return cluster


def test_a_transfer_that_makes_progress_keeps_its_own_rank_and_all_waiting_ones_from_timing_out(make_cluster):
    cluster = slow_job(make_cluster)
    slow, in_round, in_barrier = cluster.workers
    ones, started = np.ones(100, np.float32), cluster.simulator.now
    waiting = [in_round.push("small", ones), in_round.pull("small")[0], in_barrier.barrier(1)]
    cluster.wait([slow.push("large", LARGE)], 200.0)
    assert cluster.simulator.now - started > 3 * cluster.config.timeout
    cluster.wait([slow.push("small", ones), in_barrier.push("small", ones), slow.barrier(1), in_round.barrier(1)])
    cluster.wait(waiting)


def test_after_a_transfer_has_stalled_everybody_is_told_for_whom_they_wait(make_cluster):
    cluster = slow_job(make_cluster)
    slow, in_round, in_barrier = cluster.workers
    in_round.push("small", np.ones(100, np.float32))
    operations = [slow.push("large", LARGE), in_round.pull("small")[0], in_barrier.barrier(1)]
    cluster.simulator.run(20.0)
    assert not any(operation.done for operation in operations)
    for server in cluster.servers:
        cluster.simulator.cut(slow.name, server)
    cluster.run_until(lambda: all(operation.done for operation in operations), 15.0)
    for operation, named in zip(operations, ["from server-0, server-1", "worker 0", "worker 0"], strict=True):
        assert isinstance(operation.error, TimeoutError) and re.search(named, operation.error.text), operation.error


def test_a_broken_link_times_out_while_other_ranks_make_progress(make_cluster):
    cluster = slow_job(make_cluster)
    cluster.simulator.cut("worker-1", "server-1")
    moving, stalled = cluster.workers[0].push("large", LARGE), cluster.workers[1].pull("small")[0]
    cluster.run_until(lambda: stalled.done, 13.0)
    assert "no response yet from server-1" in stalled.error.text and not moving.done


def test_polling_an_unchanged_value_is_no_progress(make_cluster):
    cluster = make_cluster(timeout=10.0)
    cluster.init("flag", np.zeros(1, np.float32))
    barrier = cluster.workers[0].barrier(1)
    for _ in range(26):
        cluster.wait([cluster.workers[1].pull("flag")[0]])
        cluster.simulator.run(0.5)
    assert isinstance(barrier.error, TimeoutError)
