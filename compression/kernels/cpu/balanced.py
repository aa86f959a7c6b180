"""The kernels of `reference/balanced` in numba: same names, same bits."""

from __future__ import annotations

from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from kvstore.compression.kernels.cpu.pointers import float32, intrinsic, jit, read, types, write
from kvstore.compression.kernels.reference.balanced import (
    INVERSES,
    LAST,
    ONE,
    ROOT_TWO,
    SCALES,
    least_live,
    live_size,
    row_count,
)
from kvstore.compression.kernels.reference.twobit import Floats
from kvstore.parameters import FLOAT32_MAX

Codes: TypeAlias = NDArray[np.uint8]
Doubles: TypeAlias = NDArray[np.float64]


@intrinsic
def _add_in_any_order(typing: Any, a: Any, b: Any) -> Any:
    """a + b as float64, with permission to reorder a sum of such additions, so that the compiler vectorises it."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        return builder.fadd(*arguments, flags=("reassoc", "nsz"))

    return types.float64(types.float64, types.float64), generate


@jit
def _row(r: int, n: int, columns: int, first: int) -> tuple[int, int, int]:
    """Return where row r begins and ends in the chunk, and its first column."""
    start = max(r * columns - first, 0)
    return start, min((r + 1) * columns - first, n), start + first - r * columns


@jit
def _codes_of(mean_squares: Doubles) -> Codes:
    index = (mean_squares * ROOT_TWO).view(np.int64)
    largest = 0
    for i in range(len(index)):
        exponent = (index[i] >> 52) - 1023
        index[i] = min(max(exponent + ONE, 1), LAST) if index[i] else 0
        largest = max(largest, index[i])
    codes = np.empty(1 + len(index), np.uint8)
    codes[0] = base = max(largest - 255, 0)
    for i in range(len(index)):
        codes[1 + i] = max(index[i] - base, 1) if index[i] else 0
    return codes


@jit
def _scales_of(codes: Codes, table: Floats) -> Floats:
    scales = np.empty(len(codes) - 1, np.float32)
    for i in range(len(scales)):
        scales[i] = table[int(codes[0]) + int(codes[1 + i])] if codes[1 + i] else 0
    return scales


@jit
def _balance(
    x: Floats, rows: int, least: int, columns: int, first: int, inverses: Floats, y: Floats
) -> tuple[Codes, Codes, int]:
    mean_squares, live = np.empty(rows), 0
    for r in range(rows):
        start, stop, _ = _row(r, len(x), columns, first)
        row, total = x[start:stop], 0.0
        for j in range(len(row)):
            total = _add_in_any_order(total, np.float64(row[j]) * np.float64(row[j]))
        mean_squares[r] = total / len(row)
        live += total > 0
    row_codes = _codes_of(mean_squares)
    row_factors, column_codes = _scales_of(row_codes, inverses), np.empty(0, np.uint8)
    if live >= least:
        column_codes = _codes_of(_column_squares(x, row_factors, columns, first) / live)
        column_factors = _scales_of(column_codes, inverses)
    else:
        column_factors = np.ones(min(columns, len(x)), np.float32)
    size = 0
    for r in range(rows):
        factor = row_factors[r]
        if factor:
            start, stop, column = _row(r, len(x), columns, first)
            row, target, factors = x[start:stop], y[size:], column_factors[column if len(column_codes) else 0 :]
            for j in range(len(row)):
                target[j] = row[j] * factor * factors[j]
            size += len(row)
    return row_codes, column_codes, size


@jit
def _column_squares(x: Floats, row_factors: Floats, columns: int, first: int) -> Doubles:
    sums = np.zeros(columns)
    for r in range(len(row_factors)):
        factor = row_factors[r]
        if factor:
            start, stop, column = _row(r, len(x), columns, first)
            row = x[start:stop]
            target = sums[column:]
            for j in range(len(row)):
                value = np.float64(row[j] * factor)
                target[j] += value * value
    return sums


@jit
def _restore(
    y: Floats, row_codes: Codes, column_codes: Codes, columns: int, first: int, table: Floats, add: bool, out: Floats
) -> None:
    row_scales, most, size = _scales_of(row_codes, table), float32(FLOAT32_MAX), 0
    if len(column_codes):
        column_scales = _scales_of(column_codes, table)
    else:
        column_scales = np.ones(min(columns, len(out)), np.float32)
    for r in range(len(row_scales)):
        start, stop, column = _row(r, len(out), columns, first)
        row, scale = out[start:stop], row_scales[r]
        if scale:
            source, scales = y[size:], column_scales[column if len(column_codes) else 0 :]
            for j in range(len(row)):
                value = source[j] * scales[j] * scale
                value = most if value > most else value
                value = -most if value < -most else value
                row[j] = (row[j] if add else float32(0)) + value
            size += len(row)
        elif not add:
            row[:] = 0


def balance(x: Floats, columns: int, first: int) -> tuple[Codes, Codes, Floats]:
    x, y = read(x, np.float32, x.size), np.empty(x.size, np.float32)
    rows = row_count(x.size, columns, first)
    row_codes, column_codes, size = _balance(x, rows, least_live(rows, columns), columns, first, INVERSES, y)
    return row_codes, column_codes, y[:size]


def restore(y: Floats, row_codes: Codes, column_codes: Codes, columns: int, first: int, add: bool, out: Floats) -> None:
    row_codes = read(row_codes, np.uint8, 1 + row_count(out.size, columns, first))
    column_codes = read(column_codes, np.uint8, 1 + columns if column_codes.size else 0)
    y = read(y, np.float32, live_size(row_codes, out.size, columns, first)[1])
    _restore(y, row_codes, column_codes, columns, first, SCALES, add, write(out, np.float32, out.size))
