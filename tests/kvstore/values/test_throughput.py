"""The multiple of the fastest machine's throughput, from known step times."""

import pytest

from kvstore.values.throughput import ThroughputMeter, multiple_of_fastest


def multiple(steps, job_samples, wait=0.0):
    """Each step is its samples, its seconds, and whether the worker was alone. The job had 1000 samples before."""
    meter, now = ThroughputMeter(), 0.0
    for step, (samples, seconds, is_alone) in enumerate(steps):
        now += seconds
        meter.note_step(step, samples, seconds, is_alone, now)
        meter.note_round(1000 + step)
    meter.note_finish(1000 + job_samples, now + wait)
    meter.note_finish(1000 + job_samples, now + 500)
    found = multiple_of_fastest([meter.read()])
    return found and pytest.approx(found[0])


def test_waiting_counts_and_the_start_up_does_not():
    assert multiple([(1, 60, False)] + [(1, 1, False)] * 9, 40, wait=6) == 40 / 16


def test_one_machine_would_evaluate_no_more_often():
    assert multiple([(1, 1, False)] * 9 + [(1, 11, False)], 40) == (40 + 10) / 20


def test_the_extra_optimizer_steps_of_a_division_are_no_gain():
    assert multiple([(4, 5, False)] * 5 + [(1, 2, False)] * 20, 160) == 200 / 65


def test_workers_that_share_a_processor_gain_nothing():
    assert multiple([(1, 1, True)] * 5 + [(1, 2, False)] * 20, 45) == 1


def test_a_few_steps_give_no_figure():
    assert multiple([(1, 1, False)] * 4, 8) is None
