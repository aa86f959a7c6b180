"""What the launcher makes of commands that are starting, are refused, or have finished."""

from __future__ import annotations

import signal
from dataclasses import replace

import pytest

from kvstore.network.messages import LauncherHeartbeat
from kvstore.network.messages.launch import CommandState
from kvstore.server.launch.processes.exits import Exit
from kvstore.server.launch.remote.workers import TOO_LATE
from kvstore.server.launch.supervision import OUTCOME_WAIT_SECONDS, Dismiss, JobPhase, Restart, Say
from kvstore.shared_types import MUST_RESTART
from tests.server.launch.jobs import NOT_STARTED, S0, SCHED, W0, status
from tests.server.launch.remote.test_workers import ELASTIC, arrived, assignments, heartbeat

STARTING, JOINED, FINISHED, REFUSED = CommandState


def test_the_heartbeat_names_the_commands_that_are_known_to_be_starting():
    job = arrived("ab", ELASTIC)
    job.local_states = {0: STARTING}
    assert job.heartbeat().starting == [0, 1, 2]
    for _ in range(5):
        job.remote.tick(2.5)
    (exit,) = heartbeat(job, "a", run=1, state=JOINED, code=1)
    assert job.heartbeat().starting == [0]
    job.remote.restart(exit)
    heartbeat(job, "a", run=1, state=JOINED, code=1)
    assert job.heartbeat().starting == [0, 1]
    job.signalled(signal.SIGTERM, 1.0)
    assert job.heartbeat() == LauncherHeartbeat(is_ending=True)


def test_a_job_whose_workers_are_refused_ends_with_the_last_one():
    job = arrived("a", ELASTIC)
    job.local_states = {0: REFUSED}
    job.update_roster(status("lost", "lost", "vacant"))
    assert job.exited(Exit(W0, 1), 1.0)[1:] == [Say("worker 0 exited with code 1")]
    assert job.phase is JobPhase.RUNNING
    job.exited(*heartbeat(job, "a", run=1, state=REFUSED, code=1), 2.0)
    assert (job.phase, job.exit_code, job.describe_losses()) == (JobPhase.OVER, 1, "")


@pytest.mark.parametrize(("state", "is_lost"), [(REFUSED, False), (JOINED, True)])
def test_a_refused_joiner_is_neither_restarted_nor_lost(state, is_lost):
    job = arrived("a", ELASTIC)
    job.update_roster(status("active", "lost", "vacant"))
    (exit,) = heartbeat(job, "a", run=1, state=state, code=1)
    assert (Restart(exit) in job.exited(exit, 1.0)) == bool(job.describe_losses()) == is_lost
    assert job.phase is JobPhase.RUNNING


@pytest.mark.parametrize("answer", [None, status("active", "vacant", "vacant")])
def test_a_refusal_at_the_start_does_not_wait_for_a_joiner_that_still_loads(answer):
    job = arrived("a", ELASTIC)
    job.local_states = {0: REFUSED}
    job.update_roster(answer)
    actions = [*job.exited(Exit(SCHED, MUST_RESTART), 1.0), *job.exited(Exit(W0, 1), 2.0), *job.tick(4.0)]
    assert (actions, job.phase, job.exit_code, job.restarts_job) == ([], JobPhase.OVER, 1, False)


@pytest.mark.parametrize(
    ("own", "own_code", "remote_code", "line"),
    [
        ("left", 0, 0, "the job has succeeded"),
        ("left", 0, None, "the job has succeeded"),
        ("lost", -9, 0, "the job has succeeded"),
        ("lost", -9, None, "the training has finished"),
        ("left", 1, 0, ""),
        ("left", 0, 1, ""),
    ],
)
def test_closing_line(own, own_code, remote_code, line):
    job = arrived("a", ELASTIC)
    job.update_roster(status(own, "left", "vacant", is_final=True))
    for exit in (Exit(W0, own_code), *heartbeat(job, "a", run=1, state=FINISHED, code=remote_code)):
        job.exited(exit, 1.0)
    job.tick(100.0)
    assert job.describe_success() == line


def test_a_machine_that_never_came_brings_no_advice_on_restarts():
    job = arrived("", replace(ELASTIC, restarts=0))
    job.update_roster(NOT_STARTED)
    job.exited(Exit(S0, 1), 1.0)
    assert job.closing_message == "server 0 exited with code 1 before the job had started: see its error"


def test_the_join_of_a_finished_trainer_awaits_the_result_for_a_while():
    job = arrived("a", replace(ELASTIC, local_steps="{}"))
    job.update_roster(status("active", "left", "vacant"))
    (exit,) = heartbeat(job, "a", run=1, state=FINISHED, code=0)
    assert job.exited(exit, 0.0) == []
    assert job.tick(OUTCOME_WAIT_SECONDS) == [Dismiss(exit)]


def test_the_end_of_the_training_ends_only_the_commands_that_still_start():
    job = arrived("ab", ELASTIC)
    heartbeat(job, "a", run=1, state=FINISHED)
    job.update_roster(status("left", "vacant", "vacant", is_final=True))
    job.remote.dismiss_starting(job.roster)
    assert [assignment.text for assignment in assignments(job)] == ["", TOO_LATE]
