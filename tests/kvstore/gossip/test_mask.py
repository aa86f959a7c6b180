"""Masks of gossip rounds: the recorded vector, the statistics, both ends equal."""

from __future__ import annotations

import numpy as np
import pytest

from kvstore.gossip.mask import masks, round_seed, selected


def test_positions_are_the_recorded_ones() -> None:
    found = selected(1, 5, 0, 7_025_886, 100)
    assert found[:10].tolist() == [60, 161, 210, 219, 296, 347, 354, 403, 485, 514]
    assert found.dtype == np.int64 and (len(found), int(found.sum())) == (69_870, 245_040_845_494)


def test_the_seed_of_a_round_is_the_recorded_one() -> None:
    # splitmix64(0) is the first output of the published generator from state 0, splitmix64(seed ^ splitmix64(round)).
    assert round_seed(0xE220A8397B1DCDAF, 0) == 0xE220A8397B1DCDAF
    assert len({round_seed(seed, round) for seed in range(30) for round in range(30)}) == 900


@pytest.mark.parametrize("c", [2, 10, 100])
def test_every_element_is_selected_once_in_c_rounds_independently(c: int) -> None:
    size, rounds = 500, 4000
    taken = np.zeros((rounds, size), bool)
    for round in range(rounds):
        taken[round, masks(7, round, [size], c)[0]] = True
    share, deviation = 1 / c, np.sqrt((1 - 1 / c) / c / rounds)
    assert abs(taken.mean() - share) < 5 * deviation / np.sqrt(size)
    assert np.abs(taken.mean(axis=0) - share).max() < 5 * deviation, "an element is preferred"
    neighbours = (taken[:, 1:] & taken[:, :-1]).mean()
    assert neighbours == pytest.approx(share**2, abs=5 * share / np.sqrt(rounds * size))


def test_positions_ascend_and_stay_inside_whatever_the_size() -> None:
    for size in [*range(12), 99, 100, 101, 10_000]:
        for round in range(20):
            found = selected(3, round, 1, size, 3)
            assert (np.diff(found) > 0).all() and not ((found < 0) | (found >= size)).any()
            longer = selected(3, round, 1, size + 50, 3)
            assert np.array_equal(found, longer[longer < size]), "the size must not change which are selected"


def test_arrays_rounds_and_seeds_have_masks_of_their_own() -> None:
    drawn = [masks(seed, round, [5000, 5000], 10) for seed in (1, 2) for round in (1, 2)]
    assert len({mask.tobytes() for both in drawn for mask in both}) == 8


def test_small_arrays_and_c_of_one_are_whole() -> None:
    found = masks(1, 1, [255, 256, 0], 100, dense_below=256)
    assert np.array_equal(found[0], np.arange(255)) and 0 < len(found[1]) < 20 and len(found[2]) == 0
    assert [mask.tolist() for mask in masks(1, 1, [3, 1], 1)] == [[0, 1, 2], [0]]
