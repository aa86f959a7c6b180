"""The spectral merge: flattens the singular values of a mean pseudo-gradient, and keeps about its norm.

A few directions dominate a mean pseudo-gradient. IsoLoCo (arXiv 2607.03011) therefore replaces all singular values of
each matrix by their mean, and tunes a larger outer learning rate. Square roots flatten the spectrum less, which suits
fine-tuning too, and with the Frobenius norm restored the learning rate needs no tuning.

The unit is the chunk, so a server needs no other server's data and scratch memory is a few chunks.
"""

from __future__ import annotations

import math

import numpy as np

from kvstore.compression.codec import chunk_length
from kvstore.compression.kernels.choose import kernels_for
from kvstore.compression.kernels.reference.spectral import BLOCK
from kvstore.local_steps.outer.matrices import whole_rows
from kvstore.optimizer.spec import Array

SHORT_ROW = 512
"""The maximum row length at which a matrix's blocks of columns are flattened too.

Blocks of such short rows hold little of their matrix. With longer rows, a chunk's columns are short, and the second
pass would cost several times as much as the first.
"""
_MAX_STEP_FACTOR = 1.5
"""The maximum ratio of the step's norm to the mean's."""
_SAFE = (1e-12, 1e12)
"""The range of squared norms in which no float32 product overflows, and none that matters underflows."""


def flatten_spectra(grad: Array, shape: tuple[int, ...], offset: int) -> None:
    """Apply the spectral merge in place to `grad`, the flat elements of a key of this `shape` from `offset` on.

    `grad` is one chunk, or the whole key. A whole key is cut as the servers' chunks are by default, so that all stores
    compute the same bits. Vectors, and rows that a chunk holds only in part, are unchanged.
    """
    length = chunk_length(math.prod(shape))
    for start in range(0, grad.size, length):
        matrix = whole_rows(grad[start : start + length], shape, offset + start)
        if matrix is None:
            continue
        rows, columns = matrix.shape
        if rows > BLOCK and BLOCK < columns <= SHORT_ROW:
            flatten_rows_and_columns(matrix)
        else:
            flatten_spectrum(matrix)


@np.errstate(all="ignore")
def flatten_rows_and_columns(matrix: Array) -> None:
    """Flatten the singular values of the blocks of rows of `matrix`, and then of its blocks of columns, in place.

    The second pass turns the step further away from the mean. So the result is scaled up, by at most
    `_MAX_STEP_FACTOR`, to go as far along the mean as the first pass does, since a shorter step slows fine-tuning down.
    """
    mean = matrix.copy()
    flatten_spectrum(matrix)
    after_rows = _inner_product(mean, matrix)
    flatten_spectrum(matrix.T)

    factor = after_rows / _inner_product(mean, matrix)
    if 1 < factor < math.inf:
        matrix *= matrix.dtype.type(min(factor, _MAX_STEP_FACTOR))
        np.nan_to_num(matrix, copy=False)  # An overflow becomes the largest float.


def _inner_product(first: Array, second: Array) -> np.float64:
    """Return the sum of the elementwise products in float64. NumPy's pairwise sum has the same order on every CPU."""
    return np.float64(np.multiply(first, second, dtype=np.float64).sum())


@np.errstate(all="ignore")
def flatten_spectrum(matrix: Array) -> None:
    """Take the square roots of the singular values of each block of non-zero rows in place, and restore the norm.

    A matrix of at most `BLOCK` columns is a single block. A matrix with NaN or infinity is left unchanged.
    """
    if matrix.shape[1] <= BLOCK < len(matrix):
        matrix = matrix.T

    # Scale a very large or very small matrix into the safe range by a power of two, and back afterwards.
    row_squares = np.einsum("ij,ij->i", matrix, matrix)
    if not _SAFE[0] < row_squares.sum() < _SAFE[1]:
        if 0 < (largest := np.abs(matrix).max()) < math.inf:
            exponent = math.frexp(largest)[1]
            np.ldexp(matrix, -exponent, out=matrix)
            flatten_spectrum(matrix)
            np.nan_to_num(np.ldexp(matrix, exponent, out=matrix), copy=False)  # An overflow becomes the largest float.
        return

    # All-zero rows are left out, and so stay zero.
    nonzero_rows = np.flatnonzero(row_squares)
    if len(nonzero_rows) < 2:
        return
    live_rows = nonzero_rows if len(nonzero_rows) < len(matrix) else slice(None)  # A slice needs no copy.

    # Pad the non-zero rows with zeros, to blocks of equal shape: a multiple of 8 rows, and of `BLOCK` columns.
    block_count = math.ceil(len(nonzero_rows) / BLOCK)
    columns = matrix.shape[1]
    height = 8 * math.ceil(len(nonzero_rows) / block_count / 8)
    width = BLOCK * math.ceil(columns / BLOCK)
    padded = np.zeros((block_count * height, width), np.float32)
    padded[: len(nonzero_rows), :columns] = matrix[live_rows]
    _flatten_blocks(padded.reshape(block_count, height, width))
    matrix[live_rows] = padded[: len(nonzero_rows), :columns]


def _flatten_blocks(blocks: Array) -> None:
    """Replace each block X by c (X X^T)^(-1/4) X, with the one factor c that keeps the norm of all together.

    `blocks` has the shape (blocks, rows, columns), and is modified in place.
    """
    kernels = kernels_for("spectral", blocks)
    grams = kernels.gram_matrices(blocks)

    # One scale for all blocks, so that a block of noise or weight decay is not raised to the level of the others.
    grams /= np.sqrt(np.square(grams).sum(axis=(1, 2)).max())
    factors = kernels.inverse_fourth_roots(grams)

    # Scale the factors F so that the total norm is kept. The squared norm of F X is the trace of F X X^T F^T.
    norm2_before = grams.trace(axis1=1, axis2=2).sum()
    kernels.multiply(factors, grams)
    factors *= np.sqrt(norm2_before / (grams * factors).sum())
    kernels.multiply(factors, blocks)
