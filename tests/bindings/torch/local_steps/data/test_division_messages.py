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
def test_a_machine_without_accumulation_is_named(make_job, caplog, accumulations, rounds):
    loops = train(make_job, accumulations, rounds=rounds, epochs=0.3)
    assert [loop.batches for loop in loops] == [[batches] for batches in accumulations]
    assert caplog.text.count("cannot divide its accumulation of 8 batches") == 1 and "they divide" not in caplog.text
    assert f"on worker {accumulations.index(1)}, a step has only one batch" in caplog.text


def test_the_job_says_that_it_divides_once_that_machine_has_left(make_job, caplog):
    def work(store):
        if store.rank < 2:
            return Loop(store).train().batches
        Loop(store, accumulation=1).train(until=21)
        return store.close()

    assert make_job(3, 1, min_workers=1).parallel(work) == [[4, 2], [4, 2], None]
    before, after = caplog.text.split("on worker 2, a step has only one batch")
    assert (before.count("they divide"), after.count("they divide")) == (0, 1)


def test_a_machine_that_limits_the_parts_is_named(make_job, caplog):
    assert train(make_job, (6, 2, 6), epochs=0.3)[0].batches == [3]
    assert caplog.text.count("at most 2 parts, because a step has only 2 batches on worker 1.") == 1


def test_a_machine_that_is_too_slow_is_named(make_job, caplog):
    first, _ = train(make_job, (4, 4), {"step": [1, 3]}, rounds=PINNED | {"balance": True})
    _, after = caplog.text.split("cannot divide its accumulation: the steps of worker 1 add only 33 %")
    assert first.batches == [2, 4] and "they divide" not in after


@each_length
@pytest.mark.costly
def test_the_hint_has_the_gain_that_opting_in_gives(make_job, caplog, rounds):
    kept, divided = (train(make_job, (8, 4, 4), divide=divide, rounds=rounds)[0] for divide in (DEFAULT, True))
    assert (kept.local.steps, divided.local.steps) == (50, 100)
    assert caplog.text.count(HINT) == 1 and "cannot divide" not in caplog.text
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
    assert HINT not in caplog.text and "cannot divide" not in caplog.text
