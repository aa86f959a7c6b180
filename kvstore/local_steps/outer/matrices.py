"""The part of a chunk that the merges treat as a matrix."""

from __future__ import annotations

from kvstore.compression.codecs.balanced import columns_of
from kvstore.optimizer.spec import Array


def whole_rows(chunk: Array, shape: tuple[int, ...], offset: int) -> Array | None:
    """Return a 2-D view of the rows of a key that lie wholly within the flat `chunk`.

    The key has this `shape`, and the chunk begins at its element `offset`. The result is None if the key is a vector,
    or if the view would have fewer than two rows or columns.
    """
    if sum(size > 1 for size in shape) < 2:
        return None

    # Skip the rest of a row that began in the previous chunk.
    columns = columns_of(shape)
    first_row_start = -offset % columns
    chunk = chunk[first_row_start:]
    rows = chunk.size // columns
    if rows < 2 or columns < 2:
        return None
    return chunk[: rows * columns].reshape(rows, columns)
