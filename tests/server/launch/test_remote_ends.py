"""How a launch with remote workers ends: when, and with which of them named as lost."""

from __future__ import annotations

import signal

from kvstore.network.messages import ProcessStatus
from kvstore.server.launch.output import Process
from kvstore.server.launch.plan import Plan
from kvstore.server.launch.supervision import TOO_FEW, Phase, Supervision
from kvstore.shared_types import MUST_RESTART, Role


def job(min_workers=1, **fields):
    """Worker 0 is local, and workers 1 and 2 are remote."""
    plan = Plan(command=("true",), workers=3, servers=1, elsewhere=2, min_workers=min_workers, **fields)
    supervision = Supervision(plan, plan.restarts)
    for process in (Process(Role.SCHEDULER, 0), *supervision.plan.others):
        supervision.started(process, 0.0)
    supervision.running()
    return supervision


def status(*states):
    return [ProcessStatus(Role.WORKER, rank, state, 0.0, "", f"host{rank}", 7) for rank, state in enumerate(states)]


def test_each_is_named_with_its_host_and_the_cause():
    supervision = job()
    supervision.failed_elsewhere(Process(Role.WORKER, 1), -9, 1.0)
    supervision.failed_elsewhere(Process(Role.WORKER, 2), 1, 2.0, was_cut_off=True)
    supervision.hear_status(status("left", "lost", "lost"))
    assert supervision.losses == (
        "the job lost worker 1 on host1, which was killed by SIGKILL; worker 2 on host2, which stopped responding"
    )


def test_a_worker_that_was_replaced_is_not_named():
    supervision = job()
    supervision.hear_status(status("active", "lost", "active"))
    supervision.hear_status(status("left", "left", "left"))
    assert supervision.losses == ""


def test_workers_that_end_because_the_job_is_stopped_are_not_named():
    supervision = job()
    supervision.signalled(signal.SIGINT, 1.0)
    supervision.hear_status(status("lost", "lost", "lost"))
    assert supervision.losses == ""


def test_the_launch_ends_when_all_workers_have_finished_even_if_the_scheduler_missed_it():
    supervision = job()
    supervision.exited(Process(Role.WORKER, 0), 0, 1.0)
    for rank, now in ((1, 100.0), (2, 200.0)):
        supervision.finished.add(rank)
        supervision.tick(now)
        assert supervision.phase is Phase.LEAVING
    supervision.tick(200.0 + supervision.plan.drain)
    assert (supervision.phase, supervision.exit_code) == (Phase.OVER, 0)


def test_a_local_worker_that_failed_for_lack_of_a_remote_one_is_left_to_the_verdict():
    supervision = job(min_workers=0)
    supervision.hear_status(status("lost", "lost", "active"))
    supervision.exited(Process(Role.WORKER, 0), 1, 1.0)
    assert supervision.verdict == "worker 0 exited with code 1"
    assert supervision.losses == "the job lost worker 1 on host1, which stopped responding"


def test_a_worker_that_reported_its_own_failure_did_not_stop_responding(make_cluster):
    cluster, supervision = make_cluster(workers=3), job(min_workers=0)
    simulator = cluster.simulator
    simulator.call("worker-1", lambda machine: machine.member.abort())
    simulator.kill("worker-2")
    scheduler = simulator.machine("scheduler")
    cluster.run_until(lambda: len(scheduler.table.gone()) == 2)
    supervision.hear_status(scheduler.status(0, simulator.now).processes)
    assert supervision.losses == (
        "the job lost worker 1 on h, which reported an error; worker 2 on h, which stopped responding"
    )
    supervision.failed_elsewhere(Process(Role.WORKER, 1), 3, 1.0)
    assert "worker 1 on h, which exited with code 3;" in supervision.losses


SCHEDULER = Process(Role.SCHEDULER, 0)


def test_elastic_job_that_finishes_without_its_local_worker_exits_with_0():
    supervision = job(initial=1)
    supervision.exited(Process(Role.WORKER, 0), -9, 1.0)
    assert supervision.takes_workers
    supervision.outcome = {0: "lost", 1: "left", 2: "vacant"}
    for process in (SCHEDULER, Process(Role.SERVER, 0)):
        supervision.exited(process, 0, 2.0)
    assert (supervision.phase, supervision.exit_code) == (Phase.OVER, 0)


def test_elastic_job_that_nobody_joins_in_time_fails_without_a_restart():
    supervision = job(initial=1, restarts=2, env={"KVSTORE_CHECKPOINT_DIR": "saved"})
    supervision.outcome = {0: "lost", 1: "vacant", 2: "vacant"}
    supervision.exited(SCHEDULER, 0, 2.0)
    assert (supervision.verdict, supervision.exit_code, supervision.again) == (TOO_FEW, 1, False)


def test_worker_0_that_crashes_before_the_first_round_gets_no_free_restart():
    for has_left in (True, False):
        supervision = job(initial=1)
        supervision.left_elsewhere(0 if has_left else 1)
        supervision.exited(SCHEDULER, MUST_RESTART, 1.0)
        assert supervision.again == has_left
