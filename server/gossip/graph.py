"""Graph algorithms on matrices of workers: connected components ("parts"), spanning trees, matchings and shuffles."""

from __future__ import annotations

from enum import IntEnum

import numpy as np
import rustworkx
from numpy.typing import NDArray

from kvstore.gossip.mask import round_seed

_BLOCK = 64
"""The approximate maximum number of vertices that are matched at once."""


class ShufflePurpose(IntEnum):
    """The use of a random order. Orders drawn in one round for different purposes are independent."""

    PAIRS = 1
    PROBES = 2


def shuffled(seed: int, round: int, purpose: ShufflePurpose, count: int) -> NDArray[np.intp]:
    """Return a random permutation of `range(count)` that depends only on the arguments, not on NumPy's version."""
    words = np.random.Philox(counter=[0, 0, purpose, round], key=[round_seed(seed, round), 0])
    return np.argsort(words.random_raw(count), kind="stable")


def connected_components(adjacent: NDArray[np.bool_]) -> NDArray[np.intp]:
    """Label the connected components of a graph, given its adjacency matrix of shape (n, n).

    The result has shape (n,). Components are numbered 0, 1, ... in the order of their first vertices.
    """
    labels = np.full(len(adjacent), -1)
    component = 0

    # Search breadth-first from the first unlabelled vertex, until its component is complete.
    while (unlabelled := np.flatnonzero(labels < 0)).size:
        frontier = unlabelled[:1]
        while frontier.size:
            labels[frontier] = component
            frontier = np.flatnonzero(adjacent[frontier].any(axis=0) & (labels < 0))
        component += 1
    return labels


def spanning_forest(weights: NDArray[np.float64]) -> list[tuple[int, int]]:
    """Return the edges of a maximum spanning tree of each connected component, by Prim's algorithm.

    Args:
        weights: A symmetric matrix of shape (n, n), with 0 where there is no edge.
    """
    # For each vertex outside the forest: the weight of its heaviest edge into the forest, and that edge's other end.
    best = np.zeros(len(weights))
    nearest = np.zeros(len(weights), np.intp)
    outside = np.ones(len(weights), bool)
    edges = []

    # Add the vertex with the heaviest edge into the forest. One without such an edge starts a new tree.
    for _ in range(len(weights)):
        vertex = int(np.where(outside, best, -1).argmax())
        outside[vertex] = False
        if best[vertex] > 0:
            edges.append((int(nearest[vertex]), vertex))
        closer = outside & (weights[vertex] > best)
        best[closer] = weights[vertex, closer]
        nearest[closer] = vertex
    return edges


def fast_tree(speeds: NDArray[np.float64]) -> dict[int, int]:
    """Return the parent of each vertex except the root, 0, in a tree that uses a slow link only where it must.

    This is Prim's algorithm, in which links count as equal if they are at least half as fast as the best. Equal links
    give a binary tree, so that noise in the speeds makes neither a chain nor a star.
    """
    parents: dict[int, int] = {}

    # `best` is each vertex's fastest link into the tree, and `fast_enough` half of the fastest among them.
    best = speeds[0]
    children = np.zeros(len(speeds), np.intp)
    outside = np.arange(len(speeds)) > 0

    while outside.any():
        fast_enough = best[outside].max() / 2
        vertex = int((outside & (best >= fast_enough)).argmax())

        # Among the parents with a fast enough link, take the first that has fewer than two children, if there is one.
        inside = np.array([0, *parents])
        candidates = inside[speeds[vertex, inside] >= fast_enough]
        parents[vertex] = int(candidates[(children[candidates] // 2).argmin()])
        children[parents[vertex]] += 1
        outside[vertex] = False
        best = np.maximum(best, speeds[vertex])
    return parents


def blocks(vertices: NDArray[np.intp]) -> list[NDArray[np.intp]]:
    """Cut a list of vertices into blocks that are matched separately, because a matching takes cubic time.

    The blocks are consecutive slices of `vertices`, each with at most about `_BLOCK` entries.

    The blocks have about the same length. Only the last may have an odd length, so at most one vertex is left over.
    """
    # The length is even, and just above an equal share.
    length = 2 * (len(vertices) // (2 * (len(vertices) // _BLOCK + 1)) + 1)
    return np.split(vertices, range(length, len(vertices), length))


def heaviest_matching(weights: NDArray[np.int64]) -> NDArray[np.intp]:
    """Return the heaviest among the matchings with the most edges, as an array of shape (edges, 2).

    Ties are broken by the order of the vertices, so shuffle them first.

    Args:
        weights: A symmetric matrix, with 0 where there is no edge.
    """
    graph = rustworkx.PyGraph.from_adjacency_matrix(weights.astype(np.float64), null_value=0.0)
    matching = rustworkx.max_weight_matching(graph, max_cardinality=True, weight_fn=int)

    # The library returns a set, whose edges may point either way.
    ordered = sorted((min(edge), max(edge)) for edge in matching)
    return np.array(ordered, np.intp).reshape(-1, 2)
