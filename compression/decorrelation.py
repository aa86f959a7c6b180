"""Decorrelates the lines of a matrix before `balanced` quantises a pseudo-gradient, and correlates them again.

Quantisation adds about the same noise in all directions. The scaled merge raises a matrix's weak singular directions,
which would then hold mostly noise. So each block X (see `matrices`) is sent as a *factor* L and the quantised
Y = inverse(L) X, whose lines are nearly uncorrelated. The decoder returns L Y, whose noise in each direction is
proportional to the signal in it.

L is the Cholesky factor of the lines' correlation matrix, rounded to one byte per entry, times each line's root mean
square. Y is computed from the rounded L, so the rounding adds no bias. If the whole triangle would cost too many bytes,
only its first columns are sent, and the others are those of the identity. The later lines are then decorrelated from
the first ones, but not from each other. L and Y have the lines in `line_order`, so that the first are spread over the
block: neighbours, such as the rows of one attention head, say little about the others.

Bytes of a factor: for each line, the logarithm of its scale as a little-endian int16; then, row by row, the int8
entries of the sent columns on and below the diagonal. Every bit pattern is valid.

The encoder computes in float64. No square of a float32 then overflows or vanishes, and a GPU gets the host's factor
unless a value lies within rounding error of a boundary.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable
from functools import lru_cache, partial
from typing import NamedTuple

import numpy as np

from kvstore.compression.codec import Array
from kvstore.compression.kernels.choose import kernels_for
from kvstore.compression.kernels.threads import one_blas_thread
from kvstore.compression.matrices import MAX_LINES, block_sizes, blocks_in

RIDGE = 1e-3
"""What is added to the diagonal of a correlation matrix, so that dependent lines have a well-conditioned factor."""
_ONE = 127
"""The code of the entry 1 in a factor."""
_DIAGONAL_OFFSET = 0.5
"""What is added to the codes on the diagonal, so that no line predicts a copy of itself exactly.

The copy would leave only rounding errors, which would distort the column scales and differ between devices.
"""
_STEPS_PER_OCTAVE = 128
"""The number of scale codes for each power of two."""
_LEAST_MEAN_SQUARE = 2.0**-512
"""The mean square that an all-zero line is given. Its scale has the lowest code, and is zero in float32."""
_GOLDEN_STEP = 40503
"""2**16 divided by the golden ratio, whose multiples fill a range most evenly."""
_SCALE_CODE = np.dtype("<i2")


class Operators(NamedTuple):
    """The functions of an array library that `factorize` needs. They take stacks of matrices too."""

    log2: Callable[[Array], Array]
    cholesky: Callable[[Array], Array]
    inverse: Callable[[Array], Array]


_NUMPY = Operators(np.log2, np.linalg.cholesky, np.linalg.inv)


@lru_cache(maxsize=1024)
def factor_bytes(lines: int, sent: int) -> int:
    """Return the size of the factors of all blocks of `lines` lines, if `sent` columns of each are sent."""
    total = 0
    for size in block_sizes(lines):
        columns = min(sent, size)
        total += _SCALE_CODE.itemsize * size + size * columns - columns * (columns - 1) // 2
    return total if sent else 0


@lru_cache(maxsize=1024)
def affordable_columns(lines: int, budget: float) -> int:
    """Return the most columns of each factor that fit into `budget` bytes in all. A single line needs none."""
    if lines < 2:
        return 0
    return bisect_right(range(1, min(lines, MAX_LINES) + 1), budget, key=partial(factor_bytes, lines))


@lru_cache(maxsize=MAX_LINES)
def line_order(lines: int) -> Array:
    """Return the indices of a block's lines in an order of which every prefix is spread evenly. Do not modify it."""
    return np.argsort(np.arange(lines) * _GOLDEN_STEP % 2**16)


def factorize(
    operators: Operators, blocks: Array, identity: Array, order: Array, sent: int
) -> tuple[Array, Array, Array]:
    """Compute the factors of one block, or of a stack of blocks, and their inverses.

    Args:
        operators: Those of NumPy or PyTorch, whichever the arrays belong to.
        blocks: Finite float64 numbers, with lines as rows. They are not modified.
        identity: The float64 identity matrix with a row for each line.
        order: The `line_order`.
        sent: The number of each factor's columns that are sent.

    Returns:
        The codes of the lines' scales, the square matrices of the factors' codes, and the inverses of the factors
        that these codes stand for, which apply to `blocks` as they are. All are float64.
    """
    gram = (blocks @ blocks.swapaxes(-1, -2))[..., order, :][..., order] / blocks.shape[-1]
    mean_squares = gram.diagonal(0, -2, -1).clip(_LEAST_MEAN_SQUARE, None)
    scale_codes = (operators.log2(mean_squares) * (_STEPS_PER_OCTAVE / 2)).round()
    scales = 2 ** (scale_codes[..., None, :] / _STEPS_PER_OCTAVE)

    # The codes fit into int8: the ridge and the scales' rounding raise an entry above 1 by less than half a code.
    correlations = gram / scales / scales.swapaxes(-1, -2)
    codes = (operators.cholesky(correlations + RIDGE * identity) * _ONE).round()
    codes[..., sent:] = _ONE * identity[:, sent:]
    inverses = operators.inverse(codes + _DIAGONAL_OFFSET * identity) * (_ONE / scales)
    return scale_codes, codes, inverses[..., order.argsort()]


def decorrelate(matrix: Array, sent: int) -> list[Array]:
    """Decorrelate a float32 NumPy matrix in place, and return the bytes of its factors, as a list of uint8 arrays."""
    parts: list[Array] = []
    with one_blas_thread:
        for block in blocks_in(matrix):
            lines = len(block)
            values = block.astype(np.float64)
            scale_codes, codes, inverse = factorize(_NUMPY, values, np.eye(lines), line_order(lines), sent)

            # `empty_like` keeps the layout of a transposed block, so that no copy has to transpose.
            block[...] = np.matmul(inverse, values, out=np.empty_like(values))
            entries = codes[_sent_entries(lines, sent)]
            parts += scale_codes.astype(_SCALE_CODE).view(np.uint8), entries.astype(np.int8).view(np.uint8)
    return parts


@np.errstate(all="ignore")
def correlate(matrix: Array, factors: Array, sent: int) -> None:
    """Undo `decorrelate` in place, given the `factor_bytes` of the matrix as a uint8 array. The result is finite."""
    with one_blas_thread:
        for block in blocks_in(matrix):
            lines = len(block)
            scales_end = _SCALE_CODE.itemsize * lines
            end = factor_bytes(lines, sent)
            scales = np.exp2(factors[:scales_end].view(_SCALE_CODE) / _STEPS_PER_OCTAVE)

            codes = np.eye(lines) * _ONE
            codes[_sent_entries(lines, sent)] = factors[scales_end:end].view(np.int8)
            codes += _DIAGONAL_OFFSET * np.eye(lines)
            factor = (codes * (scales[:, None] / _ONE)).astype(np.float32)
            np.matmul(factor[line_order(lines).argsort()], block.copy(order="K"), out=block)
            factors = factors[end:]

    # Only a corrupt payload, or elements beyond the codec's `largest`, can overflow.
    if not math.isfinite(kernels_for("dense", matrix).max_abs(matrix.reshape(-1))):
        np.nan_to_num(matrix, copy=False)


@lru_cache(maxsize=256)
def _sent_entries(lines: int, sent: int) -> Array:
    """Return the mask of a factor's entries that are sent. It is cached, so it must not be modified."""
    return np.tri(lines, dtype=bool) & (np.arange(lines) < sent)
