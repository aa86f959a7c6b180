"""The rule that divides the script's step, alone and in a simulated job."""

from dataclasses import replace
from itertools import groupby

import numpy as np
import pytest

from kvstore.local_steps.auto_scale.division import StepSize, next_parts, parts_for
from kvstore.local_steps.auto_scale.rule import scaling_for
from kvstore.local_steps.settings import Settings
from kvstore.local_steps.time_split import RoundTiming
from tests.kvstore.local_steps.schedules import new_schedule, pulled_by, receive, summed_reports

SLOTS, STEP_SECONDS, EXCHANGE_SECONDS = 8, 12.0, 7.2
AUTO = Settings("auto", "auto", fragments=1)


@pytest.mark.parametrize(
    ("machines", "accumulation", "batches"), [(1, 8, 8), (1.4, 8, 8), (2, 8, 4), (3, 8, 3), (8, 8, 1), (8, 4, 1)]
)
def test_a_job_begins_with_at_least_the_scripts_batch(machines, accumulation, batches):
    step = StepSize(accumulation)
    assert step.divided(parts_for(machines, step)) == (batches, 1)


@pytest.mark.parametrize(
    ("machines", "script", "own"),
    [
        (1, (4, 2), (4, 2)),
        (3, (4, 2), (2, 2)),
        (4, (4, 2), (1, 2)),
        (8, (4, 2), (1, 1)),
        (16, (4, 2), (1, 1)),
        (3, (1, 16), (1, 6)),
        (3, (4, 8), (2, 6)),
        (2, (3, 8), (2, 6)),
    ],
)
def test_batches_are_split_where_whole_ones_would_make_a_larger_step(machines, script, own):
    step = StepSize(*script)
    parts = parts_for(machines, step)
    assert step.divided(round(parts, 3)) == own and parts == step.units / StepSize(*own).units


def test_the_parts_follow_machines_that_come_or_go():
    assert [next_parts(4, machines, StepSize(8)) for machines in (1, 2, 3, 4, 7, 8, 16)] == [1, 2, 8 / 3, 4, 4, 8, 8]


@pytest.mark.parametrize("parts", [1, 2])
def test_a_straggler_near_the_boundary_does_not_change_the_parts(parts):
    assert [next_parts(parts, one, StepSize(8)) for one in (1.2, 1.3, 1.5, 1.7, 1.8)] == [1, parts, parts, parts, 2]


class Job:
    """Equal machines, whose updates are equal or orthogonal. Rounds block, so that a test needs no clock of its own."""

    def __init__(self, machines, accumulation=8):
        self.accumulation, self.now, self.schedules = accumulation, 0.0, []
        for _ in range(machines):
            self.join()
        for schedule in self.schedules:
            schedule.machines = machines
            schedule.auto.start_division(machines, StepSize(accumulation))

    def join(self):
        rank = len(self.schedules)
        schedule = new_schedule(AUTO, rank, SLOTS, self.now, machines=1, script_step=StepSize(self.accumulation))
        if self.schedules and self.schedules[0].steps:
            schedule.move_to(self.schedules[0].steps)
            receive(schedule, pulled_by(self.schedules[0]))
        self.schedules.append(schedule)

    def round(self, agree, sign=1, rate=0.0):
        """Return the parts and the length of the round that has ended. `rate`: the script's learning rate."""
        ((parts, length),) = {(one.parts_at(one.steps), one.length) for one in self.schedules}
        self.now += length * STEP_SECONDS / parts
        for rank, schedule in enumerate(self.schedules):
            for _ in range(length):
                schedule.count_step()
            schedule.time.block(self.now)
            schedule.time.unblock(self.now)
            schedule.note_optimizer(rate, 0.9)
            schedule.tables.direction.set_coordinates(
                sign * np.eye(SLOTS)[0 if agree else rank], schedule.auto.direction
            )
        tables = summed_reports(self.schedules)
        for schedule in self.schedules:
            receive(schedule, tables)
            schedule.note_round(RoundTiming(EXCHANGE_SECONDS))
        return parts, length

    def run(self, rounds, agree):
        return [choice for choice, _ in groupby(self.round(agree) for _ in range(rounds))]


def test_rounds_last_three_exchanges_while_the_parts_change():
    job = Job(8)
    assert job.run(8, agree=True) == [(8, 3), (8, 15)]
    del job.schedules[4:]
    assert job.run(10, agree=True) == [(8, 15), (4, 15), (4, 9)]


def test_the_parts_do_not_follow_the_updates():
    assert Job(8).run(12, agree=False) == [(8, 3), (8, 15)]


def test_the_reported_costs_stay_until_joiners_have_measured():
    job = Job(2)
    job.run(6, agree=True)
    job.join()
    job.join()
    job.round(agree=True)
    costs = job.schedules[0].auto.costs
    assert list(costs) == [0, 1] and costs[0].flight == pytest.approx(2 * EXCHANGE_SECONDS / STEP_SECONDS, abs=0.01)


def test_joiners_get_the_parts_and_raise_them():
    job = Job(2)
    job.run(6, agree=True)
    job.join()
    job.join()
    assert [parts for parts, _ in job.run(3, agree=True)] == [2, 4]
    del job.schedules[1:]
    assert job.run(9, agree=True)[-1] == (1, 3)
    assert job.schedules[0].scaling == scaling_for(1, 3)


def test_keeping_the_parts_keeps_the_chosen_length():
    auto = new_schedule(Settings("auto"), slots=2).auto
    auto.agreement = replace(auto.agreement, pivot=60, length_before=30, length_after=15, parts_before=2, parts_after=1)
    auto.keep_parts()
    assert (auto.agreement.length_after, auto.agreement.parts_after) == (15, 2)
