"""Row and column scaling of the `balanced` codec in NumPy: the reference of `cpu/balanced` and `cuda/balanced`.

A chunk of n elements is a piece of a row-major matrix with `columns` columns. It begins in column `first`, so its first
and last rows may be partial. A row is *live* if the chunk has a non-zero element in it.

A list of scales is stored as *codes*: one byte `base`, then one byte per scale. Code 0 is the scale zero, and any other
code is `SCALES[base + code]`.

Decoding multiplies in a fixed order, so it gives the same bits everywhere. Encoding adds exact float64 squares in any
order. That can change a code only if a mean square lies within rounding error of an irrational boundary.
"""

from __future__ import annotations

import math
from functools import lru_cache

import numpy as np

from kvstore.compression.codec import Array
from kvstore.compression.conversions import moved_to
from kvstore.validation import FLOAT32_MAX

ONE = 253
"""The index of 1.0 in `SCALES`."""
LAST = 2 * ONE - 1
"""The last index of `SCALES`."""
ROOT_TWO = math.sqrt(2)
SCALES = np.array([0, *(math.ldexp(ROOT_TWO if k % 2 else 1, k // 2) for k in range(1 - ONE, ONE))], np.float32)
"""Zero, then the half powers of two from 2**-126 to 2**126. They and their inverses are normal float32 numbers."""
INVERSES = np.concatenate([SCALES[:1], SCALES[:0:-1]])
"""The inverse of each scale; zero for zero."""
_ENOUGH_ROWS = 16
"""The number of live rows from which column scales cost at most half a bit per element."""
_FEW_COLUMNS = 1024
"""The maximum number of columns for which a chunk of fewer than `_ENOUGH_ROWS` rows can have column scales."""


@lru_cache(maxsize=1024)
def min_live_rows(rows: int, columns: int) -> int:
    """Return how many of a chunk's rows must be live for it to have column scales.

    It is half of `rows`, but from 8 to 16. For fewer than 16 rows of more than `_FEW_COLUMNS` columns it is 16, which
    such a chunk never reaches.

    Short chunks need fewer, so that a classifier head, or a layer with inactive units, keeps its column scales.
    """
    if rows < _ENOUGH_ROWS and columns > _FEW_COLUMNS:
        return _ENOUGH_ROWS
    return min(max(rows, _ENOUGH_ROWS), 2 * _ENOUGH_ROWS) // 2


def row_count(n: int, columns: int, first: int) -> int:
    """Return how many rows, partial ones included, `n` elements touch if they begin in column `first`.

    It is 0 for an empty chunk.
    """
    return -(-(first + n) // columns) if n else 0


def live_size(row_codes: Array, n: int, columns: int, first: int) -> tuple[int, int]:
    """Return the number of live rows, and the number of the chunk's elements in them.

    A row is live if its code, after the base byte of `row_codes`, is not 0. The first and the last row may be partial.
    """
    rows = int(np.count_nonzero(row_codes[1:]))
    if not rows:
        return 0, 0

    # The first and the last row may be partial.
    size = rows * columns
    if first and row_codes[1]:
        size -= first
    if (missing_in_last := -(first + n) % columns) and row_codes[-1]:
        size -= missing_in_last
    return rows, size


def balance(x: Array, columns: int, first: int) -> tuple[Array, Array, Array]:
    """Divide each row of a chunk by its root mean square, then each column by its own.

    Args:
        x: The chunk: finite float32, not empty. It is not modified.

    Returns:
        The row codes, the column codes, and the scaled elements of the live rows. The column codes are empty if fewer
        than `min_live_rows` rows are live.
    """
    row, column = _positions(x, columns, first)
    row_codes = codes_of(np.bincount(row, np.square(x, dtype=np.float64)) / np.bincount(row))
    live = row_codes[1:][row] > 0
    y = (x * scales_of(row_codes, INVERSES)[row])[live]
    column = column[live]

    # Scale the columns too, if enough rows are live.
    live_rows, _ = live_size(row_codes, x.size, columns, first)
    if live_rows < min_live_rows(row_codes.size - 1, columns):
        return row_codes, row_codes[:0], y
    column_codes = codes_of(np.bincount(column, np.square(y, dtype=np.float64), columns) / live_rows)
    return row_codes, column_codes, y * scales_of(column_codes, INVERSES)[column]


def restore(y: Array, row_codes: Array, column_codes: Array, columns: int, first: int, add: bool, out: Array) -> None:
    """Undo `balance`: multiply `y` by its column and row scales, and write it to `out`, or add it with `add`.

    `y` has only the live rows; the others decode to zeros. Values are clamped to the range of float32.
    """
    row, column = _positions(out, columns, first)
    live = row_codes[1:][row] > 0
    if not add:
        out[:] = 0
    with np.errstate(over="ignore"):
        if column_codes.size:
            y = y * scales_of(column_codes, SCALES)[column[live]]
        out[live] += (y * scales_of(row_codes, SCALES)[row[live]]).clip(-FLOAT32_MAX, FLOAT32_MAX)


def codes_of(mean_squares: Array) -> Array:
    """Round the roots of float64 mean squares to the nearest scales, on a logarithmic axis, and return their codes.

    The result is a uint8 array of a base byte and one code for each mean square, which is 0 only for a mean square of
    0.

    Scales more than 2**127 below the largest are raised to that.
    """
    # Scales are half powers of two, so the exponent of a mean square indexes its root. The factor `ROOT_TWO` turns
    # rounding down into rounding to nearest.
    index = (np.frexp(mean_squares * ROOT_TWO)[1] + (ONE - 1)).clip(1, LAST) * (mean_squares > 0)

    # The base shifts the largest index into one byte. A nonzero scale never gets the code 0.
    codes = np.empty_like(index, np.uint8, shape=(1 + index.size,))
    codes[0] = base = max(int(index.max()) - 255, 0)
    codes[1:] = np.maximum(index - base, index > 0)
    return codes


def scales_of(codes: Array, table: Array) -> Array:
    """Return the entry of `table` (`SCALES` or `INVERSES`) for each code after the base byte. Code 0 gives 0."""
    index = codes[1:].astype(np.int64)
    return moved_to(codes, table)[(index + int(codes[0])) * (index > 0)]


def _positions(x: Array, columns: int, first: int) -> tuple[Array, Array]:
    """Return two arrays: the row and the column of each element of a chunk that begins in column `first` of row 0."""
    return np.divmod(np.arange(first, first + x.size), columns)
