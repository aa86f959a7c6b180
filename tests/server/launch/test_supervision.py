"""Decisions of a launch, as literal tables: what happened and when, and what the launcher does about it."""

from __future__ import annotations

import signal
from typing import Any

import pytest

from kvstore.launchers.supervised import Share
from kvstore.network.messages import Exited
from kvstore.server.launch.output import Process
from kvstore.server.launch.plan import Plan
from kvstore.server.launch.supervision import Action, Phase, Restart, Say, Signal, Supervision, ended
from kvstore.shared_types import MUST_RESTART, Role

SCHED, S0, W0, W1 = (
    Process(Role.SCHEDULER, 0),
    Process(Role.SERVER, 0),
    Process(Role.WORKER, 0),
    Process(Role.WORKER, 1),
)
TERM, INT, HUP = signal.SIGTERM, signal.SIGINT, signal.SIGHUP


def report(process: Process, code: int, replaced: bool = False) -> Exited:
    return Exited(role=process.role, rank=process.rank, code=code, replaced=replaced)


def running(restarts: int = 0, snapshots: str = "", **settings: Any) -> Supervision:
    """A job of two workers and a server that runs since time 0. `settings`: of its `Plan`."""
    fields = {"servers": 1, "grace": 5.0, "drain": 4.0, "notice": 17.0, **settings}
    plan = Plan(command=("true",), workers=2, restarts=restarts, env={"KVSTORE_CHECKPOINT_DIR": snapshots}, **fields)
    supervision = Supervision(plan, restarts)
    for process in (SCHED, *plan.others):
        supervision.started(process, 0.0)
    supervision.running()
    return supervision


def play(supervision: Supervision, *events: tuple[Any, ...]) -> list[Action]:
    """Feed (method, *arguments, now); return what the last event caused."""
    actions: list[Action] = []
    for method, *arguments in events:
        actions = getattr(supervision, method)(*arguments)
    return actions


# name: (events, actions of the last event, phase, exit code)
TABLE: dict[str, tuple[list[tuple[Any, ...]], list[Action], Phase, int]] = {
    "one worker done": ([("exited", W0, 0, 1.0)], [report(W0, 0)], Phase.RUNNING, 0),
    "all workers done": (
        [("exited", W0, 0, 1.0), ("exited", W1, 0, 2.0)],
        [report(W1, 0)],
        Phase.LEAVING,
        0,
    ),
    "all ended by themselves": (
        [(("exited"), p, 0, 1.0) for p in (W0, W1, S0, SCHED)],
        [],
        Phase.OVER,
        0,
    ),
    "a server ends first, as all workers have left": ([("exited", S0, 0, 1.0)], [report(S0, 0)], Phase.RUNNING, 0),
    "the scheduler ended first: nobody to tell": (
        [("exited", SCHED, 0, 1.0), ("exited", W0, 0, 1.0)],
        [],
        Phase.RUNNING,
        0,
    ),
    "servers stay after the last worker": (
        [("exited", W0, 0, 1.0), ("exited", W1, 0, 2.0), ("tick", 5.9)],
        [],
        Phase.LEAVING,
        0,
    ),
    "servers stay too long": (
        [("exited", W0, 0, 1.0), ("exited", W1, 0, 2.0), ("tick", 6.0)],
        [Say("all workers have exited; stopping the remaining processes: scheduler, server 0")],
        Phase.OVER,
        0,
    ),
    "a server fails at the end": (
        [("exited", W0, 0, 1.0), ("exited", W1, 0, 2.0), ("exited", S0, 1, 3.0)],
        [report(S0, 1)],
        Phase.OVER,
        1,
    ),
    "a worker fails": (
        [("exited", W1, 3, 1.0)],
        [report(W1, 3)],
        Phase.GRACE,
        3,
    ),
    "a worker is killed": (
        [("exited", W1, -9, 1.0)],
        [report(W1, -9)],
        Phase.GRACE,
        137,
    ),
    "a server is killed": (
        [("exited", S0, -9, 1.0)],
        [report(S0, -9)],
        Phase.GRACE,
        137,
    ),
    "the scheduler fails": (
        [("exited", SCHED, 1, 1.0)],
        [],
        Phase.GRACE,
        1,
    ),
    "the others need time to notice that the scheduler is gone": (
        [("exited", SCHED, 1, 1.0), ("tick", 4.0), ("tick", 22.9)],
        [],
        Phase.GRACE,
        1,
    ),
    "nobody noticed": (
        [("exited", SCHED, 1, 1.0), ("tick", 23.0)],
        [],
        Phase.OVER,
        1,
    ),
    "the first failure counts": (
        [("exited", W1, 3, 1.0), ("exited", S0, 7, 1.5)],
        [report(S0, 7)],
        Phase.GRACE,
        3,
    ),
    "the survivors end: no need to wait for the grace": (
        [("exited", W1, 3, 1.0), ("exited", W0, 0, 2.0)],
        [report(W0, 0)],
        Phase.OVER,
        3,
    ),
    "nobody is told of a short wait": ([("exited", W1, 3, 1.0), ("tick", 3.9)], [], Phase.GRACE, 3),
    "a longer wait is explained": (
        [("exited", W1, 3, 1.0), ("tick", 4.0)],
        [Say("worker 1 exited with code 3; waiting up to 2 s more for worker 0 to exit. Ctrl-C ends the job now")],
        Phase.GRACE,
        3,
    ),
    "it is explained once": ([("exited", W1, 3, 1.0), ("tick", 4.0), ("tick", 5.9)], [], Phase.GRACE, 3),
    "grace is over": (
        [("exited", W1, 3, 1.0), ("tick", 6.0)],
        [],
        Phase.OVER,
        3,
    ),
    "Ctrl-C goes to the workers": (
        [("signalled", INT, 1.0)],
        [Signal(INT)],
        Phase.GRACE,
        130,
    ),
    "SIGTERM goes to the workers": (
        [("signalled", TERM, 1.0)],
        [Signal(TERM)],
        Phase.GRACE,
        143,
    ),
    "the terminal closes": (
        [("signalled", HUP, 1.0)],
        [Signal(TERM)],
        Phase.GRACE,
        129,
    ),
    "the workers end after Ctrl-C": (
        [("signalled", INT, 1.0), ("exited", W0, -2, 1.1), ("exited", W1, 1, 1.2)],
        [report(W1, 1)],
        Phase.OVER,
        130,
    ),
    "Ctrl-C twice": (
        [("signalled", INT, 1.0), ("signalled", INT, 1.5)],
        [Say("killing the job")],
        Phase.OVER,
        130,
    ),
    "Ctrl-C during the grace of a failure": (
        [("exited", W1, 3, 1.0), ("signalled", INT, 1.5)],
        [],
        Phase.OVER,
        3,
    ),
    "Ctrl-C while servers end": (
        [("exited", W0, 0, 1.0), ("exited", W1, 0, 2.0), ("signalled", INT, 2.5)],
        [Signal(INT)],
        Phase.OVER,
        130,
    ),
    "a signal while killing changes nothing": (
        [("signalled", INT, 1.0), ("signalled", INT, 1.5), ("signalled", TERM, 1.6)],
        [],
        Phase.OVER,
        130,
    ),
}


@pytest.mark.parametrize("name", TABLE)
def test_running_job(name: str) -> None:
    events, actions, phase, code = TABLE[name]
    supervision = running()
    assert play(supervision, *events) == actions
    assert (supervision.phase, supervision.exit_code) == (phase, code)


def test_a_process_that_stood_still_is_to_blame_not_who_lost_it() -> None:
    supervision = running()
    supervision.exited(W1, 1, 40.0, suspended=[S0])
    assert supervision.verdict == "server 0 was suspended by a signal; then worker 1 exited with code 1"
    assert supervision.exit_code == 1
    supervision = running()
    supervision.exited(W1, -9, 40.0, suspended=[S0])
    assert supervision.verdict == "worker 1 was killed by SIGKILL", "which it did not do by itself"


def starting() -> Supervision:
    supervision = Supervision(running().plan)
    supervision.started(SCHED, 100.0)
    return supervision


@pytest.mark.parametrize(
    ("events", "phase", "code", "verdict"),
    [
        ([("tick", 129.9)], Phase.STARTING, 0, ""),
        ([("tick", 130.0)], Phase.OVER, 1, "the scheduler did not start within 30 s (KVSTORE_JOIN_TIMEOUT)"),
        (
            [("exited", SCHED, 2, 101.0)],
            Phase.OVER,
            2,
            "scheduler exited with code 2 before the job had started",
        ),
        (
            [("exited", SCHED, 0, 101.0)],
            Phase.OVER,
            1,
            "scheduler exited with code 0 before the job had started",
        ),
        ([("signalled", INT, 101.0)], Phase.OVER, 130, "stopped by SIGINT"),
        ([("failed", "cannot start worker 1: no", 101.0)], Phase.OVER, 1, "cannot start worker 1: no"),
    ],
)
def test_job_that_starts(events: list[tuple[Any, ...]], phase: Phase, code: int, verdict: str) -> None:
    supervision = starting()
    play(supervision, *events)
    assert (supervision.phase, supervision.exit_code, supervision.verdict) == (phase, code, verdict)


def test_nothing_started_at_all() -> None:
    supervision = Supervision(running().plan)
    assert supervision.failed("cannot start scheduler: no", 0.0) == []
    assert (supervision.phase, supervision.exit_code) == (Phase.OVER, 1)


@pytest.mark.parametrize("first", [W0, W1, S0, SCHED])
@pytest.mark.parametrize("code", [0, 1, -9])
def test_every_job_finishes_whatever_ends_first(first: Process, code: int) -> None:
    """If nobody reacts to anything but SIGKILL, the job still finishes within its deadlines."""
    supervision = running()
    supervision.exited(first, code, 1.0)
    supervision.signalled(TERM, 2.0)
    now = 2.0
    while supervision.phase is not Phase.OVER:
        assert now < 20.0
        now += 0.5
        supervision.tick(now)


@pytest.mark.parametrize(
    ("process", "code", "text"),
    [
        (W1, 3, "worker 1 exited with code 3"),
        (S0, -11, "server 0 was killed by SIGSEGV"),
        (SCHED, -100, "scheduler was killed by signal 100"),
    ],
)
def test_ended(process: Process, code: int, text: str) -> None:
    assert ended(process, code) == text


def test_gossip_job_outlasts_workers_that_fail() -> None:
    supervision = running(gossip=True, servers=0)
    assert play(supervision, ("exited", W1, -9, 1.0)) == [
        report(W1, -9),
        Say("worker 1 was killed by SIGKILL; the others continue"),
    ]
    assert (supervision.phase, supervision.verdict) == (Phase.RUNNING, "")
    play(supervision, ("exited", W0, 3, 50.0))
    assert supervision.phase is Phase.LEAVING
    play(supervision, ("exited", SCHED, 0, 51.0))
    assert (supervision.phase, supervision.exit_code) == (Phase.OVER, 137)
    assert supervision.verdict == "worker 1 was killed by SIGKILL", "the first"


def test_gossip_job_ends_without_its_scheduler() -> None:
    supervision = running(gossip=True, servers=0)
    play(supervision, ("exited", SCHED, 1, 1.0))
    assert (supervision.phase, supervision.exit_code) == (Phase.GRACE, 1)


def test_failed_workers_of_a_gossip_job_are_replaced_so_often() -> None:
    supervision = running(restarts=1, gossip=True, servers=0)
    assert play(supervision, ("exited", W1, -9, 1.0)) == [
        report(W1, -9, replaced=True),
        Say("worker 1 was killed by SIGKILL; starting a replacement"),
        Restart(W1),
    ]
    supervision.started(W1, 1.0)
    assert play(supervision, ("exited", W0, 3, 2.0)) == [
        report(W0, 3),
        Say("worker 0 exited with code 3; the others continue. The job has used up --max-restarts 1"),
    ]
    play(supervision, ("exited", W1, 0, 3.0), ("exited", SCHED, 0, 4.0))
    assert (supervision.exit_code, supervision.verdict) == (3, "worker 0 exited with code 3"), (
        "what was replaced is well"
    )


def test_job_ends_once_fewer_than_its_least_number_of_workers_are_left() -> None:
    supervision = running(min_workers=2)
    assert play(supervision, ("exited", W1, -9, 1.0)) == [report(W1, -9)]
    assert (supervision.phase, supervision.exit_code) == (Phase.GRACE, 137)
    assert supervision.verdict == "worker 1 was killed by SIGKILL; fewer than 2 workers are left"
    supervision = running(restarts=1, min_workers=2)
    play(supervision, ("exited", W1, -9, 1.0), ("started", W1, 1.0), ("exited", W1, -9, 9.0))
    assert (supervision.phase, supervision.advice) == (Phase.GRACE, ". The job has used up --max-restarts 1")


# name: (processes that end, with exit code and those that stand still, whether the job starts again)
IRREPLACEABLE: dict[str, tuple[list[tuple[Process, int, list[Process]]], bool]] = {
    "a server": ([(S0, -9, [])], True),
    "a server that stands still": ([(W0, 1, [S0])], True),
    "a server that cannot be as it is told to": ([(S0, 2, [])], False),
    "a worker": ([(W0, -9, [])], False),
    "the last worker, killed": ([(W0, 0, []), (W1, -9, [])], True),
    "the last worker, by a fault of its own": ([(W0, 0, []), (W1, 1, [])], False),
    "a server that nobody needs any more": ([(W0, 0, []), (W1, 0, []), (S0, -9, [])], False),
}


@pytest.mark.parametrize("lost", IRREPLACEABLE)
def test_job_with_snapshots_starts_again_without_what_it_needs(lost: str) -> None:
    ends, again = IRREPLACEABLE[lost]
    supervision = running(restarts=1, snapshots="saved")
    for process, code, stopped in ends:
        actions = supervision.exited(process, code, 1.0, stopped)
    assert supervision.again == again
    if again:
        (told,) = actions
        assert isinstance(told, Say) and told.text.endswith("; restarting the job")
        assert (supervision.phase, supervision.restarts) == (Phase.OVER, 0), "at once"


def test_job_whose_rank_0_was_lost_too_early_begins_anew_without_snapshots() -> None:
    supervision = running(restarts=1)
    play(supervision, ("exited", W0, -9, 1.0), ("exited", SCHED, MUST_RESTART, 9.0))
    assert (supervision.again, supervision.restarts) == (True, 0), "the loss of the worker was counted"
    supervision = running(min_workers=1)
    play(supervision, ("exited", W0, -9, 1.0), ("exited", SCHED, MUST_RESTART, 9.0))
    assert (supervision.again, supervision.exit_code) == (False, MUST_RESTART)
    assert supervision.verdict == "a lost worker cannot be replaced"


def test_workers_that_fail_for_lack_of_a_server_use_up_no_restarts() -> None:
    """A server is silent for so long that the others give it up; then it ends too."""
    supervision = running(restarts=1, snapshots="saved")
    assert Restart(W1) in play(supervision, ("exited", W1, 1, 1.0))
    supervision.started(W1, 1.0)
    supervision.exited(S0, 1, 1.5)
    assert (supervision.again, supervision.restarts) == (True, 0)


@pytest.mark.parametrize("restarts", [0, 1])
def test_worker_that_fails_after_it_has_left_is_missed_by_nobody(restarts: int) -> None:
    supervision = running(restarts, "saved")
    for process in (W0, W1):
        assert supervision.exited(process, -11, 1.0, left=True) == [report(process, -11)]
    play(supervision, ("exited", S0, 0, 2.0), ("exited", SCHED, 0, 2.0))
    assert (supervision.phase, supervision.again, supervision.exit_code) == (Phase.OVER, False, 139)
    assert supervision.verdict == "worker 0 was killed by SIGSEGV after it had left the job"


def test_the_scheduler_of_a_job_with_servers_is_replaced() -> None:
    supervision = running(restarts=1)
    assert play(supervision, ("exited", SCHED, -9, 1.0)) == [
        Say("scheduler was killed by SIGKILL; starting a replacement"),
        Restart(SCHED),
    ]
    supervision.started(SCHED, 1.1)
    assert play(supervision, ("exited", W0, 0, 2.0)) == [report(W0, 0)]
    assert (supervision.phase, supervision.restarts) == (Phase.RUNNING, 0)
    play(supervision, ("exited", SCHED, -9, 3.0))
    assert (supervision.phase, supervision.exit_code) == (Phase.GRACE, 137), "no restart is left"
    assert supervision.advice == ". The job has used up --max-restarts 1"


def test_no_restart_is_left_or_somebody_ends_the_job() -> None:
    supervision = running(snapshots="saved")
    assert play(supervision, ("exited", S0, -9, 1.0)) == [report(S0, -9)]
    assert not supervision.again and "--max-restarts N, the job resumes" in supervision.advice
    supervision = running(restarts=1, snapshots="saved")
    play(supervision, ("exited", S0, -9, 1.0), ("signalled", INT, 1.1))
    assert (supervision.again, supervision.exit_code, supervision.verdict) == (False, 130, "stopped by SIGINT")


def test_advice_is_for_jobs_with_servers() -> None:
    advice = {
        S0: "--checkpoint-dir DIR and --max-restarts N, the job resumes",
        SCHED: "--max-restarts N, it is replaced",
    }
    for process in (S0, SCHED, W0):
        supervision = running()
        supervision.exited(process, -9, 1.0)
        assert supervision.advice.startswith(f". With {advice[process]}" if process in advice else "")
        assert bool(supervision.advice) == (process in advice)
    gossip = running(gossip=True, servers=0)
    gossip.exited(SCHED, -9, 1.0)
    assert gossip.advice == ""


def test_workers_elsewhere_share_the_restarts() -> None:
    supervision = running(restarts=1, elsewhere=1)
    told, _, restart = supervision.failed_elsewhere(W1, 3, 1.0)
    assert (told, restart) == (report(W1, 3, replaced=True), Restart(W1))
    said = Say("worker 1 exited with code 3 on its machine")
    assert supervision.failed_elsewhere(W1, 3, 9.0) == [report(W1, 3), said]


def test_a_job_whose_workers_are_all_elsewhere_starts_again_for_a_stopped_server() -> None:
    supervision = running(restarts=1, snapshots="saved", elsewhere=2)
    play(supervision, ("tick", 1.0), ("failed_elsewhere", W1, 1, 2.0, [S0]), ("tick", 2.0))
    assert (supervision.again, supervision.phase) == (True, Phase.OVER)


def test_nobody_is_replaced_in_a_job_that_is_over() -> None:
    supervision = running(restarts=2, elsewhere=1)
    supervision.outcome = {0: "lost", 1: "lost"}
    assert Restart(W1) not in supervision.failed_elsewhere(W1, 1, 1.0)
    assert supervision.exited(W0, 1, 1.0) == [report(W0, 1)]


def test_a_job_starts_again_for_a_server_that_runs_but_cannot_be_reached() -> None:
    supervision = running(restarts=1, snapshots="saved")
    supervision.lost_servers = [S0]
    text = "the scheduler could not reach server 0; then worker 1 exited with code 1; restarting the job"
    assert supervision.exited(W1, 1, 40.0) == [Say(text)]
    assert (supervision.again, supervision.restarts) == (True, 0)


@pytest.mark.parametrize(("state", "again"), [("lost", True), ("left", False)])
@pytest.mark.parametrize(("elsewhere", "lost_servers"), [(0, [S0]), (2, [])])
def test_a_job_whose_scheduler_gave_up_starts_again_unless_it_was_done(
    elsewhere: int, lost_servers: list[Process], state: str, again: bool
) -> None:
    supervision = running(restarts=1, snapshots="saved", elsewhere=elsewhere)
    supervision.lost_servers, supervision.outcome = lost_servers, {0: "lost", 1: state}
    supervision.exited(SCHED, 0, 40.0)
    assert (supervision.again, supervision.exit_code) == (again, int(again))


@pytest.mark.parametrize("restarts", [0, 1])
def test_an_outage_of_links_uses_up_no_restart(restarts: int) -> None:
    supervision = running(restarts=restarts, elsewhere=2)
    for worker in (W0, W1):
        assert (Restart(worker) in supervision.failed_elsewhere(worker, 1, 40.0, was_cut_off=True)) == bool(restarts)
    assert supervision.restarts == restarts


# --- workers of another launcher --------------------------------------------------------------------------------------


def test_under_another_launcher_the_scheduler_is_replaced_and_a_lost_server_ends_the_job() -> None:
    supervision = running(2, "saved", share=Share(True, (0,)))
    assert supervision.tick(1000.0) == [] and supervision.takes_workers
    assert Restart(SCHED) in supervision.exited(SCHED, -9, 1001.0)
    supervision.started(SCHED, 1001.0)
    assert supervision.takes_workers
    server = Process(Role.SERVER, 0)
    told, said = supervision.exited(server, -9, 1002.0)
    assert told == report(server, -9) and "will resume from its last checkpoint" in said.text
    assert (supervision.phase, supervision.again, supervision.takes_workers) == (Phase.GRACE, False, False)


def test_a_supervisor_without_the_scheduler_reports_its_servers() -> None:
    plan = Plan(command=(), workers=2, servers=4, share=Share(False, (1, 3)))
    supervision, (first, second) = Supervision(plan), plan.others
    for process in plan.others:
        supervision.started(process, 0.0)
    supervision.running()
    assert supervision.exited(first, -9, 1.0)[0] == report(Process(Role.SERVER, 1), -9)
    assert supervision.abandoned(signal.SIGKILL) == [report(second, -9)]
    assert (supervision.phase, supervision.kills) == (Phase.OVER, True)
