"""The result of a step, and the layers that a step passes through."""

import inspect

import numpy as np
import pytest

import kvstore
from kvstore.local_steps.engine import Engine
from kvstore.local_steps.settings import Settings
from kvstore.local_steps.step_result import StepResult

COUNTED, WRITTEN = StepResult(), StepResult(has_written=True)


def train(store, steps, faulty_at=None, **settings):
    """Return the result of each step, in rounds of three. The weights become NaN in the step `faulty_at`."""
    weights = {"w": np.zeros(4, np.float32)}
    engine = Engine(store, weights, Settings(3, auto_scale=False, **settings))
    results = []
    for step in range(1, steps + 1):
        weights["w"] += np.nan if step == faulty_at else 1
        results.append(engine.take_step(weights))
    engine.finish(weights)
    return results


@pytest.mark.parametrize(("delay", "written_at"), [(0, (3, 6)), (1, (4, 7))])
def test_only_a_step_that_ends_a_round_has_written(delay, written_at):
    expected = [WRITTEN if step in written_at else COUNTED for step in range(1, 8)]
    assert train(kvstore.create("device"), 7, delay=delay) == expected


@pytest.mark.slow
def test_only_the_faulty_worker_was_left_out_and_only_of_one_round(make_job):
    *healthy, faulty = make_job(3, 1).parallel(lambda store: train(store, 6, faulty_at=2 if store.rank == 2 else None))
    assert healthy == [[COUNTED, COUNTED, WRITTEN] * 2] * 2
    assert faulty == [COUNTED, COUNTED, StepResult(has_written=True, was_left_out=True), COUNTED, COUNTED, WRITTEN]


def test_a_push_passes_only_through_the_engine_and_a_fragment(monkeypatch):
    store, classes = kvstore.create("device"), set()
    pushpull_async = type(store).pushpull_async

    def record(*arguments, **keywords):
        frames = (entry.frame for entry in inspect.stack(0) if "/kvstore/local_steps/" in entry.filename)
        classes.update(
            frame.f_code.co_qualname.partition(".")[0] for frame in frames if frame.f_globals is not globals()
        )
        return pushpull_async(*arguments, **keywords)

    monkeypatch.setattr(type(store), "pushpull_async", record)
    train(store, 4)
    assert classes == {"Engine", "Fragment"}
