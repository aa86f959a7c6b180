"""A scheduler that is started again finds the job as it is; on simulated time."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from kvstore.errors import PeerLostError
from kvstore.network.messages import Exited, Failed, Register
from kvstore.network.wire import Wire
from kvstore.runtime.member import MemberState
from kvstore.runtime.roster import SlotState
from kvstore.runtime.state_machine import SCHEDULER
from kvstore.server.scheduler.membership import Membership
from kvstore.shared_types import Role
from tests.server.clusters.test_elastic import DEATH, ELEMENTS, join, push_and_pull, sums
from tests.simulator.network import Faults

MakeCluster = Callable[..., Any]


def restart(cluster: Any) -> Any:
    """Start another scheduler in the place of the last one."""
    cluster.simulator.restart(SCHEDULER, Membership(cluster.config, "job"), Wire("job"))
    return cluster.simulator.machine(SCHEDULER)


def back(cluster: Any, scheduler: Any, workers: int = 3) -> None:
    """Wait until servers and workers have registered with it."""
    nodes = [*cluster.servers, *(worker.name for worker in cluster.workers)]
    members = [cluster.simulator.machine(name).member for name in nodes if cluster.simulator.is_alive(name)]
    cluster.run_until(
        lambda: len(scheduler.table.active()) == len(members)
        and all(member.state is MemberState.ACTIVE for member in members),
        DEATH, "their return",
    )  # fmt: skip


@pytest.fixture
def cluster(make_cluster: MakeCluster) -> Any:
    """3 workers of whom 1 is enough, 2 servers, key 'w' on both."""
    cluster = make_cluster(workers=3, servers=2, min_workers=1, job="job")
    cluster.init("w", np.zeros(ELEMENTS, np.float32))
    return cluster


def test_rounds_go_on_without_the_scheduler(cluster: Any) -> None:
    cluster.simulator.kill(SCHEDULER)
    for _ in range(10):
        assert sums(cluster, push_and_pull(cluster.workers)) == [{7.0}] * 3
        cluster.simulator.run(1.0)
    scheduler = restart(cluster)
    back(cluster, scheduler)
    assert scheduler.started and not scheduler.table.gone()
    assert sums(cluster, push_and_pull(cluster.workers)) == [{7.0}] * 3
    for worker in cluster.workers:
        worker.leave()
    cluster.run_until(lambda: not cluster.simulator.is_alive(SCHEDULER), 10.0, "the end")


def test_nobody_waits_for_ever_for_another_scheduler(cluster: Any) -> None:
    cluster.simulator.kill(SCHEDULER)
    limit = cluster.config.dead_after + cluster.config.timeout + DEATH
    members = [cluster.simulator.machine(worker.name).member for worker in cluster.workers]
    cluster.run_until(lambda: all(member.error for member in members), limit, "the end of the workers")
    assert "the job cannot continue without it" in str(members[0].error)


def test_workers_are_lost_and_replaced_under_the_new_scheduler(cluster: Any) -> None:
    first, second, third = cluster.workers
    sums(cluster, push_and_pull(cluster.workers))
    cluster.simulator.kill(SCHEDULER)
    cluster.simulator.kill(second.name)
    scheduler = restart(cluster)
    assert sums(cluster, push_and_pull([first, third]), 2 * DEATH) == [{5.0}] * 2, "it did not come back"
    joiner = join(cluster, second)
    joiner.enter("w", second)
    assert sums(cluster, push_and_pull([first, joiner, third])) == [{7.0}] * 3
    restart(cluster)
    cluster.simulator.run(DEATH)
    cluster.simulator.kill(joiner.name)
    assert sums(cluster, push_and_pull([first, third]), 2 * DEATH) == [{5.0}] * 2, "it knows the joiner's incarnation"
    assert scheduler is not cluster.simulator.machine(SCHEDULER)


def test_the_new_scheduler_learns_what_the_launcher_saw_meanwhile(cluster: Any) -> None:
    first, lost, third = cluster.workers
    for name in (SCHEDULER, lost.name):
        cluster.simulator.kill(name)
    restart(cluster)
    exited = Exited(role=Role.WORKER, rank=1, code=-9)
    cluster.simulator.call(SCHEDULER, lambda machine: machine.receive("launcher", exited, (), cluster.simulator.now))
    assert sums(cluster, push_and_pull([first, third]), 5.0) == [{5.0}] * 2, "nobody waits for its silence"


def test_the_new_scheduler_does_not_take_a_finished_worker_for_a_lost_one(cluster: Any) -> None:
    first, finished, _ = cluster.workers
    finished.leave()
    member = cluster.simulator.machine(first.name).member
    cluster.run_until(lambda: member.roster.worker(1).gone is not None, DEATH, "the news of its end")
    cluster.simulator.kill(finished.name)
    scheduler = restart(cluster)
    back(cluster, scheduler)
    assert scheduler.table.workers[1].state is SlotState.LEFT


def test_who_was_replaced_is_shut_out_by_the_new_scheduler(cluster: Any) -> None:
    first, lost, third = cluster.workers
    cluster.simulator.stop(lost.name)
    sums(cluster, push_and_pull([first, third]), DEATH + Faults().silence)
    joiner = join(cluster, lost)
    joiner.enter("w", lost)
    scheduler = restart(cluster)
    cluster.run_until(
        lambda: joiner.name in {slot.node.partition("#")[0] for slot in scheduler.table.active()},
        DEATH,
        "their return",
    )
    cluster.simulator.resume(lost.name)
    member = cluster.simulator.machine(lost.name).member
    cluster.run_until(lambda: member.error is not None, DEATH, "the refusal")
    assert isinstance(member.error, PeerLostError) and "replaced" in str(member.error)


def test_a_replaced_worker_that_reconnects_before_its_successor_does_not_get_the_slot(cluster: Any) -> None:
    first, lost, third = cluster.workers
    cluster.simulator.stop(lost.name)
    sums(cluster, push_and_pull([first, third]), DEATH + Faults().silence)
    successor = join(cluster, lost)
    successor.enter("w", lost)
    cluster.simulator.run(2.0)
    cluster.simulator.cut(successor.name, SCHEDULER)
    scheduler = restart(cluster)
    cluster.run_until(lambda: len(scheduler.table.active()) == 4, DEATH, "the return of the others")
    register = Register(role=Role.WORKER, rank=1, job="job", num_workers=3, num_servers=2, chunk_elements=64)
    (answer,) = scheduler.receive("predecessor", register, (), cluster.simulator.now)
    assert isinstance(answer.message, Failed) and "was replaced" in answer.message.failure.text


def test_a_barrier_that_the_old_scheduler_did_not_answer(cluster: Any) -> None:
    first, second, third = cluster.workers
    waiting = [first.barrier(1), second.barrier(1)]
    cluster.simulator.run(0.5)
    restart(cluster)
    cluster.simulator.run(3.0)
    assert not any(operation.done for operation in waiting)
    cluster.wait([*waiting, third.barrier(1)], DEATH)


def test_who_comes_for_a_lost_worker_before_anybody_has_come_back(cluster: Any) -> None:
    first, second, third = cluster.workers
    sums(cluster, push_and_pull(cluster.workers))
    for name in (SCHEDULER, second.name):
        cluster.simulator.kill(name)
    for name in (*cluster.servers, first.name, third.name):
        cluster.simulator.cut(name, SCHEDULER)
    restart(cluster)
    joiner = cluster.add_joiner("joiner", second.rank)
    cluster.simulator.run(2.0)
    for name in (*cluster.servers, first.name, third.name):
        cluster.simulator.heal(name, SCHEDULER)
    cluster.run_until(lambda: cluster.session("joiner") is not None, 3 * DEATH, "the joiner's start")
    joiner.enter("w", second)
    assert sums(cluster, push_and_pull([first, joiner, third])) == [{7.0}] * 3


def test_successor_that_is_lost_together_with_the_scheduler_is_replaced_too(cluster: Any) -> None:
    first, second, third = cluster.workers
    sums(cluster, push_and_pull(cluster.workers))
    cluster.simulator.kill(second.name)
    sums(cluster, push_and_pull([first, third]), DEATH)
    successor = join(cluster, second)
    successor.enter("w", second)
    assert sums(cluster, push_and_pull([first, successor, third])) == [{7.0}] * 3
    for name in (SCHEDULER, successor.name):
        cluster.simulator.kill(name)
    restart(cluster)
    assert sums(cluster, push_and_pull([first, third]), 3 * DEATH) == [{5.0}] * 2
    another = join(cluster, second, "another")
    another.enter("w", second)
    assert sums(cluster, push_and_pull([first, another, third])) == [{7.0}] * 3


@pytest.mark.parametrize("pushed", [False, True])
def test_the_new_scheduler_learns_whether_rank_0_can_be_replaced(cluster: Any, pushed: bool) -> None:
    if pushed:
        sums(cluster, push_and_pull(cluster.workers))
    scheduler = restart(cluster)
    back(cluster, scheduler)
    cluster.simulator.kill("worker-0")
    cluster.simulator.run(DEATH)
    assert bool(scheduler.restart_reason) == (not pushed)


@pytest.mark.parametrize("heals", [True, False])
def test_a_scheduler_without_heartbeats_blames_its_own_link_for_a_while(cluster: Any, heals: bool) -> None:
    simulator, scheduler = cluster.simulator, cluster.simulator.machine(SCHEDULER)
    sums(cluster, push_and_pull(cluster.workers))
    for number, name in enumerate([*cluster.servers, *(worker.name for worker in cluster.workers)]):
        simulator.cut(SCHEDULER, name)
        if heals:
            simulator.at(simulator.now + 3 * DEATH + 0.4 * number, simulator.heal, SCHEDULER, name)
    simulator.run(2 * DEATH)
    assert sums(cluster, push_and_pull(cluster.workers)) == [{7.0}] * 3
    simulator.run(scheduler.policy.return_timeout)
    assert (len(scheduler.table.gone()), scheduler.finished) == ((0, False) if heals else (5, True))


def test_a_worker_that_returns_too_late_to_another_scheduler_can_be_replaced(cluster: Any) -> None:
    sums(cluster, push_and_pull(cluster.workers))
    *others, late = cluster.workers
    cluster.simulator.stop(late.name)
    restart(cluster)
    sums(cluster, push_and_pull(others), 3 * DEATH)
    cluster.simulator.resume(late.name)
    cluster.run_until(lambda: cluster.simulator.machine(late.name).member.state is MemberState.FAILED, DEATH)
    joiner = join(cluster, late)
    joiner.enter("w", late)
    assert sums(cluster, push_and_pull([*others, joiner])) == [{7.0}] * 3


def test_a_worker_of_another_job_cannot_take_a_rank_that_is_kept_open(cluster: Any) -> None:
    cluster.simulator.stop("worker-2")
    scheduler = restart(cluster)
    cluster.run_until(lambda: scheduler.started, DEATH)
    register = Register(role=Role.WORKER, rank=2, job="older", num_workers=3, num_servers=2, chunk_elements=64)
    (answer,) = scheduler.receive("leftover", register, (), cluster.simulator.now)
    assert isinstance(answer.message, Failed) and "of job 'older'" in answer.message.failure.text
