"""Flattens the singular values of a matrix with BLAS products alone, on the host. `optimizer/spectral` applies it."""

from __future__ import annotations

import math
import threading
from typing import Any

import numpy as np
from threadpoolctl import ThreadpoolController

from kvstore.compression.codec import Array

BLOCK = 32
"""Rows per block. The work per element is proportional to it, and larger blocks gain little."""
_STEPS = ((1.8206, 1.6386), (1.7777, 1.4544), (1.6968, 1.1523), (1.5545, 0.7436), (1.3731, 0.3999))
"""With each (a, b), m (a - b m)^4 maps what is left of the interval [1e-4, 1] to the narrowest one that ends at 1."""
_SAFE = (1e-12, 1e12)
"""Squared norms for which no float32 product overflows, and none that matters underflows."""


@np.errstate(all="ignore")
def flatten_spectrum(matrix: Array) -> None:
    """Take the square roots of the singular values of each block of non-zero rows, and restore the norm; in place.

    A matrix of at most `BLOCK` columns is a single block. One with NaN or infinity is unchanged.
    """
    if matrix.shape[1] <= BLOCK < len(matrix):
        matrix = matrix.T
    squares = np.einsum("ij,ij->i", matrix, matrix)
    if not _SAFE[0] < squares.sum() < _SAFE[1]:
        if 0 < (largest := np.abs(matrix).max()) < math.inf:
            exponent = math.frexp(largest)[1]
            np.ldexp(matrix, -exponent, out=matrix)
            flatten_spectrum(matrix)
            np.nan_to_num(np.ldexp(matrix, exponent, out=matrix), copy=False)  # an overflow becomes the largest float
        return
    rows = np.flatnonzero(squares)
    if len(rows) < 2:
        return
    count = math.ceil(len(rows) / BLOCK)
    height = 8 * math.ceil(len(rows) / count / 8)  # BLAS is fastest with multiples of 8
    blocks = np.empty((count, height, matrix.shape[1]), matrix.dtype)
    stacked = blocks.reshape(-1, matrix.shape[1])
    matrix.take(rows, axis=0, out=stacked[: len(rows)], mode="clip")  # the default mode would buffer `out`
    stacked[len(rows) :] = 0
    with _ONE_THREAD:
        grams = blocks @ blocks.transpose(0, 2, 1)
        # One scale for all blocks, so that a block of noise or weight decay is not raised to the level of the others.
        grams /= np.sqrt(np.einsum("bij,bij->b", grams, grams).max())
        factors = _inverse_fourth_roots(grams)
        factors *= np.sqrt(np.einsum("bii->", grams) / np.vdot(factors @ grams, factors))
        matrix[rows] = (factors @ blocks).reshape(stacked.shape)[: len(rows)]


def _inverse_fourth_roots(grams: Array) -> Array:
    """Return G^(-1/4) for symmetric matrices with eigenvalues from 0 to 1, by a coupled Newton iteration.

    It is accurate to 3 % for eigenvalues above 1e-4. For smaller ones it levels off at 11.7, which limits the gain of
    directions that hold only noise. An eigendecomposition would take four times as long.
    """
    identity = np.eye(grams.shape[1], dtype=grams.dtype)
    roots, rest = identity, grams
    for number, (a, b) in enumerate(_STEPS, 1):
        step = rest * -b
        step += a * identity
        roots = step if number == 1 else roots @ step
        if number < len(_STEPS):
            square = step @ step
            rest = square @ rest @ square
    return roots


class _OneThread:
    """Limits BLAS to the calling thread while any thread is inside. Its own threads would compete with training."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._inside = 0
        self._libraries: Any = None
        self._limit: Any = None

    def __enter__(self) -> None:
        with self._lock:
            if self._libraries is None:
                self._libraries = ThreadpoolController().select(user_api="blas")
            if not self._inside:
                self._limit = self._libraries.limit(limits=1)
            self._inside += 1

    def __exit__(self, *error: object) -> None:
        with self._lock:
            self._inside -= 1
            if not self._inside:
                self._limit.restore_original_limits()


_ONE_THREAD = _OneThread()
