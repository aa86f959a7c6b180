"""Pairs of workers: valid in every round, fast, fair, and such that all models mix."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import networkx
import numpy as np
import pytest
from numpy.typing import NDArray

from kvstore.server.gossip.matching import Matcher, Pairing

UNKNOWN = np.nan
Matrix = NDArray[np.float64]


def new_matcher(count: int, t_thres: int = 20, variant: str = "bridge", seed: int = 0) -> Matcher:
    matcher = Matcher(seed, t_thres, variant)
    for rank in range(count):
        matcher.join(rank, 0)
    return matcher


def symmetric(upper: Any) -> Matrix:
    upper = np.triu(np.asarray(upper, float), 1)
    return np.asarray(upper + upper.T)


def uniform(count: int, seed: int) -> Matrix:
    return symmetric(5 - np.random.default_rng(seed).uniform(0, 5, (count, count)))


def clusters(sizes: Sequence[int], within: float = 5, between: float = 1) -> Matrix:
    labels = np.repeat(np.arange(len(sizes)), sizes)
    return symmetric(np.where(labels[:, None] == labels, within, between))


def check(pairing: Pairing, members: Sequence[int], speeds: Matrix) -> None:
    """Everybody is in one pair, of workers that reach each other, or idle: the mixing matrix averages."""
    taken = [rank for pair in pairing.pairs for rank in pair]
    assert sorted([*taken, *pairing.idle]) == sorted(members)
    place = {rank: i for i, rank in enumerate(members)}
    assert all(a < b and speeds[place[a], place[b]] != 0 for a, b in pairing.pairs)


def mixing(pairing: Pairing, members: Sequence[int]) -> Matrix:
    place = {rank: i for i, rank in enumerate(members)}
    found = np.eye(len(members))
    for a, b in pairing.pairs:
        first, second = place[a], place[b]
        found[first, first] = found[second, second] = found[first, second] = found[second, first] = 0.5
    return found


@pytest.mark.parametrize("variant", ["bridge", "paper"])
def test_mixing_averages_in_every_round_while_workers_come_and_go(variant: str) -> None:
    rng, matcher = np.random.default_rng(2), Matcher(2, 5, variant)
    speeds = uniform(1200, 2) * (rng.random((1200, 1200)) < 0.9)
    speeds = symmetric(np.where(rng.random((1200, 1200)) < 0.2, UNKNOWN, speeds))
    ranks: list[int] = []
    new = 0
    for round in range(1, 1001):
        if len(ranks) < 3 or (rng.random() < 0.2 and len(ranks) < 20):
            ranks.append(new)
            matcher.join(new, round - 1)
            new += 1
        elif rng.random() < 0.2:
            matcher.leave(ranks.pop(int(rng.integers(len(ranks)))))
        members = [rank for rank in ranks if rng.random() < 0.95]
        links = speeds[np.ix_(members, members)]
        pairing = matcher.pair(round, members, links, 2.5)
        check(pairing, members, links)
        found = mixing(pairing, members)
        assert np.array_equal(found, found.T) and np.array_equal(found @ found, found)
        assert (found.sum(axis=0) == 1).all()


MATRICES = {
    "uniform": (uniform(32, 0), 3),
    "demanding": (uniform(32, 0), 4),
    "halves": (clusters([16, 16]), 3),
    "odd halves": (clusters([15, 15]), 3),
    "slow worker": (clusters([32, 1]), 3),
    "nothing known": (symmetric(np.full((9, 9), UNKNOWN)), 3),
}


@pytest.mark.parametrize("matrix", MATRICES)
@pytest.mark.parametrize("variant", ["bridge", "paper"])
def test_pairs_of_any_window_connect_all_workers(matrix: str, variant: str) -> None:
    (speeds, threshold), t_thres = MATRICES[matrix], 10
    count = len(speeds)
    matcher = new_matcher(count, t_thres, variant, seed=3)
    window: deque[tuple[tuple[int, int], ...]] = deque(maxlen=t_thres * 3 // 2)
    for round in range(1, 151):
        pairing = matcher.pair(round, range(count), speeds, threshold)
        check(pairing, range(count), speeds)
        window.append(pairing.pairs)
        if round >= t_thres + window.maxlen:  # type: ignore[operator]
            graph = networkx.Graph([pair for pairs in window for pair in pairs])
            assert len(graph) == count and networkx.is_connected(graph), f"round {round}"


def test_reconnecting_takes_the_fastest_bridge_and_leaves_the_others_on_fast_links() -> None:
    speeds = clusters([8, 8])
    speeds[3, 12] = speeds[12, 3] = 2
    matcher = new_matcher(16, t_thres=10)
    again = [found for round in range(1, 200) if (found := matcher.pair(round, range(16), speeds, 3)).reconnect]
    assert 15 < len(again) < 25
    for pairing in again:
        slow = [pair for pair in pairing.pairs if speeds[pair] < 5]
        assert (3, 12) in slow and len(slow) == 2, "one bridge, and the two it leaves over"


def test_paper_variant_ignores_speeds_in_reconnect_rounds() -> None:
    speeds, matcher = clusters([8, 8]), new_matcher(16, 10, "paper")
    again = [found for round in range(1, 200) if (found := matcher.pair(round, range(16), speeds, 3)).reconnect]
    assert again and all(speeds[pair] == 1 for pairing in again for pair in pairing.pairs)


@pytest.mark.parametrize("count", [3, 5, 7, 33])
@pytest.mark.parametrize("known", [True, False])
def test_of_an_odd_number_everybody_idles_in_turn(count: int, known: bool) -> None:
    speeds = uniform(count, 1) if known else symmetric(np.full((count, count), UNKNOWN))
    matcher = new_matcher(count)
    idle = [matcher.pair(round, range(count), speeds, 0).idle for round in range(1, 4 * count + 1)]
    for start in range(0, 4 * count, count):
        turns = [rank for ranks in idle[start : start + count] for rank in ranks]
        assert sorted(turns) == list(range(count))


@pytest.mark.parametrize("seed", range(20))
def test_no_more_idle_than_must_and_nobody_twice_running_if_another_can(seed: int) -> None:
    rng = np.random.default_rng(seed)
    count = int(rng.integers(3, 12))
    speeds = symmetric(rng.uniform(0.1, 5, (count, count)) * (rng.random((count, count)) > rng.choice([0, 0.2, 0.5])))
    matcher, idle = new_matcher(count, t_thres=8, seed=seed), set[int]()
    for round in range(1, 41):
        graph = networkx.from_numpy_array(speeds > 0)
        for worker, other in graph.edges:
            graph[worker][other]["weight"] = (worker in idle) + (other in idle)
        best = networkx.max_weight_matching(graph, maxcardinality=True)
        pairing = matcher.pair(round, range(count), speeds, 3)
        assert len(pairing.pairs) == len(best)
        assert len(idle & set(pairing.idle)) == len(idle - {rank for pair in best for rank in pair})
        idle = set(pairing.idle)


def test_a_slow_worker_idles_every_other_round_where_one_must() -> None:
    speeds, matcher = clusters([32, 1]), new_matcher(33)
    slow = [32 in matcher.pair(round, range(33), speeds, 3).idle for round in range(1, 101)]
    assert sum(slow) >= 45 and not any(earlier and later for earlier, later in pairwise(slow))


def test_two_that_cannot_reach_each_other_part_a_pair() -> None:
    speeds = clusters([4, 2])
    speeds[4, 5] = speeds[5, 4] = 0
    matcher = new_matcher(6)
    assert all(matcher.pair(round, range(6), speeds, 3).idle == () for round in range(1, 50))


def test_workers_out_of_reach_mix_among_themselves() -> None:
    speeds, matcher = clusters([3, 4, 1], between=0), new_matcher(8)
    for round in range(1, 60):
        pairing = matcher.pair(round, range(8), speeds, 3)
        check(pairing, range(8), speeds)
        assert pairing.partitioned is True and not pairing.reconnect  # of NumPy no message takes it
        assert len(pairing.idle) == 2 and 7 in pairing.idle


def test_joiners_cause_no_reconnect_round_and_do_not_hide_one_that_is_due() -> None:
    matcher = new_matcher(8, t_thres=10)
    for round in range(1, 101):
        if round % 5 == 0:
            matcher.join(8 + round // 5, round - 1)
        members = [*range(8), *range(9, 9 + round // 5)]
        assert not matcher.pair(round, members, clusters([len(members)]), 3).reconnect
    halves, matcher = clusters([8, 8, 9]), new_matcher(16, t_thres=10)
    reconnects = 0
    for round in range(1, 101):
        if round % 12 == 0:
            matcher.join(15 + round // 12, round - 1)
        count = 16 + round // 12
        reconnects += matcher.pair(round, range(count), halves[:count, :count], 3).reconnect
    assert reconnects >= 8


def test_pairs_follow_from_the_seed_and_the_calls() -> None:
    def run(seed: int) -> list[Pairing]:
        matcher = new_matcher(15, seed=seed)
        return [matcher.pair(round, range(15), uniform(15, 0), 3) for round in range(1, 50)]

    assert run(1) == run(1) != run(2)


@pytest.mark.parametrize("count", [0, 1, 2])
def test_tiny_numbers(count: int) -> None:
    pairing = new_matcher(count).pair(1, range(count), np.zeros((count, count)) + (count == 2), 9)
    assert (pairing.pairs, pairing.idle) == (((0, 1),) if count == 2 else (), (0,) if count == 1 else ())
    assert not pairing.partitioned
