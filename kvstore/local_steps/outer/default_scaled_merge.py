"""The scaled merge, which is the default: an outer step that grows with the N workers of a round.

N workers take 1/N of the steps each, and their mean goes no further than one of them. A longer step would overshoot
in the few directions that dominate the mean, which each worker finds alone. What more workers add is less noise in
all other directions. So the merge

1. takes the N-th root of the mean's singular values, and
2. scales the result to go as far along the mean as the average worker went, but to at most sqrt(N) times its norm.

For one worker, both change nothing. The unit is the chunk, so a server needs no other server's data.
A straggler counts in N, and in the mean, by its share of the fastest worker's steps.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from functools import cache

import numpy as np
from threadpoolctl import ThreadpoolController

from kvstore.local_steps.outer.matrices import whole_rows
from kvstore.optimizer.spec import Array

BLOCK = 128
"""A matrix whose shorter side is longer is cut into blocks, since the work per element grows with that side."""
NOISE_FLOOR = 1e-5
"""Directions with a smaller share of the squared norm all get the same gain, so that rounding errors stay small."""
MOST_FOR_TWO = 1.2
"""In place of sqrt(2). The mean of two is still so noisy that a longer step loses at high learning rates."""
_RATIO_STEPS = 64
"""A GPU and a CPU sum a norm in different orders. Rounding the ratio keeps that from changing the step's bits."""


@np.errstate(all="ignore")
def scaled_merge(mean: Array, shape: tuple[int, ...], offset: int, workers: float, norms: Collection[float]) -> None:
    """Turn one chunk of the mean into the outer step, in place. `norms`: those of the workers' pushes, if known."""
    if workers <= 1:
        return
    # BLAS threads would compete with training, and their number could change the bits.
    with _thread_pools().limit(limits=1, user_api="blas"):
        norm = math.sqrt(mean @ mean)
        if not 0 < norm < math.inf:
            return
        direction = mean / norm
        matrix = whole_rows(direction, shape, offset)
        if matrix is not None:
            take_roots(matrix, workers)
        cosine = float(direction @ mean) / norm

    most = _largest_gain(workers)
    ratio = min(most, max(1.0, math.fsum(norms) / workers / norm))
    ratio = round(ratio * _RATIO_STEPS) / _RATIO_STEPS
    if matrix is None:
        mean *= min(ratio, most)
    else:
        np.multiply(direction, norm * min(ratio / cosine, most), out=mean)


def _largest_gain(workers: float) -> float:
    if workers >= 3:
        return math.sqrt(workers)
    return float(np.interp(workers, (1, 2, 3), (1, MOST_FOR_TWO, math.sqrt(3))))


def take_roots(matrix: Array, degree: float) -> None:
    """Take that root of the singular values of a matrix of norm 1 at most, and keep its norm; in place."""
    if matrix.shape[0] > matrix.shape[1]:
        matrix = matrix.T
    blocks = np.array_split(matrix, math.ceil(len(matrix) / BLOCK))
    transforms = []
    before = 0.0
    after = 0.0
    for block in blocks:
        gram = block @ block.T
        squares, vectors = np.linalg.eigh(gram)
        squares = np.maximum(squares, 0)
        gains = (squares + NOISE_FLOOR) ** ((1 / degree - 1) / 2)
        transform = (vectors * gains) @ vectors.T
        transform[gram.diagonal() == 0] = 0  # a row that no worker has changed must stay exactly as it is
        transforms.append(transform)
        before += float(squares.sum())
        after += float(squares @ gains**2)
    if not after:
        return
    for block, transform in zip(blocks, transforms, strict=True):
        np.matmul(transform * math.sqrt(before / after), block.copy(order="K"), out=block)


@cache
def _thread_pools() -> ThreadpoolController:
    return ThreadpoolController()
