"""Graphs of workers as matrices: connected components ("parts"), spanning trees, matchings, and seeded shuffles."""

from __future__ import annotations

from enum import IntEnum

import numpy as np
import rustworkx
from numpy.typing import NDArray

from kvstore.gossip.mask import round_seed

_BLOCK = 64
"""At most about this many vertices are matched at once."""


class Purpose(IntEnum):
    """What an order is drawn for; orders of one round for different purposes have nothing in common."""

    PAIRS = 1
    PROBES = 2


def shuffled(seed: int, round: int, purpose: Purpose, count: int) -> NDArray[np.intp]:
    """A random order of 0 .. count - 1, the same with every version of NumPy."""
    words = np.random.Philox(counter=[0, 0, purpose, round], key=[round_seed(seed, round), 0])
    return np.argsort(words.random_raw(count), kind="stable")


def parts(adjacent: NDArray[np.bool_]) -> NDArray[np.intp]:
    """Number the connected parts of a graph: shape (n, n) to (n,), with 0, 1, ... by each part's first vertex."""
    labels = np.full(len(adjacent), -1)
    part = 0
    while (left := np.flatnonzero(labels < 0)).size:
        front = left[:1]
        while front.size:
            labels[front] = part
            front = np.flatnonzero(adjacent[front].any(axis=0) & (labels < 0))
        part += 1
    return labels


def spanning_forest(weights: NDArray[np.float64]) -> list[tuple[int, int]]:
    """Edges of a maximum spanning tree of each part (Prim's algorithm).

    Args:
        weights: (n, n), symmetric; 0 where there is no edge.
    """
    best = np.zeros(len(weights))
    near = np.zeros(len(weights), np.intp)
    outside = np.ones(len(weights), bool)
    edges = []
    for _ in range(len(weights)):
        new = int(np.where(outside, best, -1).argmax())
        outside[new] = False
        if best[new] > 0:
            edges.append((int(near[new]), new))
        closer = outside & (weights[new] > best)
        best[closer] = weights[new, closer]
        near[closer] = new
    return edges


def fast_tree(speeds: NDArray[np.float64]) -> dict[int, int]:
    """Return the parent of each vertex but the root, 0, in a tree that takes a slow link only where it has to.

    This is Prim's algorithm, in which links count as equal if they are at least half as fast as the best. Equal links
    give a binary tree, so that noise in the speeds makes neither a chain nor a star.
    """
    parents: dict[int, int] = {}
    best = speeds[0]
    children = np.zeros(len(speeds), np.intp)
    outside = np.arange(len(speeds)) > 0
    while outside.any():
        enough = best[outside].max() / 2
        new = int((outside & (best >= enough)).argmax())
        inside = np.array([0, *parents])
        near = inside[speeds[new, inside] >= enough]
        parents[new] = int(near[(children[near] // 2).argmin()])
        children[parents[new]] += 1
        outside[new], best = False, np.maximum(best, speeds[new])
    return parents


def blocks(vertices: NDArray[np.intp]) -> list[NDArray[np.intp]]:
    """Cut a list of vertices into blocks that are matched separately, because a matching takes cubic time.

    The blocks have about the same length. Only the last may have an odd one, so at most one vertex is left over.
    """
    length = 2 * (len(vertices) // (2 * (len(vertices) // _BLOCK + 1)) + 1)  # even, just above an equal share
    return np.split(vertices, range(length, len(vertices), length))


def heaviest_matching(weights: NDArray[np.int64]) -> NDArray[np.intp]:
    """Return the heaviest among the matchings with the most edges, as an array of shape (edges, 2).

    Which one depends on the order of the vertices, so shuffle them.

    Args:
        weights: symmetric; 0 where there is no edge.
    """
    graph = rustworkx.PyGraph.from_adjacency_matrix(weights.astype(np.float64), null_value=0.0)
    found = rustworkx.max_weight_matching(graph, max_cardinality=True, weight_fn=int)
    ordered = sorted((min(edge), max(edge)) for edge in found)  # the library gives a set, whose edges may be turned
    return np.array(ordered, np.intp).reshape(-1, 2)
