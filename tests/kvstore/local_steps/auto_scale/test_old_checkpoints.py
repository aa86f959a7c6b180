"""A job resumes from each format of the stored agreement, and follows the scaling rule on workers and servers."""

import json

import pytest

from kvstore.local_steps.auto_scale.division import StepSize
from tests.kvstore.local_steps.auto_scale.recorded_jobs import server_step
from tests.kvstore.local_steps.auto_scale.test_division import Job
from tests.kvstore.local_steps.schedules import initial_rows

MACHINES = 8
STEP = 36

WITHOUT_GAIN = {
    "0.6": '{"format":1,"agreement":[36,3,3,0,0,0,2]}',
    "0.7": '{"format":2,"agreement":[36,3,3,0,0,0,2,1,3500,1000,1000,1000]}',
    "0.8": '{"format":3,"agreement":[36,3,3,0,0,0,2,2,3500,1000,1000,1000,17]}',
    "0.6, saved by 0.10": '{"format":4,"agreement":[36,3,3,0,0,0,2,0,3500,1000,1000,1000,0,1000,0,0]}',
    "0.8, saved by 0.10": '{"format":4,"agreement":[36,3,3,0,0,0,2,2,3500,1000,1000,1000,17,1000,0,0]}',
}
"""The checkpoints of jobs that never had a gain, by the release that began them. None divides its accumulation."""
each_release = pytest.mark.parametrize("text", WITHOUT_GAIN.values(), ids=WITHOUT_GAIN)


def resumed(text, accumulation=1):
    """Return a job that has resumed from this text, which only rank 0 has read."""
    job = Job(MACHINES, accumulation)
    table = initial_rows(job.schedules[0], text)
    for schedule in job.schedules:
        schedule.move_to(STEP)
        schedule.tables.rows.table[:] = table
        schedule.after_round()
        schedule.auto.start_division(MACHINES, StepSize(accumulation))
    return job


def factors(job):
    """Return the factor of the learning rate, the power of beta1 and the outer momentum, on which all must agree."""
    (scaling,) = {schedule.scaling for schedule in job.schedules}
    return round(scaling.lr_factor, 3), scaling.beta1_power, round(scaling.outer_momentum, 3)


def server_momentum(job):
    """Return the outer momentum that a server derives from the workers' pushes of the last round."""
    return server_step([schedule.work(schedule.length) for schedule in job.schedules]) - 1


@each_release
def test_a_job_without_a_gain_starts_with_the_factors_of_a_new_job(text):
    job = resumed(text)
    assert factors(job) == factors(Job(MACHINES, 1)) == (1, 8, 0.5)
    assert server_momentum(job) == pytest.approx(0.5)


@each_release
def test_a_low_rate_is_raised_only_once_two_rounds_can_be_compared(text):
    job = resumed(text)
    job.round(agree=True, rate=1e-4)
    assert factors(job) == (1, 8, 0.5)
    job.round(agree=True, rate=1e-4)
    assert factors(job) == (4, 8, 0.5)


@pytest.mark.parametrize(
    "text",
    [
        pytest.param('{"format":1,"agreement":[36,9,9,0,0,0,2]}', id="0.6, which begins to divide"),
        pytest.param('{"format":2,"agreement":[36,9,9,0,0,0,2,1,3500,8000,8000,8000]}', id="0.7"),
        pytest.param('{"format":3,"agreement":[36,9,9,0,0,0,2,2,3500,8000,8000,8000,17]}', id="0.8"),
    ],
)
def test_a_job_that_divides_its_accumulation_gets_the_factors_of_its_parts(text):
    job = resumed(text, accumulation=8)
    assert factors(job) == (0.354, 8, 0.5)
    assert job.round(agree=True) == (8, 9)
    assert server_momentum(job) == pytest.approx(0.5)


@pytest.mark.parametrize(("parts", "factor"), [(1, 2.9), (4, 2.9 / 4**0.6)])
def test_a_job_of_format_4_keeps_the_factor_of_its_learning_rate(parts, factor):
    agreement = [36, 3, 3, 0, 0, 0, 1, 3, 1500, *[1000 * parts] * 3, 0, 2900, 961656599, 1]
    job = resumed(json.dumps({"format": 4, "agreement": agreement}), accumulation=parts)
    assert factors(job) == pytest.approx((factor, 8, 0.5), abs=2e-3)


def test_a_job_with_a_gain_keeps_it():
    job = resumed('{"format":5,"agreement":[36,3,3,0,0,0,1,1000,1000,0,2900,961656599],"direction":null}')
    assert factors(job) == (2.9, 8, 0.5)


def test_a_resumed_job_saves_the_current_format():
    (text,) = resumed(WITHOUT_GAIN["0.8"]).schedules[0].auto.user_state().values()
    agreement = [36, 3, 3, 0, 0, 0, 2, 1000, 1000, 17, 1000, 0]
    assert json.loads(text) == {"format": 5, "agreement": agreement, "direction": None}
