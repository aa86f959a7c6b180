"""The fragments of a model that the job splits by itself."""

from collections import Counter

import numpy as np
import pytest

import kvstore
from kvstore.local_steps.rounds.assignment import even_split, fragment_of

LORA_BLOCK = [4096] * 11 + [11008] * 3


def largest_share(sizes, seed):
    totals = Counter()
    for key, size in sizes.items():
        totals[fragment_of(key, 3, seed)] += size
    return max(totals.values()) / totals.total()


@pytest.mark.parametrize("blocks", [1, 2, 8, 32])
@pytest.mark.parametrize("name", [int, str, "model.layers.{}.lora.weight".format])
def test_the_fragments_of_an_adapter_are_even(blocks, name):
    sizes = {name(index): size for index, size in enumerate(blocks * LORA_BLOCK)}
    split = even_split(sizes, 3)
    assert split.largest_share == largest_share(sizes, split.seed) < 0.36
    assert even_split(dict(reversed(sizes.items())), 3) == split


@pytest.mark.parametrize(("sizes", "first"), [([3, 3, 2], 2), ([9, 9, 1], 9)])
def test_the_first_fragment_is_the_smallest_unless_that_is_tiny(sizes, first):
    seed = even_split(dict(enumerate(sizes)), 3).seed
    assert sum(size for key, size in enumerate(sizes) if fragment_of(key, 3, seed) == 0) == first


def test_one_large_array_limits_the_split():
    assert even_split({"embedding": 900, "a": 50, "b": 50}, 3).largest_share == 0.9
    assert even_split({}, 3).largest_share == 0


@pytest.mark.slow
def test_a_job_splits_evenly(make_job):
    sizes = {str(index): size for index, size in enumerate(2 * LORA_BLOCK)}
    assert largest_share(sizes, seed=0) > 0.45

    def train(store):
        weights = {key: np.zeros(size, np.float32) for key, size in sizes.items()}
        local = kvstore.LocalSteps(store, weights, "auto", compression_params=None)
        for _ in range(90):
            local.step(weights)
        local.finish(weights)
        return local.sync_every

    assert make_job(2, 1, timings={"step": 1, "exchange": 8}).parallel(train) == [9, 9]
