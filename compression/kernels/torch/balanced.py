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


class Piece(NamedTuple):
    """`n` elements of a row-major matrix, from column `first` on."""

    n: int
    columns: int
    first: int

    @property
    def rows(self) -> int:
        return row_count(*self)

    def row_lengths(self) -> Any:
        """Return the number of its elements in each row."""
        return np.diff((np.arange(self.rows + 1) * self.columns - self.first).clip(0, self.n))


class _Tables(NamedTuple):
    """What turns a mean square into an index of `SCALES`, and that into a code. `top` is the largest index, or 255."""

    bounds: Tensor
    base_of_top: Tensor
    code_of_top_and_index: Tensor
    inverse_of_top_and_index: Tensor
    scale_of_base_and_code: Tensor


@cache
def _tables(device: torch.device, float64: bool) -> _Tables:
    index = np.arange(LAST + 1)
    squares = np.ldexp(1 / ROOT_TWO, index[2:] - ONE)
    if float64:
        bounds = np.concatenate([[np.finfo(np.float64).tiny], squares])
    else:  # bounds of the root, since squares leave the range of float32
        bounds = np.concatenate([[np.finfo(np.float32).tiny], np.sqrt(squares)]).astype(np.float32)
    base = np.maximum(index - 255, 0)[:, None]
    codes = np.maximum(index - base, index > 0).clip(max=255)
    every_byte = np.arange(256)
    scales = SCALES[(every_byte[:, None] + every_byte).clip(max=LAST) * (every_byte > 0)]
    arrays = bounds, base[:, 0].astype(np.uint8), codes.astype(np.uint8), INVERSES[(base + codes) * (codes > 0)], scales
    return _Tables(*(torch.from_numpy(array).to(device) for array in arrays))  # blocking, as all streams share them


class Runs:
    """An index made of runs: run i has `lengths[i]` entries, at least one, that rise from `firsts[i]` by `step`.

    It keeps two numbers per run. The entries, which are as many as a gradient's, are recomputed for each use.
    """

    def __init__(self, firsts: Any, lengths: Any, step: int, device: torch.device) -> None:
        lasts = firsts + step * (lengths - 1)
        self._starts = upload(np.cumsum(lengths) - lengths, device, np.int64)
        self._jumps = upload(firsts - np.concatenate([[0], lasts[:-1]]), device, np.int32)
        self._steps = upload([step], device, np.int32).expand(int(lengths.sum()))

    def index(self) -> Tensor:
        """Return the entries as int32."""
        return self._steps.index_copy(0, self._starts, self._jumps).cumsum(0, dtype=torch.int32)


class Scaling:
    """Scales the *lines* of some pieces: all their rows, or all their columns."""

    def __init__(self, pieces: Sequence[Piece], device: torch.device, *, by_columns: bool) -> None:
        self._device = device
        self._lines = [piece.columns if by_columns else piece.rows for piece in pieces]
        lengths = np.concatenate([piece.row_lengths() for piece in pieces])
        if by_columns:
            rows = [piece.rows for piece in pieces]
            counts = np.repeat(rows, self._lines)
            first_lines: Any = np.repeat(np.cumsum(self._lines) - self._lines, rows)
            first_lines[np.cumsum(rows) - rows] += [piece.first for piece in pieces]
        else:
            counts = lengths
            first_lines = np.arange(lengths.size)
        self._line_of_elements = Runs(first_lines, lengths, int(by_columns), device)
        self._counts = upload(counts, device, widest_float(device))
        self._piece_of_line = upload(np.repeat(np.arange(len(pieces)), self._lines), device, np.int64)
        self._least_top = upload([255] * len(pieces), device, np.int64)
        self._zero = upload([0], device, widest_float(device))
        self._tables = _tables(device, has_float64(device))

    def divide(self, chunks: Sequence[Tensor]) -> tuple[Tensor, Tensor, Tensor]:
        """Return the float32 chunks, joined and divided by their lines' scales; each chunk's base; each line's code."""
        x = joined(chunks)
        line = self._line_of_elements.index()
        tables = self._tables
        found = self._mean_squares(x, line) if has_float64(self._device) else self._roots(x, line)
        index = torch.bucketize(found, tables.bounds, right=True)  # int64, or each lookup would convert it
        tops = self._least_top.clone().scatter_reduce_(0, self._piece_of_line, index, "amax")
        top = tops.index_select(0, self._piece_of_line)
        bases = tables.base_of_top.index_select(0, tops)
        codes = tables.code_of_top_and_index[top, index]
        y = tables.inverse_of_top_and_index[top, index].index_select(0, line).mul_(x)
        return y, bases, codes

    def fragments(self, bases: Tensor, codes: Tensor) -> Fragments:
        """Return the base and the codes of each chunk."""
        return [list(parts) for parts in zip(bases.split(1), codes.split(self._lines), strict=True)]

    def multiply(self, values: Sequence[Tensor], codes: Sequence[Tensor]) -> Tensor:
        """Return `values`, joined and multiplied by their lines' scales. `codes`: each chunk's, with its base."""
        numbers = torch.cat([part[:1] for part in codes] + [part[1:] for part in codes]).long()
        base = numbers.index_select(0, self._piece_of_line)
        scales = self._tables.scale_of_base_and_code[base, numbers[len(codes) :]]
        return scales.index_select(0, self._line_of_elements.index()).mul_(joined(values))

    def _mean_squares(self, x: Tensor, line: Tensor) -> Tensor:
        squares = torch.addcmul(self._zero, x, x)  # in the zero's float64, where they are exact
        return self._zero.expand(self._counts.shape).index_add(0, line, squares).div_(self._counts)

    def _roots(self, x: Tensor, line: Tensor) -> Tensor:
        """Return the root mean squares without float64. Sums are integers, so their order does not matter."""
        tiny = torch.finfo(torch.float32).tiny
        magnitudes = x.abs()
        peaks = self._zero.expand(self._counts.shape).scatter_reduce(0, line.long(), magnitudes, "amax")
        shares = magnitudes.div_(peaks.clamp(min=tiny).index_select(0, line)).square_()
        shares.mul_((_FIXED_POINT / self._counts).index_select(0, line)).round_()
        sums = torch.zeros_like(peaks, dtype=torch.int32).index_add_(0, line, shares.int())
        roots = (sums / _FIXED_POINT).sqrt_().mul_(peaks)
        return torch.where(peaks > 0, roots.clamp_(min=tiny), peaks)
