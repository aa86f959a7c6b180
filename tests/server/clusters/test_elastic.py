"""Clusters with `min_workers`: rounds go on without lost workers, and others take their places; on simulated time."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from kvstore.distributed.startup.assign import assignments
from kvstore.errors import PeerLostError
from kvstore.network.messages import Exited
from kvstore.server.scheduler.ending import LINGER
from kvstore.shared_types import Role
from tests.simulator.network import Faults

MakeCluster = Callable[..., Any]
ELEMENTS = 300
DEATH = 6.0 + 2 * 1.0
"""dead_after and two beats."""


def push_and_pull(workers: list[Any], key: str = "w") -> list[tuple[Any, Any]]:
    """Each worker pushes 2 to the power of its rank, so that a sum tells whose pushes are in it; the pulls."""
    for worker in workers:
        worker.push(key, np.full(ELEMENTS, 2.0**worker.rank, np.float32))
    return [worker.pull(key) for worker in workers]


def sums(cluster: Any, pulls: list[tuple[Any, Any]], limit: float = 5.0) -> list[set[float]]:
    cluster.wait([operation for operation, _ in pulls], limit)
    return [set(value.tolist()) for _, value in pulls]


def join(cluster: Any, lost: Any, name: str = "joiner") -> Any:
    """A process that takes the place of a lost worker."""
    joiner = cluster.add_joiner(name, lost.rank)
    cluster.run_until(lambda: cluster.session(name) is not None, 5.0, "the joiner's start")
    assert cluster.simulator.machine(name).member.rank == lost.rank
    return joiner


@pytest.fixture
def cluster(make_cluster: MakeCluster) -> Any:
    """3 workers of whom 1 is enough, 2 servers, key 'w' on both."""
    cluster = make_cluster(workers=3, servers=2, min_workers=1)
    cluster.init("w", np.zeros(ELEMENTS, np.float32))
    return cluster


@pytest.mark.parametrize("way", ["kill", "stop"])
def test_rounds_go_on_without_a_lost_worker(cluster: Any, way: str) -> None:
    first, _, third = cluster.workers
    assert sums(cluster, push_and_pull(cluster.workers)) == [{7.0}] * 3
    getattr(cluster.simulator, way)("worker-1")
    silence = Faults().silence if way == "stop" else 0.0
    assert sums(cluster, push_and_pull([first, third]), DEATH + silence) == [{5.0}] * 2
    assert sums(cluster, push_and_pull([first, third]), 1.0) == [{5.0}] * 2


def test_mean_is_that_of_the_workers_that_are_left(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(workers=3, servers=1, min_workers=2, average=True)
    cluster.init("w", np.zeros(ELEMENTS, np.float32))
    cluster.simulator.kill("worker-2")
    assert sums(cluster, push_and_pull(cluster.workers[:2]), DEATH) == [{1.5}] * 2


def test_worker_that_leaves_early_does_not_hold_up_the_others(cluster: Any) -> None:
    cluster.workers[2].leave()
    assert sums(cluster, push_and_pull(cluster.workers[:2])) == [{3.0}] * 2


@pytest.mark.parametrize("dead", [0, 1, 2])
def test_joiner_takes_the_lost_rank_and_counts_from_the_next_round(cluster: Any, dead: int) -> None:
    lost = cluster.workers[dead]
    others = [worker for worker in cluster.workers if worker is not lost]
    sums(cluster, push_and_pull(cluster.workers))
    cluster.simulator.kill(lost.name)
    for _ in range(3):
        sums(cluster, push_and_pull(others), DEATH)
    joiner = join(cluster, lost)
    assert sums(cluster, push_and_pull(others)) == [{7.0 - 2**dead}] * 2, "nobody waits before it says so"
    joiner.enter("w", lost)
    assert joiner.keys["w"].round == 5
    pulls = push_and_pull(others)
    cluster.simulator.run(1.0)
    assert not any(operation.done for operation, _ in pulls), "the round waits for the joiner"
    assert sums(cluster, [*pulls, *push_and_pull([joiner])]) == [{7.0}] * 3


def test_joiner_counts_on_a_server_that_gets_its_first_chunk_later(make_cluster: MakeCluster) -> None:
    """That server did not know of the entry, and summed without the joiner."""
    cluster = make_cluster(workers=2, servers=2, min_workers=1)
    cluster.init("w", np.zeros(1, np.float32))
    first, lost = cluster.workers
    cluster.simulator.kill(lost.name)
    cluster.simulator.run(DEATH)
    joiner = cluster.workers[1] = join(cluster, lost)
    joiner.enter("w", lost)
    cluster.init("w", np.zeros(ELEMENTS, np.float32), epoch=2)
    pulls = push_and_pull([first])
    cluster.simulator.run(1.0)
    assert sums(cluster, [*pulls, *push_and_pull([joiner])]) == [{3.0}] * 2


def test_joiner_broadcasts_after_rank_0_died_between_values_and_definition(make_cluster: MakeCluster) -> None:
    """Servers took its values for a repeat, acknowledged them, and kept the old ones."""
    cluster = make_cluster(workers=2, servers=2, min_workers=1)
    cluster.init("w", np.zeros(ELEMENTS, np.float32))
    lost = cluster.workers[0]
    for _ in range(10):  # its messages get higher numbers than the joiner's
        sums(cluster, push_and_pull(cluster.workers))
    lost.keys["w"].epoch = 2
    cluster.wait([lost.submit("value", list(assignments([(lost.keys["w"], np.ones(ELEMENTS, np.float32))], 1024)))])
    cluster.simulator.kill(lost.name)
    cluster.simulator.run(DEATH)
    joiner = cluster.workers[0] = join(cluster, lost)
    joiner.enter("w", lost)
    cluster.init("w", np.full(ELEMENTS, 7, np.float32), epoch=2)
    assert [set(value) for value in cluster.pull_all("w")] == [{7.0}] * 2


def test_joiner_enters_at_one_round_on_all_servers(cluster: Any) -> None:
    """Also if one of them has more of the others' pushes than the other has."""
    first, lost, third = cluster.workers
    cluster.simulator.kill(lost.name)
    sums(cluster, push_and_pull([first, third]), DEATH)
    joiner = join(cluster, lost)
    cluster.simulator.stop("server-1")
    pulls = push_and_pull([first, third])
    cluster.simulator.run(0.5)
    cluster.simulator.resume("server-1")
    joiner.enter("w", lost)
    assert joiner.keys["w"].round == 2
    assert sums(cluster, pulls) == [{5.0}] * 2
    assert sums(cluster, push_and_pull([first, joiner, third])) == [{7.0}] * 3


def test_too_few_workers_wait_for_a_joiner(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(workers=2, servers=2, min_workers=2)
    cluster.init("w", np.zeros(ELEMENTS, np.float32))
    first, lost = cluster.workers
    cluster.simulator.kill(lost.name)
    pulls = push_and_pull([first])
    cluster.simulator.run(3 * DEATH)
    assert not pulls[0][0].done
    joiner = join(cluster, lost)
    joiner.enter("w", lost)
    assert sums(cluster, [*pulls, *push_and_pull([joiner])]) == [{3.0}] * 2


def test_spare_worker_waits_until_a_place_is_free(cluster: Any) -> None:
    spare = cluster.add_joiner("spare", 1)
    cluster.simulator.run(10.0)
    member = cluster.simulator.machine(spare.name).member
    assert cluster.session(spare.name) is None
    assert member.waiting_text == "the job has no free slot for this worker yet"
    cluster.simulator.kill("worker-1")
    cluster.run_until(lambda: cluster.session(spare.name) is not None, 2 * DEATH, "the spare's start")
    assert (member.rank, member.incarnation) == (1, 1)


def test_worker_taken_for_lost_is_shut_out_once_another_has_its_place(cluster: Any) -> None:
    first, lost, third = cluster.workers
    cluster.simulator.stop(lost.name)
    sums(cluster, push_and_pull([first, third]), DEATH + Faults().silence)
    joiner = join(cluster, lost)
    joiner.enter("w", lost)
    cluster.simulator.resume(lost.name)
    late = push_and_pull([lost])[0][0]
    cluster.run_until(lambda: late.done, DEATH, "the refusal")
    assert isinstance(late.error, PeerLostError)
    assert sums(cluster, push_and_pull([first, joiner, third])) == [{7.0}] * 3


def test_a_place_may_be_taken_again_and_again(cluster: Any) -> None:
    first, lost, third = cluster.workers
    for name in ("second process", "third process", "fourth process"):
        cluster.simulator.kill(lost.name)
        sums(cluster, push_and_pull([first, third]), DEATH)
        joiner = join(cluster, lost, name)
        joiner.enter("w", lost)
        assert sums(cluster, push_and_pull([first, joiner, third])) == [{7.0}] * 3
        lost = joiner


def test_servers_wait_for_joiners_when_all_workers_died(cluster: Any) -> None:
    sums(cluster, push_and_pull(cluster.workers))
    for worker in cluster.workers:
        cluster.simulator.kill(worker.name)
    cluster.simulator.run(2 * DEATH)
    joiner = join(cluster, cluster.workers[0])
    joiner.enter("w", cluster.workers[0])
    assert sums(cluster, push_and_pull([joiner])) == [{1.0}]
    joiner.leave()
    cluster.run_until(lambda: not cluster.simulator.is_alive("scheduler"), 10.0, "the end")


def test_rounds_that_all_workers_owed_when_they_died_are_passed_over(cluster: Any) -> None:
    """They had pushed 'w' and not yet 'v'; those in their places go on with the round after that for both."""
    cluster.init("v", np.full(ELEMENTS, 3.0, np.float32))
    sums(cluster, push_and_pull(cluster.workers))
    for worker in cluster.workers:
        cluster.simulator.kill(worker.name)
    cluster.simulator.run(2 * DEATH)
    joiners = [join(cluster, lost, f"joiner-{lost.rank}") for lost in cluster.workers]
    for joiner, lost in zip(joiners, cluster.workers, strict=True):
        joiner.enter("v", lost, after=1)
    assert sums(cluster, [joiner.pull("v") for joiner in joiners]) == [{3.0}] * 3
    assert sums(cluster, push_and_pull(joiners, "v")) == [{7.0}] * 3


def test_rank_0s_successor_need_not_end_its_rounds_to_set_the_optimizer(cluster: Any) -> None:
    cluster.set_optimizer("test")
    cluster.wait([cluster.workers[0].push("w", np.ones(ELEMENTS, np.float32))], 1.0)
    for worker in cluster.workers:  # rank 0 first, so that its round stays open
        cluster.simulator.kill(worker.name)
        cluster.simulator.run(DEATH)
    joiner = join(cluster, cluster.workers[0])
    cluster.wait([joiner.set_optimizer("test")], 1.0)


@pytest.mark.parametrize("pushed", [False, True])
def test_job_that_lost_rank_0_before_its_first_push_restarts(make_cluster: MakeCluster, pushed: bool) -> None:
    """Also if others have pushed: nobody knows what rank 0 had yet to give."""
    cluster = make_cluster(workers=2, servers=2, min_workers=1)
    cluster.init("w", np.zeros(ELEMENTS, np.float32))
    for worker in cluster.workers[not pushed :]:
        cluster.wait([worker.push("w", np.ones(ELEMENTS, np.float32))], 1.0)
    scheduler = cluster.simulator.machine("scheduler")
    cluster.simulator.kill("worker-0")
    cluster.simulator.run(DEATH)
    assert (scheduler.finished, bool(scheduler.restart_reason)) == (not pushed, not pushed)


@pytest.mark.parametrize("reported", [False, True])
def test_job_waits_for_the_successor_that_a_launcher_starts(cluster: Any, reported: bool) -> None:
    """Though all others have left in good order. `reported`: the lost worker had reported its failure itself."""
    first, lost, third = cluster.workers
    sums(cluster, push_and_pull(cluster.workers))
    if reported:
        cluster.simulator.call(lost.name, lambda machine: machine.member.abort())
        cluster.simulator.run(0.5)
    cluster.simulator.kill(lost.name)
    exited = Exited(role=Role.WORKER, rank=1, code=-9, replaced=True)
    cluster.simulator.call("scheduler", lambda machine: machine.exited("launcher", exited, cluster.simulator.now))
    first.leave()
    third.leave()
    cluster.simulator.run(3 * LINGER)
    joiner = join(cluster, lost)
    joiner.enter("w", lost)
    assert sums(cluster, push_and_pull([joiner])) == [{2.0}]
    joiner.leave()
    cluster.run_until(lambda: not cluster.simulator.is_alive("scheduler"), 10.0, "the end")


def test_a_key_that_is_never_pushed_can_be_pulled_by_a_joiner(cluster: Any) -> None:
    first, lost, third = cluster.workers
    cluster.init("statistics", np.full(ELEMENTS, 3.0, np.float32))
    cluster.simulator.kill(lost.name)
    sums(cluster, push_and_pull([first, third]), DEATH)
    joiner = join(cluster, lost)
    for key in ("w", "statistics"):
        joiner.enter(key, lost)
    assert sums(cluster, [joiner.pull("statistics")]) == [{3.0}]


def test_joiner_of_an_asynchronous_store(make_cluster: MakeCluster) -> None:
    """Its pushes have numbers of their own; the others' go on meanwhile."""
    cluster = make_cluster(workers=2, servers=2, min_workers=1, sync=False)
    cluster.set_optimizer("test")
    cluster.init("w", np.zeros(ELEMENTS, np.float32))
    first, lost = cluster.workers
    for _ in range(3):
        sums(cluster, push_and_pull(cluster.workers))
    cluster.simulator.kill(lost.name)
    cluster.simulator.run(DEATH)
    sums(cluster, push_and_pull([first]))
    joiner = join(cluster, lost)
    joiner.enter("w", lost)
    assert sums(cluster, push_and_pull([joiner])) == [{3 * 3.0 + 1.0 + 2.0}]


def test_joiner_receives_compressed_values(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(workers=2, servers=1, min_workers=1)
    cluster.set_optimizer("sgd", learning_rate=1.0)
    cluster.init("w", np.zeros(ELEMENTS, np.float32))
    cluster.set_compression({"type": "eden", "pull": "auto"})
    first, lost = cluster.workers
    sums(cluster, push_and_pull(cluster.workers))
    cluster.simulator.kill(lost.name)
    sums(cluster, push_and_pull([first]), DEATH)
    joiner = join(cluster, lost)
    joiner.policy = first.policy
    joiner.enter("w", lost)
    pulls = push_and_pull([first, joiner])
    assert sums(cluster, pulls)[0] == sums(cluster, pulls)[1]
    assert pulls[0][1].mean() == pytest.approx(-(3.0 + 1.0 + 3.0), rel=0.05)


def test_servers_refuse_a_worker_taken_for_lost_before_the_scheduler_can_tell_it(cluster: Any) -> None:
    """Else they would acknowledge pushes that are in no sum."""
    sums(cluster, push_and_pull(cluster.workers))
    cluster.simulator.cut("worker-2", "scheduler")
    assert sums(cluster, push_and_pull(cluster.workers[:2]), 2 * DEATH) == [{3.0}] * 2
    with pytest.raises(PeerLostError, match="worker 2 was declared lost, and rounds have continued without it"):
        cluster.wait([cluster.workers[2].push("w", np.ones(ELEMENTS, np.float32))])


def test_a_replaced_worker_that_wakes_up_and_fails_does_not_take_its_successor_along(cluster: Any) -> None:
    *others, lost = cluster.workers
    cluster.simulator.stop(lost.name)
    sums(cluster, push_and_pull(others), 2 * DEATH)
    joiner = join(cluster, lost)
    joiner.enter("w", lost)
    cluster.simulator.resume(lost.name)
    cluster.simulator.run(1.0)
    cluster.simulator.call(lost.name, lambda machine: machine.member.abort())
    cluster.simulator.run(1.0)
    assert sums(cluster, push_and_pull([*others, joiner])) == [{7.0}] * 3
