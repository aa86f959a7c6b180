"""How a launch with remote workers ends: when, and with which of them named as lost."""

from __future__ import annotations

import signal

import pytest

from kvstore.server.launch.plan import LaunchPlan
from kvstore.server.launch.processes.exits import Exit
from kvstore.server.launch.restart_policy import NO_STORE, TOO_FEW
from kvstore.server.launch.supervision import Dismiss, JobPhase, Say
from kvstore.shared_types import MUST_RESTART
from tests.server.launch.jobs import NOT_STARTED, S0, SCHED, W0, W1, W2, remote_exit, status, supervised


def job(min_workers=1, **fields):
    """Worker 0 is local, and workers 1 and 2 are remote."""
    return supervised(
        LaunchPlan(command=("true",), workers=3, servers=1, remote_workers=2, min_workers=min_workers, **fields)
    )


def test_each_is_named_with_its_host_and_the_cause():
    supervision = job()
    supervision.exited(remote_exit(W1, -9), 1.0)
    supervision.exited(remote_exit(W2, 1, was_cut_off=True), 2.0)
    supervision.update_roster(status("left", "lost", "lost"))
    assert supervision.describe_losses() == (
        "the job lost worker 1 on host1, which was killed by SIGKILL; worker 2 on host2, which stopped responding"
    )


@pytest.mark.parametrize(("initial", "cause"), [(0, "was stopped on its machine"), (1, "stopped responding")])
def test_a_signal_to_join_is_the_cause_unless_it_vacated_the_slot_for_another_worker(initial, cause):
    supervision = job(initial=initial)
    supervision.exited(remote_exit(W1, 0, is_withdrawal=True, vacates=bool(initial)), 1.0)
    if not initial:
        supervision.exited(remote_exit(W1, -2, join_exits=True), 2.0)
    supervision.update_roster(status("left", "lost", "left"))
    assert supervision.describe_losses() == f"the job lost worker 1 on host1, which {cause}"


def test_a_worker_that_was_replaced_is_not_named():
    supervision = job()
    supervision.update_roster(status("active", "lost", "active"))
    supervision.update_roster(status("left", "left", "left"))
    assert supervision.describe_losses() == ""


def test_workers_that_end_because_the_job_is_stopped_are_not_named():
    supervision = job()
    supervision.signalled(signal.SIGINT, 1.0)
    supervision.update_roster(status("lost", "lost", "lost"))
    assert supervision.describe_losses() == ""


def test_the_roster_is_kept_while_a_replacement_scheduler_knows_nobody():
    supervision = job()
    supervision.update_roster(status("active", "lost", "active"))
    for answer in (None, NOT_STARTED):
        supervision.update_roster(answer)
        assert supervision.describe_losses() == "the job lost worker 1 on host1, which stopped responding"


def test_the_launch_ends_when_all_workers_have_finished_even_if_the_scheduler_missed_it():
    supervision = job()
    supervision.exited(Exit(W0, 0), 1.0)
    for worker, now in ((W1, 100.0), (W2, 200.0)):
        supervision.exited(remote_exit(worker, 0), now)
        assert supervision.phase is JobPhase.DRAINING
    supervision.tick(200.0 + supervision.plan.drain)
    assert (supervision.phase, supervision.exit_code) == (JobPhase.OVER, 0)


def test_a_remote_worker_that_exits_before_the_start_has_not_finished():
    supervision = job()
    supervision.update_roster(NOT_STARTED)
    supervision.exited(remote_exit(W1, 0), 1.0)
    assert supervision.finished_ranks == set()


def test_a_local_worker_that_failed_for_lack_of_a_remote_one_is_left_to_the_verdict():
    supervision = job(min_workers=0)
    supervision.update_roster(status("lost", "lost", "active"))
    supervision.exited(Exit(W0, 1), 1.0)
    assert supervision.verdict == "worker 0 exited with code 1"
    assert supervision.describe_losses() == "the job lost worker 1 on host1, which stopped responding"


def test_a_worker_that_reported_its_own_failure_did_not_stop_responding(make_cluster):
    cluster, supervision = make_cluster(workers=3), job(min_workers=0)
    simulator = cluster.simulator
    simulator.call("worker-1", lambda machine: machine.member.abort())
    simulator.kill("worker-2")

    def both_are_lost():
        supervision.update_roster(simulator.machine("scheduler").status(0, simulator.now))
        return supervision.roster.state_of(1) == supervision.roster.state_of(2) == "lost"

    cluster.run_until(both_are_lost)
    assert supervision.describe_losses() == (
        "the job lost worker 1 on h, which reported an error; worker 2 on h, which stopped responding"
    )
    supervision.exited(remote_exit(W1, 3), 1.0)
    assert "worker 1 on h, which exited with code 3;" in supervision.describe_losses()


def test_elastic_job_that_finishes_without_its_local_worker_exits_with_0():
    supervision = job(initial=1)
    supervision.exited(Exit(W0, -9), 1.0)
    assert supervision.takes_workers
    supervision.update_roster(status("lost", "left", "vacant", is_final=True))
    for process in (SCHED, S0):
        supervision.exited(Exit(process, 0), 2.0)
    assert (supervision.phase, supervision.exit_code) == (JobPhase.OVER, 0)


def finished(state_of_worker_0):
    """An elastic job whose scheduler and server have exited, and whose local worker still runs."""
    supervision = job(initial=1, restarts=2, grace=60.0)
    supervision.update_roster(status(state_of_worker_0, "left", "vacant", servers=["left"], is_final=True))
    for process in (SCHED, S0):
        supervision.exited(Exit(process, 0), 2.0)
    return supervision


@pytest.mark.parametrize("state", ["lost", "vacant"])
def test_elastic_job_has_finished_even_if_a_local_worker_that_it_lost_fails_afterwards(state):
    supervision = finished(state)
    said = supervision.exited(Exit(W0, 1), 30.0)
    assert said == [Say("worker 0 exited with code 1; the training has finished without it")]
    assert (supervision.phase, supervision.exit_code) == (JobPhase.OVER, 0)


def test_a_lost_worker_is_not_replaced_while_the_scheduler_of_a_finished_elastic_job_exits():
    supervision = job(initial=1, restarts=2)
    supervision.update_roster(status("lost", "left", "vacant"))
    said = supervision.exited(Exit(W0, 1), 30.0)[-1]
    assert said == Say("worker 0 exited with code 1; the training has finished without it")


def test_a_script_that_fails_after_it_has_finished_the_training_fails_the_launch():
    supervision = finished("left")
    supervision.tick(1000.0)
    supervision.exited(Exit(W0, 5), 1000.0)
    assert (supervision.phase, supervision.exit_code) == (JobPhase.OVER, 5)


def test_a_lost_local_worker_that_hangs_holds_a_finished_elastic_job_only_for_the_grace_period():
    supervision = finished("lost")
    assert supervision.tick(61.9) == []
    assert supervision.tick(62.0) == [Say("the training has finished; stopping the remaining processes: worker 0")]
    assert (supervision.phase, supervision.exit_code) == (JobPhase.OVER, 0)


@pytest.mark.parametrize("restarts", [0, 1])
@pytest.mark.parametrize("process", [S0, SCHED])
def test_a_server_or_scheduler_that_fails_after_an_elastic_training_lets_the_script_save(process, restarts):
    supervision = job(initial=1, restarts=restarts, env={"KVSTORE_CHECKPOINT_DIR": "saved"})
    supervision.update_roster(status("left", "left", "vacant"))
    assert supervision.exited(Exit(process, -9), 1.0)[-1] == Say(f"{process} was killed by SIGKILL after the training")
    supervision.tick(1000.0)
    assert supervision.phase is JobPhase.RUNNING
    for other in list(supervision.alive):
        supervision.exited(Exit(other, 0), 1000.0)
    assert (supervision.phase, supervision.exit_code, supervision.restarts_job) == (JobPhase.OVER, 0, False)


def test_a_worker_that_closed_its_store_for_lack_of_a_server_has_not_finished_the_training():
    supervision = job(initial=1)
    supervision.update_roster(status("lost", "left", "vacant", servers=["lost"], is_final=True))
    for process, code in ((SCHED, 0), (S0, 0), (W0, 1)):
        supervision.exited(Exit(process, code), 1.0)
    assert (supervision.phase, supervision.exit_code) == (JobPhase.OVER, 1)


def test_elastic_job_that_nobody_joins_in_time_fails_without_a_restart():
    supervision = job(initial=1, restarts=2, env={"KVSTORE_CHECKPOINT_DIR": "saved"})
    supervision.update_roster(status("lost", "vacant", "vacant", is_final=True))
    supervision.exited(Exit(SCHED, 0), 2.0)
    assert (supervision.verdict, supervision.exit_code, supervision.restarts_job) == (TOO_FEW, 1, False)


@pytest.mark.parametrize(("worker", "vacates", "restarts"), [(W0, True, True), (W1, True, False), (W0, False, False)])
def test_only_worker_0_leaving_an_elastic_job_before_the_first_round_gives_a_free_restart(worker, vacates, restarts):
    supervision = job(initial=int(vacates))
    supervision.exited(remote_exit(worker, 0, is_withdrawal=True, vacates=vacates), 0.5)
    supervision.exited(Exit(SCHED, MUST_RESTART), 1.0)
    assert supervision.restarts_job == restarts


@pytest.mark.parametrize(
    ("signals", "state", "may_be_relaunched", "expected"),
    [
        ([signal.SIGTERM], "active", True, True),
        ([signal.SIGHUP, signal.SIGTERM], "active", True, True),
        ([signal.SIGINT], "active", True, False),
        ([signal.SIGTERM, signal.SIGINT], "active", True, False),
        ([signal.SIGTERM], "left", True, False),
        ([signal.SIGTERM], "active", False, False),
    ],
)
def test_remote_workers_wait_for_a_machine_that_is_shut_down_while_they_train(
    signals, state, may_be_relaunched, expected
):
    supervision = job(may_be_relaunched=may_be_relaunched)
    supervision.update_roster(status(state, state, state))
    for number in signals:
        supervision.signalled(number, 1.0)
    supervision.update_roster(status("left", "left", "left"))  # scripts may close their stores on the signal
    assert supervision.expects_relaunch == expected


def test_a_local_command_without_a_store_ends_the_wait_for_remote_workers():
    supervision = job()
    supervision.update_roster(NOT_STARTED)
    exit, text = remote_exit(W1, 0), f"worker 1 exited {NO_STORE}"
    assert supervision.exited(exit, 1.0) == [Say(text), Dismiss(exit, text)]
    assert supervision.phase is JobPhase.RUNNING
    supervision.exited(Exit(W0, 0), 2.0)
    assert (supervision.phase, supervision.exit_code) == (JobPhase.OVER, 1)
    assert supervision.closing_message == f"the job cannot start, because worker 0 exited {NO_STORE}"


@pytest.mark.parametrize("over_ssh", [False, True])
@pytest.mark.parametrize("other_waits", [False, True])
def test_commands_without_a_store_succeed_unless_another_waits_for_them(over_ssh, other_waits):
    supervision = supervised(LaunchPlan(command=("true",), workers=2, servers=1, remote_workers=int(over_ssh)))
    supervision.remote.over_ssh = over_ssh
    supervision.update_roster(NOT_STARTED)
    supervision.exited(Exit(W1, 0, "node", ssh_rank=1) if over_ssh else Exit(W1, 0), 1.0)
    assert supervision.phase is JobPhase.RUNNING
    if other_waits:
        supervision.update_roster(status("joining", servers=["joining"]))
        supervision.tick(2.0)
    else:
        supervision.exited(Exit(W0, 0), 2.0)
    assert (supervision.phase, supervision.exit_code) == (JobPhase.OVER, int(other_waits))
    assert NO_STORE in supervision.closing_message


def test_a_replacement_scheduler_that_knows_nobody_does_not_prove_that_a_worker_had_no_store():
    supervision = job(restarts=1)
    supervision.exited(Exit(SCHED, -9), 1.0)
    supervision.started(SCHED, 1.0)
    supervision.update_roster(NOT_STARTED)
    supervision.exited(Exit(W0, 0), 2.0)
    assert (supervision.phase, supervision.verdict) == (JobPhase.DRAINING, "")


@pytest.mark.parametrize(
    ("restarts", "verdict"), [(0, "worker 0 exited with code 3 before the job had started"), (1, "")]
)
def test_an_elastic_job_cannot_start_without_its_local_worker_or_a_replacement(restarts, verdict):
    supervision = job(initial=1, restarts=restarts)
    supervision.update_roster(NOT_STARTED)
    supervision.exited(Exit(W0, 3), 1.0)
    assert (supervision.verdict, supervision.policy.restarts_left) == (verdict, 0)


@pytest.mark.parametrize(("code", "restarts_job"), [(1, True), (2, False)])
def test_a_worker_that_refused_its_settings_does_not_restart_the_job(code, restarts_job):
    supervision = job(restarts=1, env={"KVSTORE_CHECKPOINT_DIR": "saved"})
    supervision.update_roster(status("lost", "active", "active", servers=["lost"]))
    supervision.exited(Exit(W0, code), 1.0)
    assert (supervision.is_stopped, supervision.restarts_job) == (True, restarts_job)


@pytest.mark.parametrize(("expects_more", "phase"), [(True, JobPhase.DRAINING), (False, JobPhase.OVER)])
def test_the_launch_does_not_wait_for_workers_that_nobody_will_start(expects_more, phase):
    supervision = job()
    supervision.remote.expects_more = expects_more
    supervision.exited(Exit(W0, 0), 1.0)
    supervision.tick(1.0 + supervision.plan.drain)
    assert supervision.phase is phase
