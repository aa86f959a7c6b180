"""`sync_every="auto"` in a simulated job: real schedules and tables, with a model of the time."""

import random
from dataclasses import dataclass, field
from itertools import groupby

import pytest

from kvstore.local_steps.rounds.assignment import Split
from kvstore.local_steps.settings import Settings
from kvstore.local_steps.time_split import RoundTiming
from kvstore.local_steps.timing.advice import Advisor
from kvstore.local_steps.timing.schedule import Schedule
from tests.kvstore.local_steps.schedules import new_schedule, pulled_by, receive, summed_reports

AUTO, SLOTS = Settings("auto", "auto", fragments=1), 8


@dataclass
class Machine:
    """Times are seconds. `hidden` is a part of the download that looks like waiting.

    `background` slows the first step of each exchange, and `variation` is the standard deviation of a step's time.
    `busy` is how long other programs on the CPU delay each upload.
    """

    step: float = 1.0
    up: float = 0.05
    down: float = 0.05
    overhead: float = 0.0
    hidden: float = 0.0
    background: float = 0.0
    variation: float = 0.0
    busy: float = 0.0
    now: float = 0.0
    schedule: Schedule = field(init=False)

    def train_until(self, is_pending, rng):
        """Take steps until a round begins, or until the pending one ends."""
        self.schedule.time.is_overlapped = is_pending
        self.now += self.background * is_pending
        while True:
            starts, ends = self.schedule.due(0, is_pending)
            self.schedule.count_step()
            self.now += rng.gauss(self.step, self.variation) if self.variation else self.step
            if starts or ends:
                self.schedule.time.block(self.now)
                return ends


class Job:
    def __init__(self, *machines, timing=AUTO, jitter=0.0):
        self.machines, self.timing, self.jitter, self.random = [], timing, jitter, random.Random(0)
        for machine in machines:
            self.join(machine)

    def join(self, machine):
        first = self.machines[0] if self.machines else machine
        machine.now = first.now
        machine.schedule = new_schedule(self.timing, len(self.machines), SLOTS, machine.now)
        machine.schedule.move_to(first.schedule.steps)
        receive(machine.schedule, pulled_by(first.schedule))
        self.machines.append(machine)

    def run(self, rounds):
        return [self.round() for _ in range(rounds)]

    def round(self):
        blocks = [machine.train_until(is_pending=False, rng=self.random) for machine in self.machines]
        ((_, length),) = {(machine.schedule.steps, machine.schedule.length) for machine in self.machines}
        tables = summed_reports([machine.schedule for machine in self.machines])
        noise = 1 + self.random.uniform(-self.jitter, self.jitter)
        complete = max(machine.now + machine.overhead + machine.busy + noise * machine.up for machine in self.machines)
        for machine, is_blocking in zip(self.machines, blocks, strict=True):
            schedule = machine.schedule
            machine.now += machine.overhead
            arrival = complete + noise * machine.down + machine.hidden
            seconds = arrival - machine.now
            if not is_blocking:
                schedule.time.unblock(machine.now)
                machine.train_until(is_pending=True, rng=self.random)
            schedule.time.note_wait(max(arrival - machine.now, 0))
            machine.now = max(arrival, machine.now)
            receive(schedule, tables)
            link = noise * (machine.up + machine.down)
            schedule.note_round(RoundTiming(seconds, seconds - link - machine.busy, noise * machine.up + machine.busy))
            schedule.time.unblock(machine.now)
        return length

    def training_share(self, rounds):
        slowest = max(self.machines, key=lambda machine: machine.step)
        now, steps = slowest.now, slowest.schedule.steps
        self.run(rounds)
        return (slowest.schedule.steps - steps) * slowest.step / (slowest.now - now)


def choices(lengths):
    return [length for length, _ in groupby(lengths)]


@pytest.mark.parametrize(
    ("costs", "timing", "length"),
    [
        ({}, AUTO, 3),
        ({"up": 4, "down": 4}, AUTO, 30),
        ({"up": 4, "down": 4, "step": 0.125}, AUTO, 240),
        ({"overhead": 2}, AUTO, 27),
        ({"up": 1, "down": 1}, Settings("auto", 0), 27),
    ],
)
def test_it_settles_at_once_on_a_round_that_hides_the_link_and_the_cpu(costs, timing, length):
    job = Job(Machine(**costs), Machine(**costs), timing=timing)
    assert job.run(30) == [3] * 3 + [length] * 27
    assert job.training_share(10) > 0.92


@pytest.mark.parametrize("exchange", [0.7, 0.95, 1.1])
def test_an_exchange_of_about_one_step_keeps_the_shortest_round_or_returns_to_it(exchange):
    job = Job(Machine(overhead=0.03), remote := Machine(up=exchange - 0.05, overhead=0.03))
    assert choices(job.run(20)) == [3] and job.training_share(10) > 0.95
    remote.up += 1
    assert job.run(10)[-1] == 6
    remote.up -= 1
    assert job.run(10)[-1] == 3


def test_background_work_that_slows_the_steps_lengthens_the_rounds():
    job = Job(Machine(background=2), Machine(background=2))
    job.run(20)
    assert 0.82 <= job.training_share(10) < 0.9


def test_steps_of_varying_time_are_not_taken_for_background_work():
    assert choices(Job(*(Machine(variation=0.25) for _ in range(8))).run(300)) == [3]


def advice_on_links(machines):
    """Return what each worker says."""
    job, said = Job(*machines), {}
    advisors = [Advisor(machine.schedule) for machine in machines]
    for _ in range(30):
        job.round()
        for rank, advisor in enumerate(advisors):
            if text := advisor.slow_link_warning(rank, speaker=0):
                assert rank not in said
                said[rank] = text
    return said


@pytest.mark.parametrize("cause", ["up", "down", "busy"])
def test_a_worker_whose_exchanges_harm_the_job_is_named(cause):
    said = advice_on_links([Machine(), Machine(up=0.5), Machine(**{cause: 8}), Machine(up=0.5)])
    assert said.keys() == {0, 2}
    assert "better off without worker 2" in said[0] and "in place of about 3" in said[0] and "this machine" in said[2]


@pytest.mark.parametrize(
    "others",
    [
        pytest.param([{"up": 0.8}] * 7, id="the exchange fits into a step"),
        pytest.param([{"up": 8}] * 7, id="all links are slow"),
        pytest.param([{"up": 8}], id="the only joiner still adds something"),
        pytest.param([{"up": 0.2}, {"up": 1.5}], id="its steps make up for the longer rounds"),
        pytest.param([{}, {}, {"step": 5}], id="a straggler"),
        pytest.param([{"overhead": 3}, {}, {"up": 3}], id="the CPU needs long rounds anyway"),
    ],
)
def test_no_other_worker_is_named(others):
    assert advice_on_links([Machine(), *(Machine(**costs) for costs in others)]) == {}


def test_a_straggler_does_not_lengthen_the_rounds():
    assert choices(Job(Machine(), Machine(step=3)).run(50)) == [3]


def test_it_follows_a_link_in_both_directions_and_ignores_one_outage():
    job = Job(Machine(), remote := Machine())
    job.run(10)
    remote.up = 100
    job.run(1)
    remote.up = 0.05
    assert choices(job.run(10)) == [3]
    remote.up = 19.9
    assert choices(job.run(20)) == [3, 75]
    remote.up = 3.9
    assert choices(job.run(20)) == [75, 39, 21], "15 steps are not worth another change"
    assert job.training_share(10) == pytest.approx(1)


def test_it_follows_a_worker_with_a_slow_link_that_joins_and_leaves():
    job = Job(Machine())
    job.run(10)
    job.join(Machine(up=3.9, down=4))
    assert choices(job.run(20)) == [3, 15, 30]
    job.machines.pop()
    assert job.run(20)[-1] == 3


def test_jitter_does_not_make_it_oscillate():
    job = Job(Machine(up=5, down=5), Machine(up=5, down=5), jitter=0.3)
    job.run(100)
    assert len(choices(job.run(1000))) <= 3, "one attempt to shrink at most"
    assert job.training_share(50) > 0.98


def test_a_straggler_beside_the_servers_does_not_hide_the_slow_link_of_another_worker():
    assert choices(Job(Machine(step=1.05), Machine(up=5, down=5)).run(200)) == [3, 18, 36]


def test_shrinking_that_has_to_be_undone_is_tried_ever_less_often():
    job = Job(Machine(step=1.05), Machine(hidden=10))
    early, late = choices(job.run(200)), choices(job.run(200))
    assert len(late) <= 4 < len(early)


@pytest.mark.parametrize(("costs", "fragments"), [({"up": 9}, 3), ({"up": 2}, 1), ({"up": 9, "overhead": 3}, 1)])
def test_the_model_is_split_only_if_that_shortens_the_rounds(costs, fragments):
    job = Job(machine := Machine(**costs), timing=Settings("auto", "auto"))
    job.run(3)
    assert [machine.schedule.auto.fragments_at(step) for step in (11, 12)] == [1, fragments]


@pytest.mark.parametrize(("largest_share", "fragments"), [(0.4, 3), (0.9, 1)])
def test_a_model_that_is_mostly_one_array_is_not_split(largest_share, fragments):
    job = Job(machine := Machine(up=40), timing=Settings("auto", "auto"))
    machine.schedule.reconfigure(split=Split(7, largest_share))
    job.run(3)
    assert machine.schedule.auto.fragments_at(12) == fragments


def test_the_first_choice_and_large_changes_are_reported():
    job = Job(machine := Machine(up=3.9))
    advisor, said = Advisor(machine.schedule), []
    for seconds in [3.9] * 8 + [5.5] * 8 + [19.9] * 8:
        machine.up = seconds
        job.round()
        assert advisor.chosen_length(1) is None
        said.append(advisor.chosen_length(2))
    first, second = filter(None, said)
    assert "rounds of 15 steps from step 12" in first and "rounds of 75 steps" in second


@pytest.mark.parametrize(
    ("length", "steps", "workers", "warns"),
    [(100, 75, 8, True), (20, 75, 8, True), (20, 160, 8, False), (100, 75, 1, False), (4, 12, 8, False)],
)
def test_a_run_of_few_rounds_is_reported_once(length, steps, workers, warns):
    advisor = Advisor(new_schedule(Settings(length), slots=workers))
    assert ("sync_every='auto'" in (advisor.after_round(workers, last_step=steps) or "")) == warns
    assert advisor.too_few_rounds(steps, workers) is None
