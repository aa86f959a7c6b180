"""The `balanced` codec in numba, bit-identical to `reference/balanced` followed by `reference/eden`.

Scaling and EDEN are fused, block by block, so the scaled elements never leave the L1 cache. This backend therefore has
`encode` and `decode` where the others have `balance` and `restore`. As in the reference, a chunk is a piece of a matrix
with `columns` columns that begins in column `first`, and a *live* row has a non-zero element.

The encoder's loops over a row use unsigned indices into the whole array. Making a slice costs as much as the arithmetic
of a short row, and a signed index gets a test for wraparound, which prevents vectorisation.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from kvstore.compression.kernels.cpu.eden import Doubles, decode_block, encode_block, masks_of
from kvstore.compression.kernels.cpu.philox import words
from kvstore.compression.kernels.cpu.pointers import (
    AHEAD,
    add_in_any_order,
    float32,
    jit,
    prefetch,
    read,
    uint64,
    write,
)
from kvstore.compression.kernels.reference.balanced import (
    INVERSES,
    LAST,
    ONE,
    ROOT_TWO,
    SCALES,
    min_live_rows,
    row_count,
)
from kvstore.compression.kernels.reference.dense import blocks_of
from kvstore.compression.kernels.reference.eden import MIN_BLOCK_WIDTH, largest_scale, levels_of, padded_size
from kvstore.compression.kernels.reference.twobit import Floats, Words
from kvstore.validation import FLOAT32_MAX

type Codes = NDArray[np.uint8]


@jit
def _row(r: int, n: int, columns: int, first: int) -> tuple[int, int, int]:
    """Return the start and stop of row `r` within a chunk of `n` elements, and the column of its first element."""
    start = max(r * columns - first, 0)
    return start, min((r + 1) * columns - first, n), start + first - r * columns


@jit
def _codes_of(mean_squares: Doubles) -> Codes:
    """Round the roots of float64 mean squares to the nearest scales, and return a base byte and one code for each.

    Scales are half powers of two, and `base + code` is a scale's index in `SCALES`. A mean square of 0 gets the code 0,
    and any other at least 1.
    """
    # Scales are half powers of two, so the float64 exponent of a mean square indexes its root. The factor `ROOT_TWO`
    # turns rounding down into rounding to nearest.
    index = (mean_squares * ROOT_TWO).view(np.int64)
    largest = 0
    for i in range(len(index)):
        exponent = (index[i] >> 52) - 1023
        index[i] = min(max(exponent + ONE, 1), LAST) if index[i] else 0
        largest = max(largest, index[i])

    # The base shifts the largest index into one byte. Scales that are too small for that get the code 1.
    codes = np.empty(1 + len(index), np.uint8)
    codes[0] = base = max(largest - 255, 0)
    for i in range(len(index)):
        codes[1 + i] = max(index[i] - base, 1) if index[i] else 0
    return codes


@jit
def _scales_of(codes: Codes, table: Floats) -> Floats:
    """Return the float32 entry of `table` (`SCALES` or `INVERSES`) for each code after the base. Code 0 gives 0."""
    scales = np.empty(len(codes) - 1, np.float32)
    base = uint64(codes[0])
    for i in range(len(scales)):
        code = uint64(codes[1 + i])
        scales[i] = table[base + code] if code else float32(0)
    return scales


@jit
def _codes(x: Floats, rows: int, least: int, columns: int, first: int, inverses: Floats) -> tuple[Codes, Codes, int]:
    """Compute a chunk's row and column scales. Return their codes, and the number of elements in live rows.

    A scale is a root mean square, coded by `_codes_of`. The columns are measured after dividing each row by its scale.
    The column codes are empty if fewer than `least` rows are live. `inverses` is the table `INVERSES`.
    """
    mean_squares = np.empty(rows)
    live_rows = 0
    size = 0

    # Find each row's mean square, while prefetching the next row in cache lines of 16 elements.
    for r in range(rows):
        start, stop, _ = _row(r, len(x), columns, first)
        length = stop - start
        for line in range(stop, stop + min(length, 4 * AHEAD), 16):
            prefetch(x, line)
        total = 0.0
        for j in range(length):
            value = np.float64(x[uint64(start + j)])
            total = add_in_any_order(total, value * value)
        mean_squares[r] = total / length
        live_rows += total > 0
        size += length if total > 0 else 0

    # The columns are measured after the rows have been scaled.
    row_codes = _codes_of(mean_squares)
    if live_rows < least:
        return row_codes, np.empty(0, np.uint8), size
    return row_codes, _codes_of(_column_squares(x, _scales_of(row_codes, inverses), columns, first) / live_rows), size


@jit
def _column_squares(x: Floats, row_factors: Floats, columns: int, first: int) -> Doubles:
    """Return the float64 sum of squares of each column, after multiplying each row by its factor."""
    sums = np.zeros(columns)
    for r in range(len(row_factors)):
        factor = row_factors[r]
        if factor:
            start, stop, column = _row(r, len(x), columns, first)
            for j in range(stop - start):
                value = np.float64(x[uint64(start + j)] * factor)
                sums[uint64(column + j)] += value * value
    return sums


@jit
def _column_scales(codes: Codes, table: Floats, length: int) -> Floats:
    """Return the entries of `table` for the column codes, or `length` ones if there are no column codes."""
    scales: Floats = _scales_of(codes, table) if len(codes) else np.ones(length, np.float32)
    return scales


@jit
def _padded(n: int, block: int) -> int:
    """Return the size of `n` elements after the last block is padded to a power of two, at least `MIN_BLOCK_WIDTH`."""
    if not n:
        return 0
    whole = (n - 1) // block * block
    width = MIN_BLOCK_WIDTH
    while width < n - whole:
        width *= 2
    return whole + width


@jit
def _encode(
    x: Floats,
    rows: int,
    least: int,
    columns: int,
    first: int,
    inverses: Floats,
    key: np.uint64,
    chunk: int,
    block: int,
    level: Floats,
    bits: int,
    scaled: bool,
    most: float,
) -> Codes:
    """Scale the rows and columns of `x`, quantise its live rows with EDEN, and return the whole uint8 payload.

    Args:
        least: The number of live rows from which columns are scaled.
        inverses: The table `INVERSES`.
        key: With `chunk`, selects the Philox stream of the rotation.
        level: The magnitudes to which rotated elements are rounded.
        most: The upper limit of a block's scale.
    """
    row_codes, column_codes, size = _codes(x, rows, least, columns, first, inverses)

    # Lay out the payload: row codes, column codes, padding to four bytes, block scales, bit planes.
    padded = _padded(size, block)
    scales_start = (len(row_codes) + len(column_codes) + 3) // 4 * 4
    planes_start = scales_start + 4 * ((size + block - 1) // block)
    data = np.zeros(planes_start + bits * padded // 8, np.uint8)
    for i in range(len(row_codes)):
        data[i] = row_codes[i]
    for i in range(len(column_codes)):
        data[len(row_codes) + i] = column_codes[i]
    scales = data[scales_start:planes_start].view(np.float32)
    planes = data[planes_start:].view(np.uint32)

    row_factors = _scales_of(row_codes, inverses)
    column_factors = _column_scales(column_codes, inverses, min(columns, len(x)))
    signs = words(key, chunk, padded // 32)
    scratch = np.empty(block // 16)
    piece = np.empty(block, np.float32)

    # Gather the scaled elements of live rows in `piece`, and encode it whenever it holds a whole block. `done` counts
    # the encoded elements, and `filled` those in `piece`.
    done = 0
    filled = 0
    for r in range(rows):
        start, stop, column = _row(r, len(x), columns, first)
        factor = row_factors[r]
        column = column if len(column_codes) else 0
        while factor and start < stop:
            count = min(stop - start, block - filled)
            for j in range(count):
                piece[uint64(filled + j)] = x[uint64(start + j)] * factor * column_factors[uint64(column + j)]
            start = start + count
            column = column + count
            filled = filled + count
            if filled == min(block, size - done):
                # A word of signs, or of one bit plane, covers 32 elements.
                word = done // 32
                rotated = piece[: padded - done]
                ahead = x[start:]
                scale = encode_block(
                    piece[:filled], signs[word:], level, bits, scaled, planes[word * bits :], rotated, scratch, ahead
                )
                scales[done // block] = min(scale, most)
                done = done + filled
                filled = 0
    return data


@jit
def _decode(
    row_codes: Codes,
    column_codes: Codes,
    columns: int,
    first: int,
    table: Floats,
    size: int,
    scales: Floats,
    planes: Words,
    key: np.uint64,
    chunk: int,
    block: int,
    level: Floats,
    mask: Words,
    bits: int,
    add: bool,
    out: Floats,
) -> None:
    """Decode the `size` elements of the live rows with EDEN, undo their scaling, and write or add them to `out`.

    Values are clamped to the range of float32. Without `add`, the other rows are zeroed. `table` is `SCALES`, and
    `level` and `mask` come from `levels_of` and `masks_of`.
    """
    row_scales = _scales_of(row_codes, table)
    limit = float32(FLOAT32_MAX)
    padded = _padded(size, block)
    column_scales = _column_scales(column_codes, table, min(columns, len(out)))
    signs = words(key, chunk, padded // 32)
    piece = np.empty(block, np.float32)
    y = np.empty(block, np.float32)

    # Decode one block at a time into `piece`, and distribute it over the rows. `done` counts the decoded elements,
    # `held` those in `piece`, and `used` those of them that have been consumed.
    done = 0
    used = 0
    held = 0
    for r in range(len(row_scales)):
        start, stop, column = _row(r, len(out), columns, first)
        scale = row_scales[r]
        column = column if len(column_codes) else 0
        if not scale and not add:
            out[start:stop] = 0
        while scale and start < stop:
            # `piece` is used up, so decode the next block into it.
            if used == held:
                word = done // 32
                used = 0
                held = min(block, size - done)
                if held <= 0:  # `size` was too small.
                    return
                codes = planes[word * bits :]
                rotated = y[: padded - done]
                ahead = out[start:]
                decode_block(
                    codes, scales[done // block], signs[word:], level, mask, bits, rotated, False, piece[:held], ahead
                )
                done += held

            count = min(stop - start, held - used)
            source = piece[used:]
            row = out[start : start + count]
            factors = column_scales[column:]
            for j in range(count):
                value = source[j] * factors[j] * scale
                value = limit if value > limit else value
                value = -limit if value < -limit else value
                row[j] = (row[j] if add else float32(0)) + value
            start = start + count
            column = column + count
            used = used + count


def encode(
    x: Floats, columns: int, first: int, key: int, chunk: int, block: int, bits: int, scaled: bool, whole: bool = False
) -> Codes:
    """Return the complete `balanced` payload of the float32 chunk `x`, as a new uint8 array.

    This fuses `balance` and `eden.encode` of the other backends. `key` and `chunk` select the rotation's Philox stream,
    `scaled` the scale of least error, and `whole` the integer levels of `levels_of`.
    """
    x, rows = read(x, np.float32, x.size), row_count(x.size, columns, first)
    data: Codes = _encode(
        x,
        rows,
        min_live_rows(rows, columns),
        columns,
        first,
        INVERSES,
        np.uint64(key),
        chunk,
        block,
        levels_of(bits, whole),
        bits,
        scaled,
        largest_scale(bits, block),
    )
    return data


def decode(
    row_codes: Codes,
    column_codes: Codes,
    columns: int,
    first: int,
    size: int,
    scales: Floats,
    codes: Words,
    key: int,
    chunk: int,
    block: int,
    bits: int,
    add: bool,
    out: Floats,
    whole: bool = False,
) -> None:
    """Decode the parts of a `balanced` payload into the float32 array `out`, or add them to it with `add`.

    Without `add`, the rows that are not live are zeroed. Raises ArrayError if an array has the wrong size or dtype.

    This fuses `eden.decode` and `restore` of the other backends. `size` is the number of elements in live rows, which
    `scales` (float32) and `codes` (uint32) encode.
    """
    row_codes = read(row_codes, np.uint8, 1 + row_count(out.size, columns, first))
    column_codes = read(column_codes, np.uint8, 1 + columns if column_codes.size else 0)
    scales = read(scales, np.float32, blocks_of(size, block))
    codes = read(codes, np.uint32, padded_size(size, block) // 32 * bits)

    _decode(
        row_codes,
        column_codes,
        columns,
        first,
        SCALES,
        size,
        scales,
        codes,
        np.uint64(key),
        chunk,
        block,
        levels_of(bits, whole),
        masks_of(bits, whole),
        bits,
        add,
        write(out, np.float32, out.size),
    )
