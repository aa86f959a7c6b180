"""Decisions of a launch, as literal tables: what happened and when, and what the launcher does about it."""

from __future__ import annotations

import signal
from typing import Any

import pytest

from kvstore.config import read_config
from kvstore.launchers.supervised import SupervisorShare
from kvstore.server.launch.plan import LaunchPlan, plan_of
from kvstore.server.launch.processes.exits import Exit
from kvstore.server.launch.processes.output import ProcessSlot
from kvstore.server.launch.remote.workers import RemoteWorkers
from kvstore.server.launch.supervision import Action, Dismiss, JobPhase, Restart, Say, Signal, Supervision
from kvstore.shared_types import MUST_RESTART, Role
from tests.server.launch.jobs import NOT_STARTED, S0, SCHED, W0, W1, remote_exit, report, status, supervised

TERM, INT, HUP = signal.SIGTERM, signal.SIGINT, signal.SIGHUP


def not_started(plan: LaunchPlan) -> Supervision:
    return Supervision(plan, plan.restarts, RemoteWorkers(dead_after=10.0))


def running(restarts: int = 0, checkpoints: str = "", **settings: Any) -> Supervision:
    """A job of two workers and a server that runs since time 0. `settings`: of its `LaunchPlan`."""
    fields = {"servers": 1, "grace": 5.0, "drain": 4.0, "notice": 17.0, **settings}
    plan = LaunchPlan(
        command=("true",), workers=2, restarts=restarts, env={"KVSTORE_CHECKPOINT_DIR": checkpoints}, **fields
    )
    return supervised(plan)


def play(supervision: Supervision, *events: tuple[Any, ...]) -> list[Action]:
    """Feed (method, *arguments, now); return what the last event caused."""
    actions: list[Action] = []
    for method, *arguments in events:
        actions = getattr(supervision, method)(*arguments)
    return actions


# name: (events, actions of the last event, phase, exit code)
TABLE: dict[str, tuple[list[tuple[Any, ...]], list[Action], JobPhase, int]] = {
    "one worker done": ([("exited", Exit(W0, 0), 1.0)], [report(W0, 0)], JobPhase.RUNNING, 0),
    "all workers done": (
        [("exited", Exit(W0, 0), 1.0), ("exited", Exit(W1, 0), 2.0)],
        [report(W1, 0)],
        JobPhase.DRAINING,
        0,
    ),
    "all ended by themselves": (
        [("exited", Exit(p, 0), 1.0) for p in (W0, W1, S0, SCHED)],
        [],
        JobPhase.OVER,
        0,
    ),
    "a server ends first, as all workers have left": (
        [("exited", Exit(S0, 0), 1.0)],
        [report(S0, 0)],
        JobPhase.RUNNING,
        0,
    ),
    "the scheduler ended first: nobody to report to": (
        [("exited", Exit(SCHED, 0), 1.0), ("exited", Exit(W0, 0), 1.0)],
        [],
        JobPhase.RUNNING,
        0,
    ),
    "servers stay after the last worker": (
        [("exited", Exit(W0, 0), 1.0), ("exited", Exit(W1, 0), 2.0), ("tick", 5.9)],
        [],
        JobPhase.DRAINING,
        0,
    ),
    "servers stay too long": (
        [("exited", Exit(W0, 0), 1.0), ("exited", Exit(W1, 0), 2.0), ("tick", 6.0)],
        [Say("all workers have exited; stopping the remaining processes: scheduler, server 0")],
        JobPhase.OVER,
        0,
    ),
    "a server fails at the end": (
        [("exited", Exit(W0, 0), 1.0), ("exited", Exit(W1, 0), 2.0), ("exited", Exit(S0, 1), 3.0)],
        [report(S0, 1)],
        JobPhase.OVER,
        1,
    ),
    "a worker fails": (
        [("exited", Exit(W1, 3), 1.0)],
        [report(W1, 3)],
        JobPhase.GRACE,
        3,
    ),
    "a worker is killed": (
        [("exited", Exit(W1, -9), 1.0)],
        [report(W1, -9)],
        JobPhase.GRACE,
        137,
    ),
    "a server is killed": (
        [("exited", Exit(S0, -9), 1.0)],
        [report(S0, -9)],
        JobPhase.GRACE,
        137,
    ),
    "the scheduler fails": (
        [("exited", Exit(SCHED, 1), 1.0)],
        [],
        JobPhase.GRACE,
        1,
    ),
    "the others need time to notice that the scheduler is gone": (
        [("exited", Exit(SCHED, 1), 1.0), ("tick", 4.0), ("tick", 22.9)],
        [],
        JobPhase.GRACE,
        1,
    ),
    "nobody noticed": (
        [("exited", Exit(SCHED, 1), 1.0), ("tick", 23.0)],
        [],
        JobPhase.OVER,
        1,
    ),
    "the first failure counts": (
        [("exited", Exit(W1, 3), 1.0), ("exited", Exit(S0, 7), 1.5)],
        [report(S0, 7)],
        JobPhase.GRACE,
        3,
    ),
    "the survivors end: no need to wait for the grace": (
        [("exited", Exit(W1, 3), 1.0), ("exited", Exit(W0, 0), 2.0)],
        [report(W0, 0)],
        JobPhase.OVER,
        3,
    ),
    "a short wait is not explained": ([("exited", Exit(W1, 3), 1.0), ("tick", 3.9)], [], JobPhase.GRACE, 3),
    "a longer wait is explained": (
        [("exited", Exit(W1, 3), 1.0), ("tick", 4.0)],
        [Say("worker 1 exited with code 3; waiting up to 2 s more for worker 0 to exit. Ctrl-C ends the job now")],
        JobPhase.GRACE,
        3,
    ),
    "it is explained once": ([("exited", Exit(W1, 3), 1.0), ("tick", 4.0), ("tick", 5.9)], [], JobPhase.GRACE, 3),
    "grace is over": (
        [("exited", Exit(W1, 3), 1.0), ("tick", 6.0)],
        [],
        JobPhase.OVER,
        3,
    ),
    "Ctrl-C goes to the workers": (
        [("signalled", INT, 1.0)],
        [Signal(INT)],
        JobPhase.GRACE,
        130,
    ),
    "SIGTERM goes to the workers": (
        [("signalled", TERM, 1.0)],
        [Signal(TERM)],
        JobPhase.GRACE,
        143,
    ),
    "the terminal closes": (
        [("signalled", HUP, 1.0)],
        [Signal(TERM)],
        JobPhase.GRACE,
        129,
    ),
    "the workers end after Ctrl-C": (
        [("signalled", INT, 1.0), ("exited", Exit(W0, -2), 1.1), ("exited", Exit(W1, 1), 1.2)],
        [report(W1, 1)],
        JobPhase.OVER,
        130,
    ),
    "Ctrl-C twice": (
        [("signalled", INT, 1.0), ("signalled", INT, 1.5)],
        [Say("killing the job")],
        JobPhase.OVER,
        130,
    ),
    "Ctrl-C during the grace of a failure": (
        [("exited", Exit(W1, 3), 1.0), ("signalled", INT, 1.5)],
        [],
        JobPhase.OVER,
        3,
    ),
    "Ctrl-C while servers end": (
        [("exited", Exit(W0, 0), 1.0), ("exited", Exit(W1, 0), 2.0), ("signalled", INT, 2.5)],
        [Signal(INT)],
        JobPhase.OVER,
        130,
    ),
    "SIGTERM and SIGHUP may repeat": (
        [("signalled", TERM, 1.0), ("signalled", HUP, 1.1), ("signalled", TERM, 1.2)],
        [],
        JobPhase.GRACE,
        143,
    ),
    "a repeated SIGTERM does not extend the grace period": (
        [("signalled", TERM, 1.0), ("signalled", TERM, 5.0), ("tick", 6.0)],
        [],
        JobPhase.OVER,
        143,
    ),
    "Ctrl-C after SIGTERM": (
        [("signalled", TERM, 1.0), ("signalled", INT, 1.5)],
        [Say("killing the job")],
        JobPhase.OVER,
        143,
    ),
    "a worker dies of SIGTERM before the launcher gets it": (
        [("exited", Exit(W1, -TERM), 1.0), ("signalled", TERM, 1.1)],
        [Signal(TERM)],
        JobPhase.GRACE,
        143,
    ),
    "a signal while killing changes nothing": (
        [("signalled", INT, 1.0), ("signalled", INT, 1.5), ("signalled", TERM, 1.6)],
        [],
        JobPhase.OVER,
        130,
    ),
}


@pytest.mark.parametrize("name", TABLE)
def test_running_job(name: str) -> None:
    events, actions, phase, code = TABLE[name]
    supervision = running()
    assert play(supervision, *events) == actions
    assert (supervision.phase, supervision.exit_code) == (phase, code)


def test_a_signal_has_a_grace_period_of_its_own_in_which_nothing_restarts() -> None:
    supervision = running(restarts=3, checkpoints="saved", signal_grace=100.0)
    supervision.signalled(TERM, 1.0)
    assert supervision.exited(Exit(W0, -TERM), 2.0) == [report(W0, -TERM)]
    assert supervision.exited(Exit(S0, 143), 2.5) == [report(S0, 143)]
    supervision.tick(100.9)
    assert (supervision.phase, supervision.saves_until, supervision.restarts_job) == (JobPhase.GRACE, 101.0, False)


@pytest.mark.parametrize(
    ("variables", "periods"),
    [({}, (60, 120)), ({"KVSTORE_TIMEOUT": "5"}, (5, 10)), ({"KVSTORE_GRACE": "5min"}, (300, 300))],
)
def test_the_grace_periods_after_a_failure_and_a_signal(variables: dict[str, str], periods: tuple[int, int]) -> None:
    plan = plan_of(read_config(variables, ()), command=("true",), workers=2, servers=1, gossip=False)
    assert (plan.grace, plan.signal_grace) == periods


def test_a_process_that_stood_still_is_to_blame_not_who_lost_it() -> None:
    supervision = running()
    supervision.exited(Exit(W1, 1), 40.0, suspended=[S0])
    assert supervision.verdict == "server 0 was suspended by a signal; then worker 1 exited with code 1"
    assert supervision.exit_code == 1
    supervision = running()
    supervision.exited(Exit(W1, -9), 40.0, suspended=[S0])
    assert supervision.verdict == "worker 1 was killed by SIGKILL", "which it did not do by itself"


def test_a_replacement_is_refunded_only_once() -> None:
    """Without checkpoints the job cannot restart, so failures beside a suspended server lead to replacements."""
    supervision = running(restarts=2)
    supervision.exited(Exit(W0, 1), 40.0)
    for worker, now in ((W1, 40.5), (W0, 41.0), (W1, 41.5)):
        supervision.started(W0 if worker is W1 else W1, now)
        supervision.exited(Exit(worker, 1), now, suspended=[S0])
        assert supervision.policy.restarts_left == 1


def starting(restarts: int = 0, **settings: Any) -> Supervision:
    supervision = not_started(running(restarts, **settings).plan)
    supervision.started(SCHED, 100.0)
    return supervision


@pytest.mark.parametrize(
    ("events", "phase", "code", "verdict"),
    [
        ([("tick", 129.9)], JobPhase.STARTING, 0, ""),
        ([("tick", 130.0)], JobPhase.OVER, 1, "the scheduler did not start within 30 s (KVSTORE_JOIN_TIMEOUT)"),
        (
            [("exited", Exit(SCHED, 2), 101.0)],
            JobPhase.OVER,
            2,
            "scheduler exited with code 2 before the job had started",
        ),
        (
            [("exited", Exit(SCHED, 0), 101.0)],
            JobPhase.OVER,
            1,
            "scheduler exited with code 0 before the job had started",
        ),
        ([("signalled", INT, 101.0)], JobPhase.OVER, 130, "stopped by SIGINT"),
        ([("fail", "cannot start worker 1: no", 101.0)], JobPhase.OVER, 1, "cannot start worker 1: no"),
    ],
)
def test_job_that_starts(events: list[tuple[Any, ...]], phase: JobPhase, code: int, verdict: str) -> None:
    supervision = starting()
    play(supervision, *events)
    assert (supervision.phase, supervision.exit_code, supervision.verdict) == (phase, code, verdict)


@pytest.mark.parametrize("settings", [{}, {"gossip": True, "servers": 0}, {"share": SupervisorShare(True, (0,))}])
@pytest.mark.parametrize("code", [-9, 1])
def test_a_scheduler_that_dies_before_it_listens_costs_one_restart(code: int, settings: dict[str, Any]) -> None:
    supervision = starting(restarts=2, **settings)
    crash = Exit(SCHED, code)
    assert supervision.exited(crash, 129.0) == [
        Say(f"{crash} before the job had started; starting a replacement"),
        Restart(crash),
    ]

    # The replacement has the whole start timeout of 30 s.
    play(supervision, ("started", SCHED, 129.0), ("tick", 158.9))
    assert (supervision.phase, supervision.policy.restarts_left) == (JobPhase.STARTING, 1)

    play(supervision, ("exited", crash, 158.9), ("started", SCHED, 158.9), ("exited", crash, 159.0))
    assert (supervision.phase, supervision.verdict) == (JobPhase.OVER, f"{crash} before the job had started")


@pytest.mark.parametrize("code", [0, 2])
def test_a_scheduler_that_refuses_to_start_is_not_replaced(code: int) -> None:
    supervision = starting(restarts=2)
    assert supervision.exited(Exit(SCHED, code), 101.0) == []
    assert (supervision.phase, supervision.policy.restarts_left) == (JobPhase.OVER, 2)


def test_nothing_started_at_all() -> None:
    supervision = not_started(running().plan)
    assert supervision.fail("cannot start scheduler: no", 0.0) == []
    assert (supervision.phase, supervision.exit_code) == (JobPhase.OVER, 1)


@pytest.mark.parametrize("first", [W0, W1, S0, SCHED])
@pytest.mark.parametrize("code", [0, 1, -9])
def test_every_job_finishes_whatever_ends_first(first: ProcessSlot, code: int) -> None:
    """If nobody reacts to anything but SIGKILL, the job still finishes within its deadlines."""
    supervision = running()
    supervision.exited(Exit(first, code), 1.0)
    supervision.signalled(TERM, 2.0)
    now = 2.0
    while supervision.phase is not JobPhase.OVER:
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
def test_description_of_an_exit(process: ProcessSlot, code: int, text: str) -> None:
    assert str(Exit(process, code)) == text


def test_gossip_job_continues_without_workers_that_fail() -> None:
    supervision = running(gossip=True, servers=0)
    assert play(supervision, ("exited", Exit(W1, -9), 1.0)) == [
        report(W1, -9),
        Say("worker 1 was killed by SIGKILL; the others continue"),
    ]
    assert (supervision.phase, supervision.verdict) == (JobPhase.RUNNING, "")
    play(supervision, ("exited", Exit(W0, 3), 50.0))
    assert supervision.phase is JobPhase.DRAINING
    play(supervision, ("exited", Exit(SCHED, 0), 51.0))
    assert (supervision.phase, supervision.exit_code) == (JobPhase.OVER, 137)
    assert supervision.verdict == "worker 1 was killed by SIGKILL", "the first"


def test_gossip_job_ends_without_its_scheduler() -> None:
    supervision = running(gossip=True, servers=0)
    play(supervision, ("exited", Exit(SCHED, 1), 1.0))
    assert (supervision.phase, supervision.exit_code) == (JobPhase.GRACE, 1)


def test_failed_workers_of_a_gossip_job_are_replaced_so_often() -> None:
    supervision = running(restarts=1, gossip=True, servers=0)
    assert play(supervision, ("exited", Exit(W1, -9), 1.0)) == [
        report(W1, -9, replaced=True),
        Say("worker 1 was killed by SIGKILL; starting a replacement"),
        Restart(Exit(W1, -9)),
    ]
    supervision.started(W1, 1.0)
    assert play(supervision, ("exited", Exit(W0, 3), 2.0)) == [
        report(W0, 3),
        Say("worker 0 exited with code 3; the others continue. The job has used up --max-restarts 1"),
    ]
    play(supervision, ("exited", Exit(W1, 0), 3.0), ("exited", Exit(SCHED, 0), 4.0))
    assert (supervision.exit_code, supervision.verdict) == (3, "worker 0 exited with code 3"), (
        "what was replaced is well"
    )


def test_job_ends_once_fewer_than_its_least_number_of_workers_are_left() -> None:
    supervision = running(min_workers=2)
    assert play(supervision, ("exited", Exit(W1, -9), 1.0)) == [report(W1, -9)]
    assert (supervision.phase, supervision.exit_code) == (JobPhase.GRACE, 137)
    assert supervision.verdict == "worker 1 was killed by SIGKILL; fewer than 2 workers are left"
    supervision = running(restarts=1, min_workers=2)
    play(supervision, ("exited", Exit(W1, -9), 1.0), ("started", W1, 1.0), ("exited", Exit(W1, -9), 9.0))
    assert supervision.phase is JobPhase.GRACE
    assert supervision.closing_message == f"{supervision.verdict}. The job has used up --max-restarts 1"


# name: (processes that end, with exit code and those that stand still, whether the job starts again)
IRREPLACEABLE: dict[str, tuple[list[tuple[ProcessSlot, int, list[ProcessSlot]]], bool]] = {
    "a server": ([(S0, -9, [])], True),
    "a server that stands still": ([(W0, 1, [S0])], True),
    "a server that refuses its settings": ([(S0, 2, [])], False),
    "a worker": ([(W0, -9, [])], False),
    "the last worker, killed": ([(W0, 0, []), (W1, -9, [])], True),
    "the last worker, by a fault of its own": ([(W0, 0, []), (W1, 1, [])], False),
    "a server that nobody needs any more": ([(W0, 0, []), (W1, 0, []), (S0, -9, [])], False),
}


@pytest.mark.parametrize("lost", IRREPLACEABLE)
def test_job_with_checkpoints_starts_again_without_what_it_needs(lost: str) -> None:
    ends, again = IRREPLACEABLE[lost]
    supervision = running(restarts=1, checkpoints="saved")
    for process, code, stopped in ends:
        actions = supervision.exited(Exit(process, code), 1.0, stopped)
    assert supervision.restarts_job == again
    if again:
        (first,) = actions
        assert isinstance(first, Say) and first.text.endswith("; restarting the job")
        assert (supervision.phase, supervision.policy.restarts_left) == (JobPhase.OVER, 0), "at once"


def test_job_whose_rank_0_was_lost_too_early_restarts_without_checkpoints() -> None:
    supervision = running(restarts=1)
    play(supervision, ("exited", Exit(W0, -9), 1.0), ("exited", Exit(SCHED, MUST_RESTART), 9.0))
    assert (supervision.restarts_job, supervision.policy.restarts_left) == (True, 0), (
        "the loss of the worker was counted"
    )
    supervision = running(min_workers=1)
    play(supervision, ("exited", Exit(W0, -9), 1.0), ("exited", Exit(SCHED, MUST_RESTART), 9.0))
    assert (supervision.restarts_job, supervision.exit_code) == (False, MUST_RESTART)
    assert supervision.verdict == "a lost worker cannot be replaced"


def test_workers_that_fail_for_lack_of_a_server_use_up_no_restarts() -> None:
    """A server is silent for so long that the others give it up; then it ends too."""
    supervision = running(restarts=1, checkpoints="saved")
    assert Restart(Exit(W1, 1)) in play(supervision, ("exited", Exit(W1, 1), 1.0))
    supervision.started(W1, 1.0)
    supervision.exited(Exit(S0, 1), 1.5)
    assert (supervision.restarts_job, supervision.policy.restarts_left) == (True, 0)


@pytest.mark.parametrize("restarts", [0, 1])
def test_worker_that_fails_after_it_has_left_is_missed_by_nobody(restarts: int) -> None:
    supervision = running(restarts, "saved")
    supervision.update_roster(status("left", "left"))
    for process in (W0, W1):
        assert supervision.exited(Exit(process, -11), 1.0) == [report(process, -11)]
    play(supervision, ("exited", Exit(S0, 0), 2.0), ("exited", Exit(SCHED, 0), 2.0))
    assert (supervision.phase, supervision.restarts_job, supervision.exit_code) == (JobPhase.OVER, False, 139)
    assert supervision.verdict == "worker 0 was killed by SIGSEGV after it had left the job"


def test_the_scheduler_of_a_job_with_servers_is_replaced() -> None:
    supervision = running(restarts=1)
    assert play(supervision, ("exited", Exit(SCHED, -9), 1.0)) == [
        Say("scheduler was killed by SIGKILL; starting a replacement"),
        Restart(Exit(SCHED, -9)),
    ]
    supervision.started(SCHED, 1.1)
    assert play(supervision, ("exited", Exit(W0, 0), 2.0)) == [report(W0, 0)]
    assert (supervision.phase, supervision.policy.restarts_left) == (JobPhase.RUNNING, 0)
    play(supervision, ("exited", Exit(SCHED, -9), 3.0))
    assert (supervision.phase, supervision.exit_code) == (JobPhase.GRACE, 137), "no restart is left"
    assert supervision.closing_message == "scheduler was killed by SIGKILL. The job has used up --max-restarts 1"


def test_no_restart_is_left_or_somebody_ends_the_job() -> None:
    supervision = running(checkpoints="saved")
    assert play(supervision, ("exited", Exit(S0, -9), 1.0)) == [report(S0, -9)]
    assert not supervision.restarts_job and "--max-restarts N, the job resumes" in supervision.closing_message
    supervision = running(restarts=1, checkpoints="saved")
    play(supervision, ("exited", Exit(S0, -9), 1.0), ("signalled", INT, 1.1))
    assert (supervision.restarts_job, supervision.exit_code, supervision.verdict) == (False, 130, "stopped by SIGINT")


def test_advice_is_for_jobs_with_servers() -> None:
    advice = {
        S0: "--checkpoint-dir DIR and --max-restarts N, the job resumes",
        SCHED: "--max-restarts N, it is replaced",
    }
    for process in (S0, SCHED, W0):
        supervision = running()
        supervision.exited(Exit(process, -9), 1.0)
        given = supervision.closing_message.removeprefix(f"{process} was killed by SIGKILL")
        assert given.startswith(f". With {advice[process]}" if process in advice else "")
        assert bool(given) == (process in advice)
    gossip = running(gossip=True, servers=0)
    gossip.exited(Exit(SCHED, -9), 1.0)
    assert gossip.closing_message == "scheduler was killed by SIGKILL"


def test_remote_workers_share_the_restarts() -> None:
    supervision, exit = running(restarts=1, remote_workers=1), remote_exit(W1, 3)
    text = "worker 1 exited with code 3 on its machine"
    replacing = Say(f"{text}; starting a replacement")
    assert supervision.exited(exit, 1.0) == [report(W1, 3, replaced=True), replacing, Restart(exit)]
    assert supervision.exited(exit, 9.0) == [report(W1, 3), Say(text), Dismiss(exit)]


def test_only_a_local_worker_stops_the_job_by_its_failure() -> None:
    supervision = running(remote_workers=1)
    supervision.exited(remote_exit(W1, 3), 1.0)
    assert (supervision.phase, supervision.exit_code) == (JobPhase.RUNNING, 0)
    supervision.exited(Exit(W0, 4), 2.0)
    assert (supervision.phase, supervision.exit_code) == (JobPhase.OVER, 4)


def test_a_remote_worker_that_fails_before_the_first_start_uses_no_restart() -> None:
    supervision, exit = running(restarts=1, remote_workers=1), remote_exit(W1, 127)
    supervision.update_roster(NOT_STARTED)
    assert [supervision.exited(exit, now)[-1] for now in (1.0, 2.0)] == [Restart(exit), Dismiss(exit)]
    assert supervision.policy.restarts_left == 1
    supervision.update_roster(None)
    assert supervision.exited(exit, 60.0)[-1] == Restart(exit), "the job may have started since"
    assert supervision.policy.restarts_left == 0


@pytest.mark.parametrize("restarts", [0, 2])
def test_a_joiner_that_crashes_while_it_starts_is_restarted_but_cannot_use_up_the_restarts(restarts: int) -> None:
    supervision = running(restarts, remote_workers=1, initial=1)
    supervision.update_roster(status("active", "vacant"))
    text = "worker 1 was killed by SIGKILL on its machine"
    for exit in (Exit(W1, -9, "one join"), Exit(W1, -9, "another")):
        for _ in range(restarts):
            # The scheduler would wait for a replacement that it was told of, even at the end of the job.
            expected = [report(W1, -9), Say(f"{text} before it had joined; starting a replacement"), Restart(exit)]
            assert supervision.exited(exit, 1.0) == expected
        assert supervision.exited(exit, 2.0) == [report(W1, -9), Say(text), Dismiss(exit)]
    assert supervision.policy.restarts_left == restarts


def test_a_joiner_whose_link_failed_while_it_started_is_restarted_without_any_restarts() -> None:
    supervision, exit = running(remote_workers=1, initial=1), remote_exit(W1, 1, was_cut_off=True)
    supervision.update_roster(status("active", "vacant"))
    assert supervision.exited(exit, 1.0)[-1] == Restart(exit)


@pytest.mark.parametrize(("state", "join_exits"), [("left", False), ("active", True)])
def test_a_joiner_is_not_restarted_after_the_training_or_without_its_join(state: str, join_exits: bool) -> None:
    supervision, exit = running(2, remote_workers=1, initial=1), remote_exit(W1, 1, join_exits=join_exits)
    supervision.update_roster(status(state, "vacant"))
    assert supervision.exited(exit, 1.0)[-1] == Dismiss(exit)


def test_a_job_whose_only_local_worker_was_replaced_still_restarts_for_a_server() -> None:
    supervision = running(restarts=2, checkpoints="saved", remote_workers=1)
    assert Restart(Exit(W0, -9)) in supervision.exited(Exit(W0, -9), 1.0)
    play(supervision, ("started", W0, 1.0), ("tick", 1.1))
    assert supervision.takes_workers
    supervision.exited(Exit(S0, -9), 50.0)
    assert (supervision.restarts_job, supervision.policy.restarts_left) == (True, 0)


@pytest.mark.parametrize("restarts", [0, 1])
def test_join_of_a_finished_worker_stays_while_the_job_may_restart(restarts: int) -> None:
    supervision, exit = running(restarts, "saved", remote_workers=1), remote_exit(W1, 0)
    supervision.update_roster(status("active", "left"))
    assert supervision.exited(exit, 1.0) == ([] if restarts else [Dismiss(exit)])


def test_a_job_whose_workers_are_all_remote_restarts_for_a_stopped_server() -> None:
    supervision = running(restarts=1, checkpoints="saved", remote_workers=2)
    play(supervision, ("tick", 1.0), ("exited", remote_exit(W1, 1), 2.0, [S0]))
    assert (supervision.restarts_job, supervision.phase) == (True, JobPhase.OVER)


def test_nobody_is_replaced_in_a_job_that_is_over() -> None:
    supervision = running(restarts=2, remote_workers=1)
    supervision.update_roster(status("lost", "lost", is_final=True))
    assert Restart(remote_exit(W1, 1)) not in supervision.exited(remote_exit(W1, 1), 1.0)
    assert supervision.exited(Exit(W0, 1), 1.0) == [report(W0, 1)]


def test_a_job_restarts_for_a_server_that_runs_but_cannot_be_reached() -> None:
    supervision = running(restarts=1, checkpoints="saved")
    supervision.update_roster(status("active", "active", servers=["lost"]))
    text = "the scheduler could not reach server 0; then worker 1 exited with code 1; restarting the job"
    assert supervision.exited(Exit(W1, 1), 40.0) == [Say(text)]
    assert (supervision.restarts_job, supervision.policy.restarts_left) == (True, 0)


@pytest.mark.parametrize(("state", "restarts_job"), [("lost", True), ("left", False)])
@pytest.mark.parametrize(("remote_workers", "server"), [(0, "lost"), (2, "active")])
def test_a_job_whose_scheduler_gave_up_restarts_unless_it_was_done(
    remote_workers: int, server: str, state: str, restarts_job: bool
) -> None:
    supervision = running(restarts=1, checkpoints="saved", remote_workers=remote_workers)
    supervision.update_roster(status("lost", state, servers=[server], is_final=True))
    supervision.exited(Exit(SCHED, 0), 40.0)
    assert (supervision.restarts_job, supervision.exit_code) == (restarts_job, int(restarts_job))


@pytest.mark.parametrize("restarts", [0, 1])
def test_an_outage_of_links_uses_up_no_restart(restarts: int) -> None:
    supervision = running(restarts=restarts, remote_workers=2)
    for worker in (W0, W1):
        exit = remote_exit(worker, 1, was_cut_off=True)
        assert (Restart(exit) in supervision.exited(exit, 40.0)) == bool(restarts)
    assert supervision.policy.restarts_left == restarts


# --- workers of another launcher --------------------------------------------------------------------------------------


def test_under_another_launcher_the_scheduler_is_replaced_and_a_lost_server_ends_the_job() -> None:
    supervision = running(2, "saved", share=SupervisorShare(True, (0,)))
    assert supervision.tick(1000.0) == [] and supervision.takes_workers
    assert Restart(Exit(SCHED, -9)) in supervision.exited(Exit(SCHED, -9), 1001.0)
    supervision.started(SCHED, 1001.0)
    assert supervision.takes_workers
    server = ProcessSlot(Role.SERVER, 0)
    first, said = supervision.exited(Exit(server, -9), 1002.0)
    assert first == report(server, -9) and "will resume from its last checkpoint" in said.text
    assert (supervision.phase, supervision.restarts_job, supervision.takes_workers) == (JobPhase.GRACE, False, False)


def test_a_supervisor_without_the_scheduler_reports_its_servers() -> None:
    plan = LaunchPlan(command=(), workers=2, servers=4, share=SupervisorShare(False, (1, 3)))
    supervision, (first, second) = not_started(plan), plan.others
    for process in plan.others:
        supervision.started(process, 0.0)
    supervision.all_started()
    assert supervision.exited(Exit(first, -9), 1.0)[0] == report(ProcessSlot(Role.SERVER, 1), -9)
    assert supervision.abandoned(signal.SIGKILL) == [report(second, -9)]
    assert (supervision.phase, supervision.kills) == (JobPhase.OVER, True)


@pytest.mark.parametrize(("restarts", "advice"), [(0, "With KVSTORE_MAX_RESTARTS=N"), (2, "replaced 2 times")])
def test_under_another_launcher_a_crashed_scheduler_is_explained_by_its_restarts(restarts, advice):
    supervision = running(restarts, share=SupervisorShare(True, (0,)))
    for _ in range(restarts):
        play(supervision, ("exited", Exit(SCHED, -9), 1.0), ("started", SCHED, 1.0))
    (said,) = supervision.exited(Exit(SCHED, -9), 2.0)
    assert advice in said.text and supervision.is_stopped
