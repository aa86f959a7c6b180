"""A loop over arrays is refused if several workers train on the same batches."""

import numpy as np
import pytest

import kvstore
from kvstore.config import ALLOW_SAME_BATCHES

pytestmark = pytest.mark.slow

SETTINGS = pytest.mark.parametrize(
    "settings",
    [{"sync_every": 100}, {"sync_every": 1}, {"sync_every": 5, "delay": 3}],
    ids=["one round", "every step", "in flight at the end"],
)


@pytest.fixture(autouse=True)
def refuse_same_batches(monkeypatch):
    monkeypatch.delenv(ALLOW_SAME_BATCHES, raising=False)


def train(store, seed, settings):
    random = np.random.default_rng(seed)
    weights = {"layer": {"w": np.ones((8, 8), np.float32), "b": np.zeros((), np.float32)}}
    local = kvstore.LocalSteps(store, weights, **settings)
    for _ in range(6):
        weights["layer"]["w"] -= 0.01 * random.standard_normal((8, 8), np.float32)
        local.step(weights)
    local.finish(weights)
    return local.steps


@SETTINGS
def test_all_workers_refuse_a_job_in_which_two_have_the_same_batches(make_job, settings):
    def work(store):
        with pytest.raises(kvstore.ConfigError, match="workers 0, 2 sent identical updates"):
            train(store, store.rank % 2, settings)

    make_job(3).parallel(work)


@SETTINGS
def test_workers_with_their_own_batches_train(make_job, settings):
    assert make_job(2).parallel(lambda store: train(store, store.rank, settings)) == [6, 6]


def test_the_variable_allows_the_same_batches(make_job, monkeypatch):
    monkeypatch.setenv(ALLOW_SAME_BATCHES, "1")
    assert make_job(2).parallel(lambda store: train(store, 0, {"sync_every": 100})) == [6, 6]
