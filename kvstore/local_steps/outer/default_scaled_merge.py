"""The scaled merge, which is the default: an outer step that grows with the N workers of a round.

N workers take 1/N of the steps each, and their mean goes no further than one of them. A longer step would overshoot
in the few directions that dominate the mean, which each worker finds alone. What more workers add is less noise in
all other directions. So the merge

1. takes the N-th root of the mean's singular values, and
2. scales the result to go as far along the mean as the average worker went, but to at most sqrt(N) times its norm.

A matrix's step is then lengthened by the share that a codec's noise has taken, which is 6 % at two bits.

For one worker, nothing changes. The unit is the chunk, so a server needs no other server's data.
A straggler counts in N, and in the mean, by its share of the fastest worker's steps.
"""

from __future__ import annotations

import math
from collections.abc import Collection

import numpy as np

from kvstore.compression.kernels.threads import one_blas_thread
from kvstore.compression.matrices import blocks_in
from kvstore.local_steps.outer.matrices import whole_rows
from kvstore.optimizer.spec import Array

NOISE_FLOOR = 1e-5
"""Directions with a smaller share of the squared norm all get the same gain, so that rounding errors stay small."""
MAX_GAIN_FOR_TWO = 1.2
"""The maximum gain for two workers, in place of sqrt(2).

The mean of two is still so noisy that a longer step gives worse results at high learning rates.
"""
_RATIO_STEPS = 64
"""The ratio of norms is rounded to multiples of 1 / `_RATIO_STEPS`.

A GPU and a CPU sum a norm in different orders, and the rounding keeps that from changing the bits of the step.
"""


@np.errstate(all="ignore")
def scaled_merge(
    mean: Array, shape: tuple[int, ...], offset: int, workers: float, norms: Collection[float], codec_error: float = 0.0
) -> None:
    """Turn one chunk of the mean pseudo-gradient into the outer step in place, by flattening and lengthening it.

    The whole rows of a matrix get the `workers`-th root of their singular values. The chunk is then scaled up to the
    workers' average norm, by at most about sqrt(`workers`). Nothing changes for one worker, or if the norm is zero or
    not finite.

    Args:
        mean: The flat chunk.
        shape: The shape of the whole key.
        offset: The index of the chunk's first element in the key.
        workers: The number of workers, in which stragglers count as fractions.
        norms: The norms of the workers' pushes to this chunk. Empty if they are unknown.
        codec_error: The relative squared error of each push. A matrix's step is lengthened to make up for it.
    """
    if workers <= 1:
        return
    with one_blas_thread:
        norm = math.sqrt(mean @ mean)
        if not 0 < norm < math.inf:
            return

        # Flatten a copy of unit norm, and measure how far that has turned it away from the mean.
        direction = mean / norm
        matrix = whole_rows(direction, shape, offset)
        if matrix is not None:
            take_roots(matrix, workers)
        cosine = float(direction @ mean) / norm

    # Lengthen the step to the workers' average norm. A turned step must be longer by 1 / cosine to go as far along the
    # mean.
    max_gain = _largest_gain(workers)
    average_norm = math.fsum(norms) / workers
    ratio = min(max_gain, max(1.0, average_norm / norm))
    ratio = round(ratio * _RATIO_STEPS) / _RATIO_STEPS
    if matrix is None:
        mean *= min(ratio, max_gain)
    else:
        # Workers disagree in the weak directions, so averaging shrinks the signal there as much as a codec's noise.
        # That noise takes a share of the flattened direction's norm, which the signal gets back here.
        gain = min(ratio / cosine, max_gain) * math.sqrt(1 + codec_error)
        np.multiply(direction, norm * gain, out=mean)


def _largest_gain(workers: float) -> float:
    """Return the most by which the step may be longer than the mean: sqrt(`workers`) from three workers on.

    Below three, the gain is interpolated linearly through 1 for one worker and `MAX_GAIN_FOR_TWO` for two.
    """
    if workers >= 3:
        return math.sqrt(workers)
    return float(np.interp(workers, (1, 2, 3), (1, MAX_GAIN_FOR_TWO, math.sqrt(3))))


def take_roots(matrix: Array, degree: float) -> None:
    """Replace the singular values of `matrix` with their `degree`-th roots in place, and keep its Frobenius norm.

    The norm must be at most 1. The shorter side is cut into blocks (`blocks_in`), which are transformed separately and
    rescaled together.
    """
    blocks = blocks_in(matrix)

    # Find each block's transform from the eigenvalues of its Gram matrix, and sum the squared norms before and after.
    transforms = []
    norm2_before = 0.0
    norm2_after = 0.0
    for block in blocks:
        gram = block @ block.T
        squares, vectors = np.linalg.eigh(gram)
        squares = np.maximum(squares, 0)

        # The eigenvalues are the squared singular values. Multiplying a singular value by its gain gives its root.
        gains = (squares + NOISE_FLOOR) ** ((1 / degree - 1) / 2)
        transform = (vectors * gains) @ vectors.T
        transform[gram.diagonal() == 0] = 0  # A row that no worker has changed must stay exactly as it is.
        transforms.append(transform)
        norm2_before += float(squares.sum())
        norm2_after += float(squares @ gains**2)

    # Apply the transforms, with one common factor that restores the norm. An all-zero matrix stays as it is.
    if not norm2_after:
        return
    for block, transform in zip(blocks, transforms, strict=True):
        np.matmul(transform * math.sqrt(norm2_before / norm2_after), block.copy(order="K"), out=block)
