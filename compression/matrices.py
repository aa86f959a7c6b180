"""Finds the matrix in a chunk, and cuts it into the blocks that decorrelation and the scaled merge work on.

A *line* is a row or a column, whichever the matrix has fewer of. A *block* is a run of consecutive lines. The functions
take NumPy arrays and PyTorch tensors, and return views.
"""

from __future__ import annotations

import math
from itertools import accumulate

from kvstore.compression.codec import Array

MAX_LINES = 128
"""The maximum number of lines in a block. The work per element grows with it."""


def whole_row_count(n: int, columns: int, offset: int) -> int:
    """Return how many rows of `columns` elements lie wholly within the `n` elements that begin at `offset`."""
    return max(n - -offset % columns, 0) // columns


def matrix_in(chunk: Array, columns: int, offset: int) -> Array:
    """Return the whole rows of a flat `chunk` that begins at element `offset` of a matrix. There may be none."""
    rows = whole_row_count(len(chunk), columns, offset)

    # Skip the rest of a row that began in the previous chunk.
    start = -offset % columns
    return chunk[start : start + rows * columns].reshape(rows, columns)


def block_sizes(lines: int) -> list[int]:
    """Return the number of lines in each block: as few blocks as possible, of nearly equal size, the larger first."""
    count = math.ceil(lines / MAX_LINES)
    return [lines // count + (block < lines % count) for block in range(count)]


def blocks_in(matrix: Array) -> list[Array]:
    """Return the blocks of a matrix, with their lines as rows."""
    lines = matrix.T if matrix.shape[0] > matrix.shape[1] else matrix
    sizes = block_sizes(len(lines))
    return [lines[end - size : end] for size, end in zip(sizes, accumulate(sizes), strict=True)]
