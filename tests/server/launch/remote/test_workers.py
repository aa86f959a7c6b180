"""Which rank each `join` gets from the launcher, and when it has to start its worker."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from kvstore.network.messages import Exited, JoinAssignment, JoinHeartbeat
from kvstore.server.launch.plan import LaunchPlan
from kvstore.server.launch.processes.exits import Exit
from kvstore.server.launch.remote.workers import AWAITS_RELAUNCH, NO_PLACE, RemoteWorkers
from kvstore.server.launch.supervision import Dismiss, Supervision
from kvstore.shared_types import Role
from tests.server.launch.jobs import NOT_STARTED, S0, W0, W1, status, supervised

PLAN = LaunchPlan(
    command=("true",), workers=3, servers=1, remote_workers=2, restarts=1, env={"KVSTORE_CHECKPOINT_DIR": "saved"}
)
ELASTIC = replace(PLAN, initial=1)


def heartbeat(job: Supervision, node: str, **fields: Any) -> list[Exit]:
    job.remote.receive(node, JoinHeartbeat(**fields), job.closed_ranks())
    return job.remote.take_exits()


def arrived(nodes: str, plan: LaunchPlan = PLAN) -> Supervision:
    job = supervised(plan)
    for node in nodes:
        heartbeat(job, node, machine=node)
    return job


def assignments(job: Supervision) -> list[JoinAssignment]:
    return [worker.assignment for worker in job.remote.by_node.values()]


def started(**fields: Any) -> JoinAssignment:
    return JoinAssignment(job=PLAN.job, remote_workers=2, **fields)


def ranks(job: Supervision) -> list[int | None]:
    return [worker.rank for worker in job.remote.by_node.values()]


def exit_and_dismiss(job: Supervision, node: str, code: int) -> None:
    (exit,) = heartbeat(job, node, run=job.remote.by_node[node].assignment.run, code=code)
    assert Dismiss(exit) in job.exited(exit, 1.0)
    job.remote.dismiss(exit)


def test_ranks_are_kept_when_the_job_restarts() -> None:
    job = arrived("ab")
    job.remote.halt(run=0)
    assert job.remote.running == 0
    job = supervised(replace(PLAN, env={"KVSTORE_RESUME": "round 40"}), job.remote)
    assert heartbeat(job, "a", run=1, code=-9) == [], "that was a worker of the job before"
    assert assignments(job) == [
        started(run=3, rank=1, resume="round 40"),
        started(run=4, rank=2, resume="round 40"),
    ]


def test_an_exit_is_reported_once_and_a_dismissed_join_makes_room() -> None:
    job = arrived("abc")
    (exit,) = heartbeat(job, "a", run=1, code=3)
    assert (exit, job.remote.running) == (Exit(W1, 3, "a"), 1)
    assert heartbeat(job, "a", run=1, code=3) == []
    job.remote.dismiss(exit)
    assert assignments(job)[0].text == "worker 1 exited with code 3; the job does not restart it"
    assert heartbeat(job, "a", run=1, code=3) == []
    heartbeat(job, "c")
    assert ranks(job) == [None, 2, 1]


def test_a_spare_takes_the_place_of_a_silent_join_which_stays_out() -> None:
    job = arrived("abc")
    spare = JoinAssignment(text=NO_PLACE.format(10))
    for seconds in (600.0, 2.0, 2.0, 2.0, 2.0):  # at first the launcher itself was suspended
        assert assignments(job)[2] == spare
        job.remote.tick(seconds)
        heartbeat(job, "a", run=1)
        heartbeat(job, "c")
    assert heartbeat(job, "b", run=2, code=1) == []
    assert assignments(job) == [started(run=1, rank=1), spare, started(run=3, rank=2)]


def test_a_gossip_job_takes_any_number() -> None:
    job = arrived("abcd", replace(PLAN, gossip=True, servers=0))
    assert [(given.run, given.rank) for given in assignments(job)] == [(1, 1), (2, 2), (3, None), (4, None)]


def test_slot_of_a_finished_or_local_worker_is_given_away_only_when_the_job_has_freed_it() -> None:
    job = arrived("abc", replace(ELASTIC, restarts=0))
    job.update_roster(status("lost", "left", "active"))
    exit_and_dismiss(job, "a", 0)
    heartbeat(job, "c")
    assert ranks(job) == [None, 2, None], "the process of worker 0 is still running"
    job.exited(Exit(W0, 1), 2.0)
    heartbeat(job, "c")
    heartbeat(job, "d")
    assert ranks(job) == [None, 2, 0, None]
    job.update_roster(status("active", "vacant", "active"))
    heartbeat(job, "d")
    assert ranks(job) == [None, 2, 0, 1]


def test_a_job_that_is_being_stopped_gives_no_local_slot_away() -> None:
    job = arrived("abc", replace(ELASTIC, restarts=0))
    job.exited(Exit(S0, -9), 1.0)
    job.exited(Exit(W0, 1), 1.1)
    job.update_roster(status("lost", "active", "active", servers=["lost"]))
    heartbeat(job, "c")
    assert ranks(job) == [1, 2, None]


def test_end_of_an_elastic_job_stops_only_the_workers_that_have_not_finished() -> None:
    job = arrived("abc", ELASTIC)
    job.update_roster(status("left", "left", "vacant", is_final=True))
    job.remote.dismiss_unfinished(job.roster)
    assert [(given.run, given.code) for given in assignments(job)] == [(1, None), (0, 0), (0, 0)]


@pytest.mark.parametrize(
    ("min_workers", "answer", "is_free"),
    [
        (0, NOT_STARTED, True),
        (0, status("active", "lost", "active"), False),
        (1, status("active", "lost", "active"), True),
        (1, status("active", "left", "active"), False),
    ],
    ids=["before the start", "a loss is final", "losses are tolerated", "it has finished"],
)
def test_a_spare_gets_a_rank_that_the_job_can_fill_or_waits_for_a_restart(min_workers, answer, is_free) -> None:
    plan = replace(PLAN, restarts=0, min_workers=min_workers)
    job = arrived("abc", plan)
    job.update_roster(answer)
    exit_and_dismiss(job, "a", 3)
    heartbeat(job, "c")
    assert (assignments(job)[2].rank == 1) == is_free
    job = supervised(plan, job.remote)
    heartbeat(job, "c")
    assert (assignments(job)[2].rank, assignments(job)[2].run > 3) == (1, True)


def test_the_highest_rank_becomes_worker_0_of_an_elastic_job_that_cannot_start_without_one() -> None:
    job = arrived("abc", replace(ELASTIC, remote_workers=3))
    (withdrawal,) = heartbeat(job, "a", run=1, interrupted=True)
    assert job.exited(withdrawal, 1.0) == [Exited(role=Role.WORKER, rank=0, code=0, vacates=True)]
    job.remote.follow(job.roster)
    assert ranks(job) == [None, 1, 2], "the job may have started"
    job.update_roster(NOT_STARTED)
    job.remote.follow(job.roster)
    assert ranks(job) == [None, 1, 0]
    assert [(exit.process.rank, exit.vacates) for exit in job.remote.take_exits()] == [(0, True), (2, True)]


def test_a_long_silence_is_remembered_until_the_worker_starts_again() -> None:
    job = arrived("ab")
    for _ in range(10):
        job.remote.tick(1.0)
        heartbeat(job, "b", run=2)
    first, second = heartbeat(job, "a", run=1, code=1) + heartbeat(job, "b", run=2, code=1)
    assert (first.was_cut_off, second.was_cut_off) == (True, False)
    job.remote.restart(first)
    assert heartbeat(job, "a", run=3, code=1) == [Exit(W1, 1, "a", was_cut_off=False)]


def test_local_ranks_count_on_each_machine_and_a_replacement_gets_the_free_one() -> None:
    job = supervised(replace(PLAN, workers=6, remote_workers=4, restarts=0), RemoteWorkers(10.0, machine="home"))
    for node, machine in zip("abcd", ("far", "home", "far", "far"), strict=True):
        heartbeat(job, node, machine=machine)
    assert [(given.rank, given.local_rank) for given in assignments(job)] == [(2, 0), (3, 2), (4, 1), (5, 2)]
    exit_and_dismiss(job, "c", 1)
    heartbeat(job, "e", machine="far")
    assert (assignments(job)[-1].rank, assignments(job)[-1].local_rank) == (4, 1)


def test_arrivals_and_outages_are_shown_once():
    job = arrived("")
    heartbeat(job, "a", machine="laptop 4f2e-boot-id", round_trip=0.1504)
    for _ in range(8):
        job.remote.tick(1.0)
    for _ in range(2):
        heartbeat(job, "a", run=1)
    assert job.remote.take_news() == [
        "worker 1 on laptop has connected, and is starting its command; round trip 150 ms",
        "worker 1 on laptop has not responded for 5 s: its link or its machine is down",
        "worker 1 on laptop is back after 8 s",
    ]
    assert job.remote.take_news() == []


def test_the_launcher_waits_for_a_join_until_it_leaves_or_is_given_up():
    job = arrived("ab")
    heartbeat(job, "a", leaves=True)
    for _ in range(11):
        assert job.remote.responding
        job.remote.tick(1.0)
    assert not job.remote.responding


def test_a_join_that_outlived_its_launcher_gets_a_new_run_and_its_last_ranks_if_they_are_free():
    job = supervised(replace(PLAN, workers=4, remote_workers=3), RemoteWorkers(10.0, first_run=500))
    assert heartbeat(job, "b", run=2, code=1, last_rank=2, last_local_rank=1) == [], "that exit is not this job's"
    heartbeat(job, "a", run=1, last_rank=1, last_local_rank=0)
    heartbeat(job, "c", run=3, last_rank=2, last_local_rank=1)
    given = [(assignment.run, assignment.rank, assignment.local_rank) for assignment in assignments(job)]
    assert (given, job.remote.running) == ([(500, 2, 1), (501, 1, 0), (502, 3, 2)], 3)


def test_only_a_join_that_a_user_has_started_waits_for_the_next_launcher():
    job = arrived("a")
    heartbeat(job, "ssh", rank=2)
    job.remote.await_relaunch(143)
    heartbeat(job, "a")
    assert assignments(job) == [JoinAssignment(text=AWAITS_RELAUNCH), JoinAssignment(code=143)]


def test_a_rank_is_kept_for_a_host_only_until_its_first_login():
    job = supervised(replace(ELASTIC, remote_workers=3, initial=2))
    job.remote.reserved = {0, 1}
    heartbeat(job, "user")
    heartbeat(job, "spare")
    heartbeat(job, "host b", rank=1)
    job.update_roster(NOT_STARTED)
    job.remote.follow(job.roster)
    assert ranks(job) == [2, None, 1], "worker 0 is still logging in"
    heartbeat(job, "host a", rank=0)
    job.remote.reserved = set()
    assert job.remote.give_up(1) == 1
    heartbeat(job, "spare")
    heartbeat(job, "host b again", rank=1)
    assert ranks(job) == [2, 1, None, 0, None]
    heartbeat(job, "user", interrupted=True)
    heartbeat(job, "host b again", rank=1)
    (exit,) = heartbeat(job, "host b again", rank=1, run=assignments(job)[-1].run, code=3)
    assert (exit.process.rank, exit.ssh_rank) == (2, 1)
    assert (job.remote.give_up(1), ranks(job)) == (2, [None, 1, None, 0, None])


def test_a_join_gives_the_rank_of_a_local_worker_back_when_the_job_restarts():
    job = arrived("ab", replace(ELASTIC, restarts=0))
    job.exited(Exit(W0, 1), 1.0)
    heartbeat(job, "c")
    assert ranks(job) == [1, 2, 0]
    job.remote.halt(run=0)
    job = supervised(ELASTIC, job.remote)
    assert (ranks(job), job.remote.running) == ([1, 2, None], 2)


def test_dismissing_a_join_that_has_left_changes_nothing():
    job = arrived("ab")
    (exit,) = heartbeat(job, "a", run=1, code=3, leaves=True)
    job.remote.dismiss(exit)
    assert assignments(job) == [started(run=2, rank=2)]


def test_a_dismissed_join_does_not_wait_for_the_next_launcher():
    job = arrived("ab")
    exit_and_dismiss(job, "a", 0)
    job.remote.await_relaunch(143)
    assert [(given.code, given.text) for given in assignments(job)] == [(0, ""), (None, AWAITS_RELAUNCH)]
