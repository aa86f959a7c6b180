"""Row and column scaling for many chunks at once; `reference.balanced` describes the codes."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from kvstore.compression.kernels.reference.balanced import INVERSES, LAST, ONE, ROOT_TWO, SCALES, row_count
from kvstore.compression.kernels.torch.tensors import Fragments, has_float64, joined, upload, widest_float

_FIXED_POINT = 2.0**30
"""The scale of the int32 fixed-point sums in `LineScaler._roots`."""


class MatrixPiece(NamedTuple):
    """A chunk's place in its row-major matrix: `n` consecutive elements, beginning in column `first`."""

    n: int
    columns: int
    first: int

    @property
    def rows(self) -> int:
        """The number of rows that the piece touches, including partial ones."""
        return row_count(*self)

    def row_lengths(self) -> Any:
        """Return the number of the piece's elements in each of its rows, as a NumPy array."""
        return np.diff((np.arange(self.rows + 1) * self.columns - self.first).clip(0, self.n))


class _Tables(NamedTuple):
    """Lookup tables on a device that convert mean squares to scale codes, and codes to scales.

    An *index* is a position in `SCALES`. A chunk's *top* is its largest index, but at least 255.

    Attributes:
        bounds: The mean squares at which the index rises; without float64, their roots.
        base_of_top: The chunk's base byte.
        code_of_top_and_index: A line's one-byte code.
        inverse_of_top_and_index: The factor by which an encoder multiplies the line.
        scale_of_base_and_code: The factor by which a decoder multiplies the line.
    """

    bounds: Tensor
    base_of_top: Tensor
    code_of_top_and_index: Tensor
    inverse_of_top_and_index: Tensor
    scale_of_base_and_code: Tensor


@cache
def _tables(device: torch.device, float64: bool) -> _Tables:
    """Build and cache the `_Tables` of a device. Without `float64`, the bounds apply to root mean squares."""
    # Index 0 is for a line of zeros. From index 2 on, the bound is the geometric mean of two neighbouring squared
    # scales.
    index = np.arange(LAST + 1)
    squares = np.ldexp(1 / ROOT_TWO, index[2:] - ONE)
    if float64:
        bounds = np.concatenate([[np.finfo(np.float64).tiny], squares])
    else:  # Use bounds of the root, since squares leave the range of float32.
        bounds = np.concatenate([[np.finfo(np.float32).tiny], np.sqrt(squares)]).astype(np.float32)

    # The tables have a row for each top, the largest index of a chunk. A code is the index minus the base, which makes
    # the top fit in a byte. Code 0 is reserved for lines of zeros, so other codes are at least 1.
    base = np.maximum(index - 255, 0)[:, None]
    codes = np.maximum(index - base, index > 0).clip(max=255)

    # The decoder's table has a row for each base and a column for each code.
    every_byte = np.arange(256)
    scales = SCALES[(every_byte[:, None] + every_byte).clip(max=LAST) * (every_byte > 0)]
    arrays = bounds, base[:, 0].astype(np.uint8), codes.astype(np.uint8), INVERSES[(base + codes) * (codes > 0)], scales

    # The copies block, because all streams share the tables.
    return _Tables(*(torch.from_numpy(array).to(device) for array in arrays))


class RunIndex:
    """A compact index tensor made of runs: run i has `lengths[i]` >= 1 entries that rise from `firsts[i]` by `step`.

    It stores two numbers per run. The entries are as many as a gradient's elements, so they are recomputed for each
    use.
    """

    def __init__(self, firsts: Any, lengths: Any, step: int, device: torch.device) -> None:
        """Upload each run's position, and the jump to its first entry from the end of the previous run."""
        lasts = firsts + step * (lengths - 1)
        self._starts = upload(np.cumsum(lengths) - lengths, device, np.int64)
        self._jumps = upload(firsts - np.concatenate([[0], lasts[:-1]]), device, np.int32)
        self._steps = upload([step], device, np.int32).expand(int(lengths.sum()))

    def index(self) -> Tensor:
        """Return all entries as an int32 tensor, by a cumulative sum of the steps and the jumps between runs."""
        return self._steps.index_copy(0, self._starts, self._jumps).cumsum(0, dtype=torch.int32)


class LineScaler:
    """Divides or multiplies the *lines* of many chunks by their scales: all their rows, or all their columns.

    An instance holds the index tensors for one fixed list of pieces on one device.
    """

    def __init__(self, pieces: Sequence[MatrixPiece], device: torch.device, *, by_columns: bool) -> None:
        """Number the rows of all `pieces`, or their columns with `by_columns`, and upload the index tensors."""
        self._device = device
        self._lines = [piece.columns if by_columns else piece.rows for piece in pieces]

        # Number the lines of all pieces. `counts` divides a line's sum of squares, and `first_lines` is the line of
        # each row's first element.
        row_lengths = np.concatenate([piece.row_lengths() for piece in pieces])
        if by_columns:
            row_counts = [piece.rows for piece in pieces]
            counts = np.repeat(row_counts, self._lines)
            first_lines: Any = np.repeat(np.cumsum(self._lines) - self._lines, row_counts)
            first_lines[np.cumsum(row_counts) - row_counts] += [piece.first for piece in pieces]
        else:
            counts = row_lengths
            first_lines = np.arange(row_lengths.size)

        # Along a row, the column number rises by 1, while the row number stays the same.
        self._line_of_elements = RunIndex(first_lines, row_lengths, int(by_columns), device)
        self._counts = upload(counts, device, widest_float(device))
        self._piece_of_line = upload(np.repeat(np.arange(len(pieces)), self._lines), device, np.int64)
        self._least_top = upload([255] * len(pieces), device, np.int64)
        self._zero = upload([0], device, widest_float(device))
        self._tables = _tables(device, has_float64(device))

    def divide(self, chunks: Sequence[Tensor]) -> tuple[Tensor, Tensor, Tensor]:
        """Divide each line of the float32 chunks by its root mean square, rounded to one of `SCALES`.

        Return the scaled elements of all chunks as one tensor, each chunk's base byte, and each line's uint8 code.
        """
        x = joined(chunks)
        line_of_element = self._line_of_elements.index()
        tables = self._tables
        line_sizes = (
            self._mean_squares(x, line_of_element) if has_float64(self._device) else self._roots(x, line_of_element)
        )
        index = torch.bucketize(line_sizes, tables.bounds, right=True)  # int64, or each lookup would convert it.

        # A chunk's *top*, its largest index into `SCALES` but at least 255, decides its base. Codes are relative to the
        # base.
        tops = self._least_top.clone().scatter_reduce_(0, self._piece_of_line, index, "amax")
        top = tops.index_select(0, self._piece_of_line)
        bases = tables.base_of_top.index_select(0, tops)
        codes = tables.code_of_top_and_index[top, index]
        scaled = tables.inverse_of_top_and_index[top, index].index_select(0, line_of_element).mul_(x)
        return scaled, bases, codes

    def fragments(self, bases: Tensor, codes: Tensor) -> Fragments:
        """Split the results of `divide` by chunk: a list of the base byte and the codes for each."""
        return [list(parts) for parts in zip(bases.split(1), codes.split(self._lines), strict=True)]

    def multiply(self, values: Sequence[Tensor], codes: Sequence[Tensor]) -> Tensor:
        """Undo `divide`: return the concatenated `values` multiplied by their lines' scales.

        `codes` has each chunk's base byte followed by its codes.
        """
        # Put all base bytes first, so that a chunk's number indexes its base. The codes of all lines follow.
        bases_and_codes = torch.cat([part[:1] for part in codes] + [part[1:] for part in codes]).long()
        base = bases_and_codes.index_select(0, self._piece_of_line)
        scales = self._tables.scale_of_base_and_code[base, bases_and_codes[len(codes) :]]
        return scales.index_select(0, self._line_of_elements.index()).mul_(joined(values))

    def _mean_squares(self, x: Tensor, line: Tensor) -> Tensor:
        """Return each line's mean square in float64. `line` has the line number of each element of `x`."""
        squares = torch.addcmul(self._zero, x, x)  # The zero promotes them to float64, where they are exact.
        return self._zero.expand(self._counts.shape).index_add(0, line, squares).div_(self._counts)

    def _roots(self, x: Tensor, line: Tensor) -> Tensor:
        """Return each line's root mean square on a device without float64. `line` has each element's line number.

        Squares are taken relative to the line's peak, and summed in fixed point, so their order does not matter. Only a
        line of zeros gives 0.
        """
        tiny = torch.finfo(torch.float32).tiny
        magnitudes = x.abs()
        peaks = self._zero.expand(self._counts.shape).scatter_reduce(0, line.long(), magnitudes, "amax")
        shares = magnitudes.div_(peaks.clamp(min=tiny).index_select(0, line)).square_()

        # Each share is at most 1. Dividing by the line's count before the sum keeps the total within int32.
        shares.mul_((_FIXED_POINT / self._counts).index_select(0, line)).round_()
        sums = torch.zeros_like(peaks, dtype=torch.int32).index_add_(0, line, shares.int())
        roots = (sums / _FIXED_POINT).sqrt_().mul_(peaks)
        return torch.where(peaks > 0, roots.clamp_(min=tiny), peaks)
