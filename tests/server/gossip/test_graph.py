"""Graphs of workers, compared with networkx."""

from __future__ import annotations

import networkx
import numpy as np
import pytest
from numpy.typing import NDArray

from kvstore.server.gossip.graph import (
    ShufflePurpose,
    blocks,
    connected_components,
    fast_tree,
    heaviest_matching,
    shuffled,
    spanning_forest,
)


def random_graph(rng: np.random.Generator, count: int) -> NDArray[np.bool_]:
    """Of any density, often with lonely vertices and several parts."""
    upper = np.triu(rng.random((count, count)) < rng.uniform(0, min(1, 6 / max(count, 1))), 1)
    upper[:, rng.random(count) < 0.1] = False
    return np.asarray(upper | upper.T)


def check_matching(graph: NDArray[np.bool_], edges: NDArray[np.intp]) -> None:
    """It is one, and none has more edges."""
    assert len(set(edges.ravel().tolist())) == edges.size, "a vertex is in two edges"
    assert all(graph[rank, other] for rank, other in edges)
    assert len(edges) == len(networkx.max_weight_matching(networkx.from_numpy_array(graph), maxcardinality=True))


@pytest.mark.parametrize("seed", range(20))
def test_matchings_have_as_many_edges_as_the_best(seed: int) -> None:
    rng = np.random.default_rng(seed)
    for _ in range(20):
        graph = random_graph(rng, int(rng.integers(0, 40)))
        check_matching(graph, heaviest_matching(graph.astype(int)))


@pytest.mark.parametrize("count", [127, 128, 129, 130, 257])
@pytest.mark.parametrize("density", [0.01, 0.3])
def test_matchings_of_large_graphs_are_maximal(count: int, density: float) -> None:
    upper = np.triu(np.random.default_rng(count).random((count, count)) < density, 1)
    graph = upper | upper.T
    check_matching(graph, heaviest_matching(graph.astype(int)))


def test_the_heaviest_of_the_maximum_matchings_is_taken() -> None:
    path = np.array([[0, 1, 0, 0], [1, 0, 1, 0], [0, 1, 0, 1], [0, 0, 1, 0]], bool)
    weights = np.where(path, 1, 0)
    weights[1, 2] = weights[2, 1] = 100
    assert heaviest_matching(weights).tolist() == [[0, 1], [2, 3]], "fewer edges were taken"
    square = path.copy()
    square[0, 3] = square[3, 0] = True
    assert heaviest_matching(weights + square).tolist() == [[0, 3], [1, 2]]


def test_blocks_are_even_but_for_the_last_and_none_is_small() -> None:
    for count in range(1200):
        found = blocks(np.arange(count))
        assert np.array_equal(np.concatenate(found), np.arange(count))
        lengths = [len(block) for block in found]
        assert all(length % 2 == 0 for length in lengths[:-1]) and max(lengths) <= 66
        assert lengths[-1] >= 20 or len(lengths) == 1


@pytest.mark.parametrize("seed", range(20))
def test_parts_are_the_connected_components(seed: int) -> None:
    graph = random_graph(np.random.default_rng(seed), 25)
    labels = connected_components(graph)
    expected = {frozenset(part) for part in networkx.connected_components(networkx.from_numpy_array(graph))}
    assert {frozenset(np.flatnonzero(labels == part).tolist()) for part in range(labels.max() + 1)} == expected


@pytest.mark.parametrize("seed", range(20))
def test_spanning_trees_are_as_heavy_as_the_best(seed: int) -> None:
    rng = np.random.default_rng(seed)
    upper = np.triu(random_graph(rng, 25) * rng.uniform(1, 9, (25, 25)))
    weights = upper + upper.T
    graph = networkx.from_numpy_array(weights)
    best = networkx.maximum_spanning_tree(graph)
    edges = spanning_forest(weights)
    assert len(edges) == best.number_of_edges()
    assert sum(weights[edge] for edge in edges) == pytest.approx(best.size(weight="weight"))


def test_orders_are_the_recorded_ones() -> None:
    assert shuffled(1, 2, ShufflePurpose.PAIRS, 8).tolist() == [0, 2, 5, 4, 3, 7, 6, 1]
    assert shuffled(1, 2, ShufflePurpose.PROBES, 8).tolist() == [7, 6, 3, 2, 1, 5, 4, 0]
    assert shuffled(1, 2, ShufflePurpose.PAIRS, 0).size == 0


def test_links_of_about_one_speed_give_a_binary_tree() -> None:
    speeds = np.random.default_rng(0).uniform(1.0, 1.9, (20, 20))
    assert fast_tree(np.minimum(speeds, speeds.T)) == {child: (child - 1) // 2 for child in range(1, 20)}


def test_a_tree_goes_around_a_dead_link_and_leaves_nobody_out() -> None:
    speeds = np.array([[0, 0, 5, 0], [0, 0, 1, 0], [5, 1, 0, 0], [0, 0, 0, 0]], np.float64)
    assert fast_tree(speeds) == {2: 0, 1: 2, 3: 0}
