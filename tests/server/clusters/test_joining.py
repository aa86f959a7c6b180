"""Elastic jobs (`max_workers`) on simulated time: vacant slots, joiners, leavers and the minimum."""

from __future__ import annotations

import numpy as np
import pytest

from kvstore.config import Config
from kvstore.errors import JoinError
from kvstore.network.messages import Exited, Register
from kvstore.network.report import Report
from kvstore.network.wire import Wire
from kvstore.runtime.state_machine import SCHEDULER
from kvstore.server.scheduler.membership import Membership
from kvstore.shared_types import Role
from tests.server.clusters.test_elastic import ELEMENTS, push_and_pull, sums


def elastic(make_cluster, first_round=True, **settings):
    """Two workers in four slots."""
    cluster = make_cluster(workers=4, max_workers=4, initial_workers=2, **{"min_workers": 1, **settings})
    cluster.init("w", np.zeros(ELEMENTS, np.float32))
    if first_round:
        assert sums(cluster, push_and_pull(cluster.workers), 1.0) == [{3.0}] * 2
    return cluster


def member(cluster, worker):
    return cluster.simulator.machine(worker.name).member


def absent(cluster, worker):
    return sorted(gone.rank for gone in member(cluster, worker).roster.gone())


def leads(cluster, worker):
    return member(cluster, worker).roster.is_leader(worker.rank)


def admit(cluster, rank, name="joiner"):
    joiner = cluster.add_joiner(name, rank)
    cluster.run_until(lambda: cluster.session(name), 5.0, "the joiner's start")
    return joiner


def join(cluster, rank, name="joiner"):
    joiner = admit(cluster, rank, name)
    joiner.enter("w", cluster.workers[0])
    return joiner


def vacate(cluster, worker):
    message = Exited(role=Role.WORKER, rank=worker.rank, code=0, vacates=True)
    cluster.simulator.call(SCHEDULER, lambda machine: machine.receive("launcher", message, (), cluster.simulator.now))
    cluster.simulator.kill(worker.name)


def test_nothing_waits_for_vacant_slots_and_they_are_not_dead(make_cluster):
    cluster = elastic(make_cluster)
    cluster.wait([worker.barrier(1) for worker in cluster.workers], 1.0)
    assert (absent(cluster, cluster.workers[0]), member(cluster, cluster.workers[0]).roster.num_dead()) == ([2, 3], 0)


def test_job_grows_shrinks_at_once_in_mid_round_and_reuses_the_slot(make_cluster):
    cluster = elastic(make_cluster)
    joiner = join(cluster, 3)
    assert absent(cluster, joiner) == [2]
    assert sums(cluster, push_and_pull([*cluster.workers, joiner])) == [{11.0}] * 3
    pulls = push_and_pull(cluster.workers)
    vacate(cluster, joiner)
    assert sums(cluster, pulls, 0.5) == [{3.0}] * 2
    assert member(cluster, cluster.workers[0]).roster.num_dead() == 0
    second = join(cluster, 3, "second")
    assert member(cluster, second).incarnation == 2
    assert sums(cluster, push_and_pull([*cluster.workers, second])) == [{11.0}] * 3


def test_joiner_waits_for_the_first_push(make_cluster):
    cluster = elastic(make_cluster, first_round=False)
    joiner = cluster.add_joiner("joiner", 2)
    cluster.simulator.run(3.0)
    assert member(cluster, joiner).waiting_text == "the job has not begun its first round yet"
    push_and_pull(cluster.workers)
    cluster.run_until(lambda: cluster.session("joiner"), 3.0)


def test_joiner_leads_only_after_its_first_push(make_cluster):
    cluster = elastic(make_cluster)
    vacate(cluster, cluster.workers[0])
    joiner, other = join(cluster, 0), cluster.workers[1]
    cluster.simulator.run(2.0)
    assert leads(cluster, other)
    sums(cluster, push_and_pull([joiner, other]))
    cluster.simulator.run(2.0)
    assert leads(cluster, joiner) and not leads(cluster, other)


def test_rounds_wait_below_the_minimum_for_longer_than_the_timeout(make_cluster, caplog):
    cluster = elastic(make_cluster, min_workers=2, join_timeout=300.0)
    vacate(cluster, cluster.workers[1])
    pulls = push_and_pull(cluster.workers[:1])
    cluster.simulator.run(200.0)
    assert not pulls[0][0].done and "1 of the 2 workers that it needs (--min-workers); rounds wait" in caplog.text
    joiner = join(cluster, 2)
    assert sums(cluster, [*pulls, *push_and_pull([joiner])]) == [{5.0}] * 2


def test_wait_below_the_minimum_has_a_deadline_that_names_its_setting(make_cluster):
    cluster = elastic(make_cluster, min_workers=2, join_timeout=100.0)
    vacate(cluster, cluster.workers[1])
    with pytest.raises(JoinError, match=r"none joined within 100 s \(KVSTORE_JOIN_TIMEOUT"):
        sums(cluster, push_and_pull(cluster.workers[:1]), 102.0)


def test_job_survives_all_its_workers(make_cluster):
    cluster = elastic(make_cluster, join_timeout=300.0)
    for worker in cluster.workers:
        vacate(cluster, worker)
    cluster.simulator.run(200.0)
    assert sums(cluster, push_and_pull([join(cluster, 2)])) == [{4.0}]


def test_worker_that_closes_its_store_vacates_its_slot_only_if_the_others_go_on(make_cluster):
    cluster = elastic(make_cluster)
    for worker in cluster.workers:
        member(cluster, worker).report = lambda worker=worker: Report(round=worker.keys["w"].round)
    cluster.workers[1].leave()
    cluster.add_joiner("joiner", 1)
    cluster.simulator.run(5.0)
    assert cluster.session("joiner") is None
    sums(cluster, push_and_pull(cluster.workers[:1]))
    cluster.run_until(lambda: cluster.session("joiner"), 5.0)


def test_joiner_that_is_alone_below_the_minimum_after_the_end_is_sent_away(make_cluster):
    cluster = elastic(make_cluster, min_workers=2)
    joiner = admit(cluster, 2)
    for worker in cluster.workers:
        worker.leave()
    cluster.run_until(lambda: cluster.simulator.machine(SCHEDULER).finished, 3.0)
    cluster.simulator.run(0.5)
    assert "finished before this worker entered" in str(member(cluster, joiner).error)


def test_replaced_scheduler_learns_which_slots_are_vacant(make_cluster):
    cluster = elastic(make_cluster, job="job")
    cluster.simulator.restart(SCHEDULER, Membership(cluster.config, "job"), Wire("job"))
    cluster.simulator.run(4.0)
    assert absent(cluster, cluster.workers[0]) == [2, 3]
    cluster.wait([worker.barrier(1) for worker in cluster.workers], 1.0)
    assert sums(cluster, push_and_pull([join(cluster, 2), *cluster.workers])) == [{7.0}] * 3


@pytest.mark.parametrize(
    ("ranks", "resume", "starts"),
    [
        ((0, 1, 3), "", "at once"),
        ((1, 2, 3), "", "never"),
        ((0, 1), "", "never"),
        ((0, 1), "saved", "later"),
        ((0,), "saved", "never"),
    ],
)
def test_start_needs_rank_0_and_the_initial_workers_or_on_resuming_the_minimum(ranks, resume, starts):
    sizes = {"num_workers": 4, "num_servers": 1, "chunk_elements": 64}
    config = Config(**sizes, max_workers=4, remote_workers=4, initial_workers=3, min_workers=2, resume=resume)
    scheduler = Membership(config, "job")
    scheduler.receive("server", Register(role=Role.SERVER, endpoint="there", **sizes), (), 0.0)
    for rank in ranks:
        scheduler.receive(str(rank), Register(role=Role.WORKER, rank=rank, **sizes), (), 0.0)
    assert scheduler.started == (starts == "at once")
    scheduler.tick(config.dead_after)
    assert scheduler.started == (starts != "never")
