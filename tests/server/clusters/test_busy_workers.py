"""Waiting for a worker that is alive and busy, and what does not get that time; on simulated time."""

from __future__ import annotations

import re

import numpy as np
import pytest

from kvstore.errors import JoinError, OperationTimeoutError, PeerLostError

LIMIT = 400.0
ONES = np.ones(200, np.float32)


@pytest.fixture
def cluster(make_cluster):
    made = make_cluster(workers=3, peer_timeout=LIMIT)
    made.init("w", ONES)
    return made


def pull(worker):
    worker.push("w", ONES)
    return worker.pull("w")[0]


CALLS = {
    "pull": pull,
    "barrier": lambda worker: worker.barrier(1),
    "broadcast": lambda worker: worker.init("w", ONES, epoch=2),
    "set_optimizer": lambda worker: worker.set_optimizer("test"),
}


def pass_time(cluster, seconds):
    end = cluster.simulator.now + seconds
    cluster.run_until(lambda: cluster.simulator.now >= end, seconds + 5)


def seconds_until_failure(cluster, operation, error=OperationTimeoutError, match="KVSTORE_TIMEOUT"):
    with pytest.raises(error, match=match):
        cluster.wait([operation], 2 * LIMIT)
    return cluster.simulator.now - operation.started


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_a_busy_worker_is_awaited_and_named(cluster, call, caplog):
    waiting = [call(worker) for worker in cluster.workers[1:]]
    pass_time(cluster, 200)
    assert not any(operation.done for operation in waiting)
    cluster.wait([call(cluster.workers[0]), *waiting])
    lines = re.findall(r"worker 1 has waited (\d+) s in .*: worker 0 is alive and busy.* 400 s \(KVSTORE_", caplog.text)
    assert [int(seconds) // 30 for seconds in lines] == [1, 2, 4]


@pytest.mark.parametrize("name", ["pull", "barrier"])
def test_the_wait_for_a_busy_worker_ends_at_the_limit(cluster, name):
    first, _ = (CALLS[name](worker) for worker in cluster.workers[1:])
    waited = seconds_until_failure(cluster, first, match=r"(rank|worker) 0.*KVSTORE_TIMEOUT")
    assert LIMIT - 10 < waited <= LIMIT
    assert re.search(r"(waited|within) 39\d", first.error.text)


def raise_in(cluster, *ranks):
    now = cluster.simulator.now
    for rank in ranks:
        cluster.simulator.machine(f"worker-{rank}").member.raised_at = lambda: now


def test_a_worker_whose_loop_has_raised_leaves_after_dead_after(make_cluster):
    cluster = make_cluster(workers=2, min_workers=1, dead_after=30.0)
    cluster.init("w", ONES)
    cluster.wait([pull(worker) for worker in cluster.workers])
    raise_in(cluster, 1)
    waiting = pull(cluster.workers[0])
    cluster.wait([waiting], 40)
    assert cluster.simulator.now - waiting.started >= 30
    with pytest.raises(JoinError, match="worker 1 has left the job, because an exception ended its training"):
        cluster.wait([cluster.workers[1].barrier(1)])


def test_workers_whose_loops_have_all_raised_wait_for_each_other(cluster):
    raise_in(cluster, 0, 1, 2)
    waiting = [worker.barrier(1) for worker in cluster.workers[1:]]
    pass_time(cluster, 200)
    cluster.wait([cluster.workers[0].barrier(1), *waiting])


def test_an_explicit_timeout_holds_for_busy_workers_too(make_cluster):
    cluster = make_cluster(timeout=60.0)
    assert seconds_until_failure(cluster, cluster.workers[1].barrier(1)) < 60


def test_workers_in_different_calls_fail_after_the_ordinary_timeout(cluster):
    operations = [cluster.workers[0].barrier(1), pull(cluster.workers[1]), pull(cluster.workers[2])]
    cluster.run_until(lambda: any(operation.done for operation in operations), 70)  # a stall counts after 7.5 s
    first = next(operation for operation in operations if operation.done)
    assert re.search("missing the push of worker 0|not called yet by worker 1, 2", first.error.text)


def test_a_deadlock_after_a_long_wait_fails_after_the_ordinary_timeout(cluster):
    operations = [pull(worker) for worker in cluster.workers[1:]]
    pass_time(cluster, 100)
    cluster.workers[0].barrier(1)
    assert 100 < seconds_until_failure(cluster, operations[0]) < 170


@pytest.mark.parametrize("name", ["worker-0", "server-0", "scheduler"])
def test_a_death_during_the_wait_is_noticed_after_dead_after(cluster, name):
    operation = pull(cluster.workers[1])
    pass_time(cluster, 100)
    cluster.simulator.kill(name)
    assert seconds_until_failure(cluster, operation, PeerLostError, None) < 100 + cluster.config.dead_after + 4


def test_a_server_that_sends_heartbeats_but_no_answers_gets_the_ordinary_timeout(cluster):
    shard = cluster.simulator.machine("server-0").shard
    shard.receive = lambda *arguments: []
    pull(cluster.workers[2])
    assert seconds_until_failure(cluster, pull(cluster.workers[1]), match="no response yet from server-0") < 62


def test_a_worker_that_is_connected_but_sends_no_heartbeats_gets_the_ordinary_timeout(cluster):
    cluster.simulator.machine("worker-0").tick = lambda now: []
    assert seconds_until_failure(cluster, pull(cluster.workers[1])) < 60
