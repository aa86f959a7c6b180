"""The floor of a pass's time: its model, and a simulated job whose split steps are no shorter than whole ones."""

from itertools import groupby

import pytest

from kvstore.local_steps.auto_scale.division import StepSize
from kvstore.local_steps.settings import Settings
from kvstore.local_steps.time_split import RoundTiming
from kvstore.local_steps.timing.source import source_for
from kvstore.timings import parse_timings
from tests.kvstore.local_steps.schedules import new_schedule, pulled_by, receive, summed_reports

SLOTS, EXCHANGE_STEPS = 8, 4
BATCH = StepSize(1, 16)


@pytest.mark.parametrize(
    ("timings", "whole", "parts", "seconds"),
    [
        ('{"step": 8}', StepSize(2, 8), 8, 1),
        ('{"step": 0.8}', StepSize(2, 8), 8, 0.15),
        ('{"step": 0.8, "floor": 0}', StepSize(2, 8), 8, 0.1),
        ('{"step": 0.8, "floor": 9}', StepSize(2, 8), 8, 0.4),
        ('{"step": 0.8, "floor": 9}', StepSize(2, 8), 1, 0.8),
        ('{"step": 0.8, "floor": 9}', StepSize(8, 1), 2.667, 0.3),
        ('{"step": 0.8, "floor": 9}', StepSize(4, 4), 2.667, 0.4),
    ],
    ids=["above", "the default", "none", "below", "whole", "an accumulation", "two split passes"],
)
def test_fewer_passes_always_save_time_and_smaller_ones_only_down_to_the_floor(timings, whole, parts, seconds):
    clock = source_for(parse_timings(timings), 0, 1)
    clock.note_step(0, whole, parts)
    assert clock.now() == pytest.approx(seconds, abs=1e-6)


class Job:
    """Equal machines that balance their steps, each of which takes a second whatever its batch."""

    def __init__(self, machines):
        self.now, self.schedules = 0.0, []
        self.join(machines)
        for schedule in self.schedules:
            schedule.machines = machines
            schedule.auto.start_division(machines, BATCH)

    def join(self, count):
        for rank in range(len(self.schedules), len(self.schedules) + count):
            settings = Settings("auto", "auto", fragments=1, balance=True)
            schedule = new_schedule(settings, rank, SLOTS, self.now, machines=1, script_step=BATCH)
            if self.now:
                schedule.move_to(self.schedules[0].steps)
                receive(schedule, pulled_by(self.schedules[0]))
            self.schedules.append(schedule)

    def round(self):
        """Return the parts and the length of the round that has ended, and the fewest steps of any machine."""
        ((parts, length),) = {(one.parts_at(one.steps), one.length) for one in self.schedules}
        end, taken = self.schedules[0].steps + length, []
        for schedule in self.schedules:
            taken.append(schedule.own_steps)
            while schedule.steps < end:
                schedule.count_step()
            schedule.time.block(self.now + taken[-1])
            schedule.time.note_wait(length - taken[-1])
            schedule.time.unblock(self.now + length)
        self.now += length

        tables = summed_reports(self.schedules)
        for schedule in self.schedules:
            receive(schedule, tables)
            schedule.note_round(RoundTiming(EXCHANGE_STEPS))
        return parts, length, min(taken)

    def run(self, rounds):
        return [choice for choice, _ in groupby(self.round() for _ in range(rounds))]


@pytest.mark.parametrize("machines", [2, 8])
def test_rounds_hide_the_exchange_whatever_the_parts(machines):
    assert Job(machines).run(12) == [(machines, 3, 3), (machines, 12, 12)]


def test_joins_and_departures_change_the_parts_but_not_the_length():
    job = Job(2)
    job.run(8)
    job.join(6)
    assert job.run(12) == [(2, 12, 12), (8, 12, 12)]
    del job.schedules[2:]
    assert job.run(12) == [(8, 12, 12), (2, 12, 12)]


def test_a_job_settles_after_joins_in_quick_succession():
    job = Job(2)
    job.run(8)
    job.join(2)
    job.run(2)
    job.join(4)
    assert {length for _, length, _ in job.run(5)} == {12}
    assert job.run(12) == [(8, 12, 12)]
