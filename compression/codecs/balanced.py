"""Balanced EDEN, the codec behind `auto`: rows and columns are scaled to equal magnitude before EDEN quantises them.

EDEN spreads its noise evenly over a block. Adam divides each element by its own magnitude, so that noise swamps the
small elements, and it moves embedding rows that had no gradient. Here each row is first divided by its root mean
square, then each column by its own; the decoder multiplies them back. An element's noise is then proportional to the
scales of its row and column. All-zero rows are not sent, and decode to exact zeros. The codec is as unbiased as EDEN.

Each chunk has its own scales, so chunks stay independent of each other. `columns_of` maps a key's shape to a matrix.

Bytes: the row codes; the column codes, if the chunk has enough non-zero rows; zeros up to a multiple of four bytes;
EDEN's payload for the elements of the non-zero rows. `kernels.reference.balanced` describes the codes. The meta is
EDEN's, plus `columns` and `whole`. `whole` is 1 if two-bit codes decode to integer levels, which is faster, and counts
as 0 if it is absent.

A pseudo-gradient of local steps is decorrelated first (see `decorrelation`), and its meta has `factors` as 1. The bytes
above are then followed by the factor of each block, and by one byte with the number of each factor's columns that were
sent. If that is 0, there are no factors.
"""

from __future__ import annotations

import math
from functools import lru_cache
from typing import Any, ClassVar, NamedTuple

import numpy as np
from msgspec import structs

from kvstore.compression import decorrelation
from kvstore.compression.codec import Array, Context, Opened, Params, Payload, State, chunk_length
from kvstore.compression.codecs.eden import Eden, EdenParams
from kvstore.compression.kernels.choose import kernels_for
from kvstore.compression.kernels.reference.balanced import LAST, live_size, min_live_rows, row_count
from kvstore.compression.kernels.threads import yielding
from kvstore.compression.matrices import MAX_LINES, matrix_in, whole_row_count
from kvstore.compression.payloads import add_into, payload_error, payload_integer, write_into

SMALL_VECTOR = 8192
"""Vectors with fewer elements, such as biases and normalisation weights, are sent uncompressed."""
FLAT_COLUMNS = 256
"""The row length into which longer vectors are cut."""
FACTOR_SHARE = 0.45
"""The most that factors may add to a payload. Pulls have none, so a round's traffic grows by less than a quarter."""
_RELATIVE_ERRORS = {1: 0.571, 2: 0.133, 3: 0.036, 4: 0.010}
"""By bits, the squared error of unbiased EDEN, divided by the input's squared norm."""
_SHORT_ROW = 64
"""The minimum number of elements for which a key's trailing dimensions count as a row of their own."""
_MAX_COLUMNS = 2**61
"""The largest `columns` that a payload's meta may declare."""
_MAX_BASE = LAST - 255
"""The largest valid base of the scale codes. Above it, a one-byte code could point beyond the table of scales."""


@lru_cache(maxsize=1024)
def columns_of(shape: tuple[int, ...]) -> int:
    """Return the row length of the matrix as which a key of this shape is scaled.

    Leading dimensions of 1 are ignored, and a vector has rows of `FLAT_COLUMNS`. A convolution kernel has a row per
    output channel, and a stack of matrices has the rows of all its matrices.
    """
    while shape[:1] == (1,):
        shape = shape[1:]
    if len(shape) < 2:
        return FLAT_COLUMNS

    # While the dimensions after the second make a long enough row, the first one only stacks matrices.
    while math.prod(shape[2:]) >= _SHORT_ROW:
        shape = shape[1:]
    return max(math.prod(shape[1:]), 1)


def is_matrix(shape: tuple[int, ...]) -> bool:
    """Return whether a key of this shape has elements along more than one axis."""
    n = math.prod(shape)
    return n > 1 and n not in shape


class BalancedParams(EdenParams, frozen=True, tag="balanced"):
    """The parameters of the `balanced` codec, which are the same as EDEN's."""


class DecorrelatedParams(BalancedParams, frozen=True, tag="balanced"):
    """The parameters of `balanced` for a pseudo-gradient, which is decorrelated. No setting selects or stores them."""


class _Factors(NamedTuple):
    """The bytes of a payload's factors, and the number of each factor's columns that they hold."""

    data: Array
    sent: int


class Balanced(Eden):
    """Row and column scaling, then EDEN; unbiased, suits Adam, and leaves out all-zero rows."""

    params_type: ClassVar[type[Params]] = BalancedParams
    whole_levels = True
    pull_feedback = False  # A residual would keep rows non-zero long after their last gradient.

    def __init__(self, params: Params | None = None) -> None:
        """Set the attributes as `Eden` does, except that the codec is never a `contraction`."""
        super().__init__(params)
        self.contraction = False  # `scaled` bounds the error of the scaled elements, not of the input.
        self.decorrelates = isinstance(params, DecorrelatedParams)

    def compresses(self, shape: tuple[int, ...]) -> bool:
        """Return False for a single element, and for a vector with fewer than `SMALL_VECTOR` elements."""
        return math.prod(shape) >= SMALL_VECTOR or is_matrix(shape)

    def max_bytes(self, n: int, dtype: np.dtype[Any]) -> int:
        """Return the payload size for `n` elements in a single column, the shape that needs the most scales."""
        return self.chunk_bytes(n, 1, 0)

    def key_bytes(self, shape: tuple[int, ...], dtype: np.dtype[Any]) -> int:
        """Return the sum of `chunk_bytes` over a key's default chunks, or its uncompressed size if it is declined."""
        n = math.prod(shape)
        columns = columns_of(shape)
        if not self.compresses(shape):
            return n * dtype.itemsize
        length = chunk_length(n)
        return sum(self.chunk_bytes(min(length, n - start), columns, start % columns) for start in range(0, n, length))

    def chunk_bytes(self, n: int, columns: int, first: int) -> int:
        """Return the maximum payload size of a chunk of `n` elements that begins in column `first`.

        The payload has this size if no row is all zeros, except that it may have smaller factors.
        """
        if not n:
            return 0
        rows = row_count(n, columns, first)
        size = _sizes(rows, rows, columns)[2] + super().max_bytes(n, np.dtype(np.float32))
        if not self.decorrelates:
            return size
        lines = _lines(n, columns, first)
        sent = decorrelation.affordable_columns(lines, FACTOR_SHARE * size)
        return size + decorrelation.factor_bytes(lines, sent) + 1

    def factor_columns(self, ctx: Context, live_rows: int) -> int:
        """Return how many columns of its factors a chunk sends, if `live_rows` of its whole rows are not all zeros.

        They are as many as fit into `FACTOR_SHARE` of the bytes without them. A vector has no factors.
        """
        if not live_rows or not is_matrix(ctx.shape):
            return 0
        columns = columns_of(ctx.shape)
        rows = row_count(ctx.n, columns, ctx.offset % columns)
        size = _sizes(rows, live_rows, columns)[2] + super().max_bytes(live_rows * columns, np.dtype(np.float32))
        return decorrelation.affordable_columns(_lines(ctx.n, columns, ctx.offset), FACTOR_SHARE * size)

    def encode(self, x: Array, state: State, ctx: Context) -> tuple[Payload, State]:
        """Decorrelate the chunk if it is a pseudo-gradient, and quantise it. The state is unchanged."""
        if not ctx.n:
            return super().encode(x, state, ctx)
        if not self.decorrelates:
            return self._quantise(x, ctx), state

        y = x.copy()
        matrix = matrix_in(y, columns_of(ctx.shape), ctx.offset)
        sent = self.factor_columns(ctx, _live_rows(matrix))
        factors = yielding(decorrelation).decorrelate(matrix, sent) if sent else []
        payload = self._quantise(y, ctx)
        return Payload(np.concatenate([payload.data, *factors, np.array([sent], np.uint8)]), payload.meta), state

    def _quantise(self, x: Array, ctx: Context) -> Payload:
        """Scale the rows and columns of a chunk that is not empty, and encode its non-zero rows with EDEN."""
        columns = columns_of(ctx.shape)
        kernels = kernels_for("balanced", x)
        if hasattr(kernels, "encode"):  # This backend fuses the scaling with EDEN.
            stream = self._stream(ctx)
            first = ctx.offset % columns
            data = kernels.encode(
                x, columns, first, stream, ctx.chunk, self.block, self.bits, self.params.scaled, self.whole_levels
            )
            return Payload(data, {"stream": stream, "bits": self.bits, "block": self.block, **self.meta(columns)})

        # Scale the chunk, and encode the elements of its non-zero rows, `y`, as an EDEN chunk of their own.
        row_codes, column_codes, y = kernels.balance(x, columns, ctx.offset % columns)
        inner, _ = super().encode(y, None, structs.replace(ctx, n=y.size))
        padding = np.zeros_like(row_codes, shape=(-(row_codes.size + column_codes.size) % 4,))
        data = np.concatenate([row_codes, column_codes, padding, inner.data])
        return Payload(data, {**inner.meta, **self.meta(columns)})

    def meta(self, columns: int) -> dict[str, int]:
        """Return the entries that a payload's meta adds to EDEN's: `columns`, `whole`, and possibly `factors`."""
        meta = {"columns": columns, "whole": int(self.whole_levels)}
        return meta | {"factors": 1} if self.decorrelates else meta

    def relative_error(self, payload: Payload) -> float:
        """Return EDEN's relative squared error for the payload's bits."""
        return _RELATIVE_ERRORS[int(payload.meta["bits"])]

    def open(self, payload: Payload, ctx: Context) -> Opened:
        """Validate a payload, and split it into the factors, the row codes, the column codes and EDEN's parts.

        Return the arguments of `_decode` from `factors` to `bits`, or the result of `Eden.open` for an empty chunk.
        """
        if not ctx.n:
            return super().open(payload, ctx)

        columns = payload_integer(payload, "columns", 1, _MAX_COLUMNS, ctx)
        first = ctx.offset % columns
        rows = row_count(ctx.n, columns, first)
        data = payload.data if hasattr(payload.data, "dtype") else np.frombuffer(payload.data, np.uint8)
        factors = None
        if "factors" in payload.meta and payload_integer(payload, "factors", 0, 1, ctx):
            data, factors = _split_factors(data, columns, ctx)
        if data.size <= rows:
            raise payload_error(ctx, f"the payload has {data.size} bytes, too few for the scales of {rows} rows")
        row_codes = data[: 1 + rows]

        # The row codes say which rows were sent, and so where the other parts begin.
        live_rows, live_elements = live_size(row_codes, ctx.n, columns, first)
        row_end, column_end, eden_start = _sizes(rows, live_rows, columns)
        if data.size < eden_start:
            raise payload_error(ctx, f"the payload has {data.size} bytes, but its scales alone require {eden_start}")
        column_codes = data[row_end:column_end]
        if int(row_codes[0]) > _MAX_BASE or (column_codes.size and int(column_codes[0]) > _MAX_BASE):
            raise payload_error(ctx, "the payload is corrupt: its scales are out of range for float32")

        # The rest is EDEN's payload for the elements of the non-zero rows.
        inner = super().open(Payload(data[eden_start:], payload.meta), structs.replace(ctx, n=live_elements))
        whole = "whole" in payload.meta and payload_integer(payload, "whole", 0, 1, ctx) == 1
        return factors, whole, row_codes, column_codes, columns, first, live_elements, *inner

    def add(self, opened: Opened, out: Array) -> None:
        """Decode an opened payload, undo its scaling, and add it to `out`. An empty chunk does nothing."""
        if out.size:
            add_into(out, _decode, True, *opened)

    def write(self, opened: Opened, out: Array) -> None:
        """Decode an opened payload, undo its scaling, and overwrite `out`. Omitted rows become zeros."""
        if out.size:
            write_into(out, _decode, False, *opened)


@lru_cache(maxsize=1024)
def _sizes(rows: int, live: int, columns: int) -> tuple[int, int, int]:
    """Return the byte offsets at which a payload's row codes end, its column codes end, and EDEN's part begins.

    `live` is the number of rows that are not all zeros. With too few of them, there are no column codes.
    """
    # Each set of codes begins with one byte for its base. EDEN's part begins at the next multiple of four bytes.
    column_end = 1 + rows + (1 + columns if live >= min_live_rows(rows, columns) else 0)
    return 1 + rows, column_end, column_end + -column_end % 4


def _lines(n: int, columns: int, offset: int) -> int:
    """Return the length of the shorter side of the matrix that a chunk's whole rows form."""
    return min(whole_row_count(n, columns, offset), columns)


def _live_rows(matrix: Array) -> int:
    """Return the number of rows that are not all zeros. Usually the first column shows that all are."""
    return len(matrix) if matrix[:, 0].all() else int(np.count_nonzero(matrix.any(axis=1)))


def _split_factors(data: Array, columns: int, ctx: Context) -> tuple[Array, _Factors | None]:
    """Return the bytes of a decorrelated payload that precede its factors, and the factors if there are any.

    Raises PayloadError if the number of their columns is impossible, or if the payload is too short for them.
    """
    lines = _lines(ctx.n, columns, ctx.offset)
    sent = int(data[-1]) if data.size else 0
    if sent > min(lines, MAX_LINES):
        raise payload_error(ctx, f"the payload is corrupt: its factors cannot have {sent} columns")

    start = data.size - 1 - decorrelation.factor_bytes(lines, sent)
    if start < 0:
        raise payload_error(ctx, f"the payload has {data.size} bytes, too few for its factors")
    return data[:start], _Factors(data[start:-1], sent) if sent else None


def _decode(
    add: bool,
    factors: _Factors | None,
    whole: bool,
    row_codes: Array,
    column_codes: Array,
    columns: int,
    first: int,
    size: int,
    scales: Array,
    codes: Array,
    stream: int,
    chunk: int,
    block: int,
    bits: int,
    out: Array,
) -> None:
    """Decode the `size` elements of the non-zero rows with EDEN, undo their scaling and decorrelation, and store them.

    With `add` they are added to `out`, and otherwise `out` is overwritten. `first` is the chunk's first column. The
    arguments `scales` to `bits` come from `Eden.open`.
    """
    if factors is not None:
        x = np.empty_like(out) if add else out
        eden = scales, codes, stream, chunk, block, bits
        _decode(False, None, whole, row_codes, column_codes, columns, first, size, *eden, x)
        yielding(decorrelation).correlate(matrix_in(x, columns, first), factors.data, factors.sent)
        if add:
            with np.errstate(over="ignore"):
                out += x
        return

    kernels = kernels_for("balanced", out)
    if hasattr(kernels, "decode"):  # This backend fuses the scaling with EDEN.
        kernels.decode(
            row_codes, column_codes, columns, first, size, scales, codes, stream, chunk, block, bits, add, out, whole
        )
        return

    y = np.empty_like(out, shape=(size,))
    if size:
        kernels_for("eden", out).decode(scales, codes, stream, chunk, block, bits, False, y, whole)
    kernels.restore(y, row_codes, column_codes, columns, first, add, out)
