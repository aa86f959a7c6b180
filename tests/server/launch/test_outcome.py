"""What `launch` makes of the workers' last reports."""

import pytest
from msgspec import structs

from kvstore.network.report import Report
from kvstore.server.launch.plan import LaunchPlan
from kvstore.server.launch.processes.exits import Exit
from kvstore.server.launch.supervision import JobPhase
from kvstore.values.tally import Tally
from kvstore.values.throughput import Throughput
from tests.server.launch.jobs import S0, SCHED, W0, W1, status, supervised


def reporting(answer, **fields):
    first, *others = answer.processes
    return structs.replace(answer, processes=[structs.replace(first, **fields), *others])


@pytest.mark.parametrize(
    ("tally", "code", "line"),
    [
        (Tally("samples", 1000, 1004, 0, False), 0, "the job has succeeded: 1,004 samples trained, 1,000 asked for"),
        (Tally("batches", 100, 98, 2, False), 0, "the job has succeeded: 98 batches trained, 100 asked for, 2 missed"),
        (
            Tally("steps", 90, 30, 60, True),
            0,
            "the job has succeeded: its script stopped it early, with 30 steps trained, 90 asked for",
        ),
        (
            Tally("samples", 80, 60, 20, False),
            1,
            "the job has fallen short: 60 samples trained, 80 asked for, 20 missed",
        ),
    ],
)
def test_the_last_line_has_what_was_trained_and_what_was_asked(tally, code, line):
    job = supervised(LaunchPlan(command=("true",), workers=2, servers=1))
    job.update_roster(reporting(status("left", "left", servers=["left"], is_final=True), report=Report(tally=tally)))
    for process in (W0, W1, S0, SCHED):
        job.exited(Exit(process, 0), 1.0)
    assert (job.phase, job.exit_code) == (JobPhase.OVER, code)
    assert (job.describe_success() + job.closing_message).partition(". ")[0] == line


def test_the_last_line_names_the_shortfall_for_which_a_worker_has_failed():
    job = supervised(LaunchPlan(command=("true",), workers=2, servers=1))
    report = Report(tally=Tally("samples", 80, 60, 20, False))
    job.update_roster(reporting(status("left", "left", servers=["left"], is_final=True), report=report))
    for process in (W0, W1, S0, SCHED):
        job.exited(Exit(process, int(process == W0)), 1.0)
    assert job.exit_code == 1 and job.closing_message.startswith("the job has fallen short: 60 samples trained")


def test_a_job_fails_if_any_worker_has_stopped_it_at_a_limit_from_the_loaders_length():
    job = supervised(LaunchPlan(command=("true",), workers=2, servers=1))
    answer = status("left", "left", servers=["left"], is_final=True)
    for rank in (0, 1):
        report = Report(tally=Tally("samples", 80, 79, 1, is_stopped=True, is_at_limit=rank == 1))
        answer.processes[rank] = structs.replace(answer.processes[rank], report=report)
    job.update_roster(answer)
    for process in (W0, W1, S0, SCHED):
        job.exited(Exit(process, 0), 1.0)
    assert (job.exit_code, job.describe_success()) == (1, "")
    assert "`if loader.is_done: break`" in job.closing_message


@pytest.mark.parametrize(
    ("first", "ending"),
    [
        (Throughput(0, 10.0, 0.0, 300, 20.0), "; the throughput was 1.5 times that of the fastest machine alone"),
        (Throughput(0, 10.0), "; the throughput from step 30 was 0.8 times that of the fastest machine alone"),
        (
            Throughput(20, 10.0, 0.0, 300, 20.0),
            "; counted with the 20 steps before the resume; "
            "the throughput was 1.5 times that of the fastest machine alone",
        ),
        (None, ""),
    ],
    ids=["a join", "the fastest is lost", "a resume", "alone"],
)
def test_the_last_line_compares_the_throughput_with_the_fastest_machines(first, ending):
    job = supervised(LaunchPlan(command=("true",), workers=2, servers=1))
    answer = status("left", "left", servers=["left"], is_final=True)
    own = Report(tally=Tally("steps", 40, 40, 0, False), throughput=first)
    for rank, report in enumerate([own, Report(first_step=30, throughput=Throughput(30, 5.0, 0.0, 80, 10.0))]):
        answer.processes[rank] = structs.replace(answer.processes[rank], report=report)
    job.update_roster(answer)
    for process in (W0, W1, S0, SCHED):
        job.exited(Exit(process, 0), 1.0)
    assert job.describe_success() == f"the job has succeeded: 40 steps trained, 40 asked for{ending}"
