"""The kernels of `reference/balanced` on a CUDA device, launched from `cuda/balanced.cu`.

The steps that have one value per row or column run the reference's array functions on CuPy arrays.
"""

from __future__ import annotations

import numpy as np

from kvstore.compression.codec import Array
from kvstore.compression.kernels.cuda.device import check, launch
from kvstore.compression.kernels.reference.balanced import (
    INVERSES,
    SCALES,
    codes_of,
    live_size,
    min_live_rows,
    row_count,
    scales_of,
)
from kvstore.validation import FLOAT32_MAX

_LANES = 32
"""The maximum number of threads that share the sum of one row or column."""


def balance(x: Array, columns: int, first: int) -> tuple[Array, Array, Array]:
    """Divide each row of the float32 chunk `x` by its root mean square, then each column by its own.

    All three are new arrays on the device, and `x` is not modified. Each divisor is rounded to the half power of two
    that its code represents.

    The chunk begins in column `first` of a matrix with `columns` columns. Return the row codes, the column codes (empty
    with fewer than `min_live_rows` non-zero rows), and the scaled elements of the non-zero rows.
    """
    n = x.size
    rows = row_count(x.size, columns, first)
    check(x, np.float32, n)

    # Compute the row scales. The first and the last row may be partial.
    lanes = min(_LANES, columns)
    sums = np.empty_like(x, np.float64, shape=(rows, lanes))
    launch("balanced_row_squares", sums.size, x, n, columns, first, rows, lanes, sums)
    lengths = np.full_like(sums, columns, shape=(rows,))
    lengths[0] -= first
    lengths[-1] -= -(first + n) % columns
    row_codes = codes_of(sums.sum(axis=1) / lengths)

    # Compute the column scales of the scaled rows, if enough rows are live, which means not all zeros.
    live_rows, size = live_size(row_codes, n, columns, first)
    column_codes = row_codes[:0]
    row_factors = scales_of(row_codes, INVERSES)
    if live_rows >= min_live_rows(rows, columns):
        sums = np.empty_like(sums, shape=(min(_LANES, rows), columns))
        launch("balanced_column_squares", sums.size, x, n, columns, first, rows, len(sums), row_factors, sums)
        column_codes = codes_of(sums.sum(axis=0) / live_rows)

    y = np.empty_like(x, shape=(size,))
    launch("balanced_divide", n, x, n, columns, first, *_layout(row_codes, column_codes, columns, first, INVERSES), y)
    return row_codes, column_codes, y


def restore(y: Array, row_codes: Array, column_codes: Array, columns: int, first: int, add: bool, out: Array) -> None:
    """Undo `balance`: multiply `y` by its row and column scales, and write it to `out`, or add it with `add`.

    `y` has only the non-zero rows; the others decode to zeros. Values are clamped to the range of float32.
    """
    n = out.size
    check(out, np.float32, n)
    check(row_codes, np.uint8, 1 + row_count(n, columns, first))
    check(column_codes, np.uint8, 1 + columns if column_codes.size else 0)
    check(y, np.float32, live_size(row_codes, n, columns, first)[1])

    layout = _layout(row_codes, column_codes, columns, first, SCALES)
    launch("balanced_multiply", n, out, n, columns, first, *layout, y, np.float32(FLOAT32_MAX), np.int32(add))


def _layout(
    row_codes: Array, column_codes: Array, columns: int, first: int, table: Array
) -> tuple[Array, Array, Array, np.int32]:
    """Return the kernels' arguments that describe a chunk's scaling, with entries of `SCALES` or `INVERSES`.

    These are `places`, where `places[r] + column` is the index in `y` of an element of the live row r; the rows'
    factors; the columns' factors; and whether the columns are scaled.
    """
    live = (row_codes[1:] > 0).astype(np.int64)
    places = (live.cumsum() - 1) * columns - live[0] * first
    row_factors = scales_of(row_codes, table)
    column_factors = (
        scales_of(column_codes, table) if column_codes.size else row_factors
    )  # Unused without column codes.
    return places, row_factors, column_factors, np.int32(column_codes.size > 0)
