"""The tables that carry the workers' reports, and the result that all read from their sums."""

from dataclasses import replace

import pytest

from kvstore.local_steps.auto_scale.division import StepSize
from kvstore.local_steps.run_config import RunConfig
from kvstore.local_steps.settings import Settings
from kvstore.local_steps.timing.agreement import Agreement
from kvstore.local_steps.timing.auto_length_rule import RoundCosts
from kvstore.local_steps.timing.round_report import RoundReport, ScheduleTables, WorkerReport
from tests.kvstore.local_steps.schedules import new_schedule

CONFIG = RunConfig(settings=Settings("auto", balance=True), slots=3)
AGREEMENT = Agreement(pivot=6, length_before=3, length_after=6, parts_after=2.667)
ROW = WorkerReport(AGREEMENT, StepSize(8, 2), learning_rate=0.25, beta1=0.875, costs=RoundCosts(flight=1.5))
REPORT = RoundReport(row=ROW, own_steps=6, speed=1000, holds=False)


def result_of(reports):
    """Return the result of a round with these reports by rank, in a job that has had three machines."""
    receiver = ScheduleTables(CONFIG, 0, True, None)
    for rank, report in reports.items():
        sender = ScheduleTables(CONFIG, rank, True, None)
        sender.write(report)
        for pulled, pushed in zip(receiver.sent_under(CONFIG), sender.sent_under(CONFIG), strict=True):
            pulled.table += pushed.own
    return receiver.read(CONFIG, machines=3)


@pytest.mark.parametrize(
    ("reports", "machines", "speeds", "is_held"),
    [
        ({0: REPORT, 2: replace(REPORT, own_steps=3, speed=500)}, 1.5, (1000, 0, 500), False),
        ({0: REPORT, 1: replace(REPORT, holds=True)}, 2, (1000, 1000, 0), True),
        ({1: replace(REPORT, own_steps=0)}, 3, (0, 1000, 0), False),
    ],
    ids=["a straggler and a vacant slot", "one script holds the job", "only a worker on standby"],
)
def test_the_result_has_the_report_of_each_present_worker(reports, machines, speeds, is_held):
    result = result_of(reports)
    assert result.workers == dict.fromkeys(reports, ROW)
    assert (result.machines, result.speeds, result.is_held) == (machines, speeds, is_held)
    assert result.updates is not None


def test_the_row_that_starts_a_job_has_no_updates():
    assert result_of({0: replace(REPORT, row=WorkerReport(AGREEMENT))}).updates is None


@pytest.mark.parametrize(
    ("settings", "machines", "names"),
    [
        (Settings(10), None, []),
        (Settings(1, "auto"), None, []),
        (Settings(10, "auto"), None, ["length"]),
        (Settings(10), 2, ["machines", "direction", "length"]),
        (Settings(10, balance=True), None, ["held", "LocalSteps: speeds"]),
    ],
)
def test_a_job_sends_only_the_tables_that_it_needs(settings, machines, names):
    assert [table.name for table in new_schedule(settings, slots=2, machines=machines).piggybacks] == names


def test_data_that_is_shared_later_adds_the_speeds_under_a_key_that_checkpoints_do_not_need():
    schedule = new_schedule(Settings("auto"), slots=2)
    schedule.reconfigure(job_runs_loop=True)
    keys = [table.key.rpartition("flags/")[2] for table in schedule.piggybacks]
    assert keys[:2] == ["held", "LocalSteps: speeds (2, 1)"]
