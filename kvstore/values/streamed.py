"""Arrays that are read piece by piece, so that a table passes between servers and files without being held whole."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from kvstore.values.dtypes import DType, NDArray

PIECE = 1 << 20
"""The number of elements that `pieces` reads at once."""


@dataclass(frozen=True, eq=False)
class Streamed:
    """A read-only stand-in for an array of a checkpoint, whose elements are read on demand.

    `read(start, stop)` returns that range of elements, flat and in C order.
    """

    shape: tuple[int, ...]
    dtype: DType
    read: Callable[[int, int], NDArray]

    @classmethod
    def of_rows(cls, rows: int, width: int, dtype: DType, read_rows: Callable[[int, int], NDArray]) -> Streamed:
        """Return a flat `Streamed` over a table, given a function `read_rows(start, stop)` that reads whole rows."""

        def read(start: int, stop: int) -> NDArray:
            """Read the rows that cover the elements from `start` to `stop`, and return just these elements."""
            first_row = start // width
            end_row = -(-stop // width)
            return read_rows(first_row, end_row).reshape(-1)[start - first_row * width : stop - first_row * width]

        return cls((rows * width,), dtype, read)

    @property
    def size(self) -> int:
        return math.prod(self.shape)

    @property
    def ndim(self) -> int:
        return len(self.shape)

    @property
    def nbytes(self) -> int:
        return self.size * self.dtype.itemsize

    def reshape(self, shape: int | tuple[int, ...]) -> Streamed:
        """Return a `Streamed` of the same elements with another shape, without reading them.

        Any integer flattens. A tuple is taken as it is: its size is not checked, and -1 is not resolved.
        """
        return replace(self, shape=(self.size,) if isinstance(shape, int) else shape)

    def __getitem__(self, span: slice) -> NDArray:
        """Read a range of the flat array, ignoring the slice's step. An empty range does not call `read`."""
        start, stop, _ = span.indices(self.size)
        return self.read(start, stop) if start < stop else np.empty(0, self.dtype)

    def pieces(self) -> Iterator[NDArray]:
        """Yield the flat array in consecutive pieces of `PIECE` elements."""
        return (self[start : start + PIECE] for start in range(0, self.size, PIECE))

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> NDArray:
        """Read the whole array into memory, piece by piece."""
        whole = np.empty(self.size, dtype or self.dtype)
        for number, piece in enumerate(self.pieces()):
            whole[number * PIECE : number * PIECE + piece.size] = piece
        return whole.reshape(self.shape)


def row_range(array: NDArray | Streamed, width: int, start: int, stop: int) -> NDArray:
    """Return rows `start` to `stop` of a table whose rows have `width` elements, with the shape (rows, width)."""
    return array.reshape(-1)[start * width : stop * width].reshape(-1, width)


def dealt(start: int, stop: int, part: int, parts: int) -> tuple[slice, int, int]:
    """Locate the rows of one part among the rows from `start` to `stop` of a table that is dealt to `parts` parts.

    Row r of the table is row r // parts of part r % parts. Return the slice of these rows within the range, and their
    start and stop within the part.
    """
    # The part's first row at or after a table row is ceil((row - part) / parts), written here with floor division.
    first, end = (-((part - row) // parts) for row in (start, stop))
    return slice(first * parts + part - start, None, parts), first, end


def interleaved(shape: tuple[int, ...], dtype: DType, parts: Sequence[NDArray | Streamed | None]) -> Streamed:
    """Return a flat `Streamed` of the table whose rows were dealt in turn to `parts`. A None part is zeros."""
    width = math.prod(shape[1:])

    def read_rows(start: int, stop: int) -> NDArray:
        """Collect the table's rows from `start` to `stop` from the parts."""
        rows = np.zeros((stop - start, width), dtype)
        for number, part in enumerate(parts):
            if part is not None:
                positions, first, end = dealt(start, stop, number, len(parts))
                rows[positions] = row_range(part, width, first, end)
        return rows

    return Streamed.of_rows(shape[0], width, dtype, read_rows)
