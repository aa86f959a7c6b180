"""Each invariant of the soak notices its fault in a made-up run."""

from itertools import cycle, islice

import pytest

from scripts.tools.spot.checks import Outcome, violations
from scripts.tools.spot.history import History, Record
from scripts.tools.spot.plan import BATCH_SIZE, LEARNING_RATE, SAMPLES, Event, Plan

STEPS = SAMPLES // (2 * BATCH_SIZE)


def one_epoch(run=0, first_step=0):
    """The steps of two machines."""
    samples = cycle(range(SAMPLES))
    records = [
        Record(
            "step", machine, machine, run, step, LEARNING_RATE * (1 - step / STEPS), list(islice(samples, BATCH_SIZE))
        )
        for step in range(STEPS)
        for machine in (0, 1)
    ]
    return records[2 * first_step :]


@pytest.fixture
def check(tmp_path):
    def check(records, events=(), **fields):
        history = History(tmp_path)
        for record in records:
            record.append_to(tmp_path)
        history.update()
        sound = {"exit_codes": {0: 0, 1: 0}, "models": {0: ("a", 0.5), 1: ("a", 0.5)}}
        return violations(Outcome(Plan("bare", (1, 1), 1, events), history, **sound | fields))

    return check


def test_a_sound_run_with_a_restart_and_a_joiner_passes(check):
    discarded = Record("step", 2, 2, 1, step=0, rate=1.0, samples=[0])
    steady = [(seconds, 100.0 + min(seconds, 50)) for seconds in range(0, 300, 5)]
    assert check([*one_epoch()[:100], discarded, *one_epoch(run=1, first_step=40)], memory={"server": steady}) == []


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"exit_codes": {0: 0, 1: 3}}, "machine 1 exited with 3"),
        ({"restarts": 1}, "restarted the job 1 times, but lost 0 servers"),
        ({"models": {0: ("a", 0.5), 1: ("b", 0.5)}}, "did not save one model"),
        ({"models": {}}, "did not save one model"),
        ({"models": {0: ("a", 1.0)}}, "1.00 times the loss"),
        ({"models": {0: ("a", float("nan"))}}, "nan times the loss"),
        ({"events": (Event("huge", 1, 0.5),)}, "machines [1] were faulty, but rounds left out []"),
        ({"memory": {"server": [(seconds, 100.0 + seconds) for seconds in range(0, 300, 5)]}}, "server grew from"),
    ],
)
def test_a_wrong_result_is_noticed(check, fields, expected):
    [violation] = check(one_epoch(), **fields)
    assert expected in violation


def test_samples_that_a_restart_undid_must_be_trained_on_again(check):
    resumed = one_epoch(run=1, first_step=40)
    resumed[0].samples = resumed[1].samples
    assert check(one_epoch()[:100] + resumed) == ["4 samples were trained on fewer than 1 times, one of them 0 times"]


def test_samples_that_a_lost_worker_has_not_sent_must_be_trained_on_again(check):
    records = one_epoch()
    for record in records[2 * 42 + 1 :: 2]:  # machine 1 is lost after two steps of a round, and another takes over
        record.machine = record.pid = 2
    assert check(records) == ["8 samples were trained on fewer than 1 times, one of them 0 times"]


def test_machines_that_each_train_on_all_samples_are_noticed(check):
    records = one_epoch()
    for first, second in zip(records[::2], records[1::2], strict=True):
        first.samples = second.samples = first.samples + second.samples
    assert check(records) == ["1200 samples more than 1 epochs were trained on; 120 are allowed"]


def test_the_first_step_after_a_restart_needs_the_rate_of_the_job(check):
    resumed = one_epoch(run=1, first_step=40)
    resumed[1].rate *= 1.01
    [violation] = check(one_epoch()[:100] + resumed)
    assert "differ in 1 steps, first in step 40 of run 1" in violation


@pytest.mark.parametrize(("speed", "expected"), [(0.9, "the last step has 10.6%"), (1.5, "of the training left")])
def test_a_schedule_that_does_not_end_with_the_job_is_noticed(check, speed, expected):
    records = one_epoch()
    for record in records:
        record.rate = LEARNING_RATE * max(1 - speed * record.step / STEPS, 0)
    assert expected in check(records)[0]
