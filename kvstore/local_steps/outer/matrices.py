"""The part of a chunk that the merges treat as a matrix."""

from __future__ import annotations

from kvstore.compression.codecs.balanced import columns_of, is_matrix
from kvstore.compression.matrices import matrix_in
from kvstore.optimizer.spec import Array


def whole_rows(chunk: Array, shape: tuple[int, ...], offset: int) -> Array | None:
    """Return a 2-D view of the rows of a key that lie wholly within the flat `chunk`.

    The key has this `shape`, and the chunk begins at its element `offset`. The result is None if the key is a vector,
    or if the view would have fewer than two rows or columns.
    """
    if not is_matrix(shape):
        return None
    matrix = matrix_in(chunk, columns_of(shape), offset)
    return matrix if min(matrix.shape) >= 2 else None
