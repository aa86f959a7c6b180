"""Training with `LocalSteps` that ends between two rounds, and the step count of a resumed job."""

import numpy as np
import pytest

import kvstore
from kvstore.checkpoint.periodic import latest_whole, resume_text
from tests.kvstore.conftest import make_job, wait_for_snapshot
from tests.kvstore.local_steps.test_diloco import advance, start

__all__ = ["make_job"]

pytestmark = pytest.mark.slow


def train_until(local, weights, total):
    while local.steps < total:
        advance(weights, local.kvstore.rank, local.steps)
        local.step(weights)


def listed(weights):
    return [array.tolist() for array in weights.values()]


def test_the_last_round_is_the_mean_and_happens_once(make_job):
    def train(store):
        weights = start()
        local = kvstore.LocalSteps(store, weights, 6, outer_merge="mean", compression_params=None)
        train_until(local, weights, 6)
        local.finish(weights)
        assert store.round == 1, "the workers have the same weights after a round"
        train_until(local, weights, 8)
        own = weights["w"].copy()
        local.finish(local.finish(weights))
        assert (store.round, local.steps) == (2, 8)
        return own, weights["w"]

    (first, result), (second, same) = make_job(2, 1).parallel(train)
    np.testing.assert_allclose(result, (first + second) / 2, atol=1e-6)
    assert result.tolist() == same.tolist() != first.tolist()


@pytest.mark.parametrize("settings", [{"delay": 4}, {"fragments": 2}, {"fragments": 2, "delay": 2, "balance": True}])
def test_workers_end_with_the_same_weights_and_can_continue(make_job, settings):
    """With `balance`, rank 1 takes two steps per round, and so passes the second fragment's turn at step 13."""

    def train(store):
        weights, found = start(), []
        local = kvstore.LocalSteps(store, weights, 6, outer_momentum=0.5, **settings)
        for total in 13, 24, 28:
            train_until(local, weights, total)
            found.append(listed(local.finish(weights)))
        return found

    first, second = make_job(2, 1, timings={"step": [1, 3]}).parallel(train)
    assert first == second
    assert first[0] != first[1] != first[2]


def test_the_step_count_survives_a_short_round_and_another_interval(make_job, tmp_path):
    def train(store):
        weights = start()
        local = kvstore.LocalSteps(store, weights, 6)
        train_until(local, weights, 8)
        local.finish(weights)
        store.user_state = {"epoch": 1}
        train_until(local, weights, 18)
        wait_for_snapshot(store)

    def resume(store):
        return store.joined_at, kvstore.LocalSteps(store, start(), 100).steps, store.user_state

    make_job(2, 1, checkpoint_dir=str(tmp_path), checkpoint_every=3).parallel(train)
    assert make_job(2, 1, resume=resume_text(latest_whole(tmp_path))).parallel(resume) == [(3, 12, {"epoch": 1})] * 2
