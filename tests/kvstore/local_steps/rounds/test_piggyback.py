"""A `Piggyback` that is attached to `LocalSteps`; real stores, in threads."""

import numpy as np
import pytest

import kvstore
from kvstore.errors import ConfigError
from kvstore.piggyback import Piggyback


@pytest.mark.slow
@pytest.mark.parametrize("schedule", [{}, {"delay": 3}, {"delay": 3, "fragments": 2}], ids=str)
def test_all_ranks_read_all_rows_once_the_round_has_ended(make_job, schedule):
    def train(store):
        weights = {name: np.zeros(4, np.float32) for name in "ab"}
        local = kvstore.LocalSteps(store, weights, sync_every=4, **schedule)
        table = Piggyback("steps", (store.num_workers, 2))
        local.attach(table)
        results = {}
        while local.steps < 11:
            table.own[store.rank] = store.rank + 1, local.steps + 1
            local.step(weights)
            results[local.steps] = table.result.tolist()
        local.finish(weights)
        return results

    for results in make_job(2, 1).parallel(train):
        for step, result in results.items():
            sent_at = (step - schedule.get("delay", 0)) // 4 * 4
            if sent_at > 0:
                assert result == [[1, sent_at], [2, sent_at]]
            else:
                assert result == [[0, 0], [0, 0]]


def test_a_table_is_attached_once_and_before_the_first_step():
    weights = {"w": np.zeros(4, np.float32)}
    local = kvstore.LocalSteps(kvstore.create("device"), weights)
    local.attach(rider=Piggyback("first", (1,)))
    with pytest.raises(ConfigError, match="takes one first"):
        local.attach(Piggyback("first", (1,)))
    local.step(weights)
    with pytest.raises(ConfigError, match="before the first step"):
        local.attach(Piggyback("second", (1,)))


@pytest.mark.slow
def test_a_store_that_averages_does_not_divide_the_table(make_job):
    def train(store):
        weights = {"w": np.zeros(4, np.float32)}
        local = kvstore.LocalSteps(store, weights, sync_every=1)
        table = Piggyback("odd", (store.num_workers, 1))
        local.attach(table)
        table.own[store.rank] = 7
        local.step(weights)
        return table.result.tolist()

    assert make_job(2, 1, average=True).parallel(train) == [[[7], [7]]] * 2
