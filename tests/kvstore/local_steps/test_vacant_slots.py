"""An elastic job with vacant slots refuses a script that may have sharded its data by `num_workers`."""

import numpy as np
import pytest

import kvstore

pytestmark = pytest.mark.slow

ELASTIC = {"max_workers": 3, "initial_workers": 2, "min_workers": 1}


def take_local_steps(store, after_first=lambda: None):
    weights = {"w": np.zeros(1, np.float32)}
    local = kvstore.LocalSteps(store, weights, 2, outer_merge="mean", compression_params=None)
    for _ in range(3):
        weights["w"] += 1
        local.step(weights)
        after_first()
    return local.finish(weights)["w"].item()


def push(store, after_first=lambda: None):
    store.init("w", np.zeros(1, np.float32))
    for _ in range(3):
        total = store.pushpull("w", np.full(1, 1.5, np.float32))
        after_first()
    return total.item()


@pytest.mark.parametrize("train", [take_local_steps, push])
def test_a_script_that_has_read_num_workers_is_refused(make_job, train):
    def work(store):
        assert store.num_workers == 3
        with pytest.raises(kvstore.ConfigError, match="vacant slots"):
            train(store)

    make_job(3, 1, **ELASTIC).parallel(work)


@pytest.mark.parametrize("train", [take_local_steps, push])
def test_a_script_may_read_the_other_counts_and_once_it_trains_num_workers(make_job, train):
    def work(store):
        assert (store.num_slots, len(store.workers)) == (3, 2)
        return train(store, after_first=lambda: store.num_workers)

    assert make_job(3, 1, **ELASTIC).parallel(work) == [3, 3]
