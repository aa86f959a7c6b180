"""What a job of plain loops says about dividing its accumulation."""

import inspect

import pytest

from tests.bindings.torch.local_steps.data.test_divide_accumulation import ADAPTIVE, PINNED, TIMINGS, Loop, each_length
from tests.bindings.torch.local_steps.test_trajectories import LocalSteps, torch

pytestmark = pytest.mark.slow

DEFAULT = inspect.signature(LocalSteps.share_data).parameters["divide_accumulation"].default
HINT = "with share_data(..., divide_accumulation=True)"


def train(make_job, accumulations, timings=TIMINGS, **settings):
    job = make_job(len(accumulations), 1, timings=timings)
    return job.parallel(lambda store: Loop(store, accumulation=accumulations[store.rank], **settings).train())


@each_length
@pytest.mark.parametrize("accumulations", [(8, 1), (1, 8)])
@pytest.mark.costly
def test_a_machine_without_accumulation_stops_the_division(make_job, caplog, accumulations, rounds):
    loops = train(make_job, accumulations, rounds=rounds, epochs=0.3)
    assert [loop.batches for loop in loops] == [[batches] for batches in accumulations]
    assert "they divide" not in caplog.text


def test_the_job_says_that_it_divides_once_that_machine_has_left(make_job, caplog):
    def work(store):
        if store.rank < 2:
            return Loop(store).train().batches
        Loop(store, accumulation=1).train(until=21)
        return store.close()

    assert make_job(3, 1, min_workers=1).parallel(work) == [[4, 2], [4, 2], None]
    assert caplog.text.count("they divide") == 1


def test_the_smallest_accumulation_limits_the_parts(make_job):
    assert train(make_job, (6, 2, 6), epochs=0.3)[0].batches == [3]


def test_a_machine_that_is_too_slow_ends_the_division(make_job):
    first, _ = train(make_job, (4, 4), {"step": [1, 6]}, rounds=PINNED | {"balance": True})
    assert first.batches == [2, 4]


@each_length
@pytest.mark.costly
def test_the_hint_has_the_gain_that_opting_in_gives(make_job, caplog, rounds):
    kept, divided = (train(make_job, (8, 4, 4), divide=divide, rounds=rounds)[0] for divide in (DEFAULT, True))
    assert (kept.local.steps, divided.local.steps) == (50, 100)
    assert caplog.text.count(HINT) == 1
    assert "these 3 machines would take up to 2 times as many optimizer steps" in caplog.text


@pytest.mark.parametrize(
    ("accumulations", "settings"),
    [
        ((4, 4), {"divide": False}),
        ((4, 1), {}),
        ((4, 4), {"rounds": PINNED | {"outer_lr": 0.7}}),
        ((4, 4), {"rounds": ADAPTIVE | {"auto_scale": False}}),
        ((4, 4), {"rounds": ADAPTIVE, "optimizer": torch.optim.SGD}),
    ],
)
@pytest.mark.costly
def test_no_hint_is_given_if_it_was_declined_or_would_gain_nothing(make_job, caplog, accumulations, settings):
    train(make_job, accumulations, epochs=0.3, **{"divide": DEFAULT} | settings)
    assert HINT not in caplog.text
