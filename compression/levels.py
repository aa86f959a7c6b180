"""Encodes the sum of several workers' 2-bit pushes losslessly, as small integers.

Each of k pushes with the threshold t adds -t, 0 or t to an element. So the sum has one of 2k + 1 *levels*: -kt to kt in
steps of t. An element's *code* is the index of its level, from 0. A push whose threshold is m times the smallest
threshold counts as m pushes with the smallest one. Automatic thresholds are always such multiples.

Format: with L levels, a byte holds as many digits of base L as fit: 5 for one worker, 3 for two, 2 for up to seven, and
1 for up to 127. With m bytes, digit j of byte i, from the least significant, is the code of element j * m + i. Digits
beyond the last element are 0. This order lets NumPy work on contiguous runs, so no compiled kernel is needed.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import NamedTuple

import numpy as np

from kvstore.compression.kernels.reference.twobit import Bytes, Floats

MAX_LEVELS = 255
"""The maximum number of levels: the largest odd count whose codes fit into one byte."""


class LevelGrid(NamedTuple):
    """The values that a sum of 2-bit pushes can take: `i * unit` for each integer i from `-reach` to `reach`."""

    unit: float
    reach: int

    def levels(self) -> Floats:
        """Return the grid's values in ascending order as float32, rounded in the same way as a sum of 2-bit pushes."""
        return np.arange(-self.reach, self.reach + 1, dtype=np.float32) * np.float32(self.unit)


def grid_of(thresholds: Sequence[float]) -> LevelGrid | None:
    """Return the grid of a sum of pushes with these thresholds.

    Return None if a threshold is not a multiple of the smallest one, or if there would be more than `MAX_LEVELS`
    levels.
    """
    unit = min(thresholds)
    multiples = [threshold / unit for threshold in thresholds]
    if 2 * sum(multiples) + 1 > MAX_LEVELS or not all(multiple.is_integer() for multiple in multiples):
        return None
    return LevelGrid(unit, int(sum(multiples)))


@cache
def _digits(levels: int) -> Bytes:
    """Return a uint8 lookup table whose entry [j, b] is digit j of the byte b, in base `levels`.

    It has a row for each digit that fits into a byte, and a column for each valid byte.
    """
    per_byte = max(count for count in range(1, 9) if levels**count <= 256)

    # Digit j of the byte b is b // levels**j % levels.
    return (np.arange(levels**per_byte) // levels ** np.arange(per_byte)[:, None] % levels).astype(np.uint8)


def packed_bytes(elements: int, levels: int) -> int:
    """Return the number of bytes that hold the codes of `elements` elements, in base `levels`."""
    return -(-elements // len(_digits(levels)))  # Rounded up.


@np.errstate(all="ignore")  # An infinite sum fails the comparison.
def encode_levels(total: Floats, grid: LevelGrid) -> Bytes | None:
    """Return the packed codes of a flat float32 sum, or None if an element is not exactly a level of `grid`."""
    levels = 2 * grid.reach + 1
    unit = np.float32(grid.unit)
    reach = np.float32(grid.reach)
    size = packed_bytes(total.size, levels)
    packed = np.zeros(size, np.uint8)
    scratch = np.empty(size, np.float32)

    # Each contiguous run of `size` elements fills one digit of all bytes.
    for digit, start in enumerate(range(0, total.size, size)):
        run = total[start : start + size]

        # A code is value / unit + reach. Adding 0.5 makes the truncation round to the nearest integer.
        work = np.divide(run, unit, out=scratch[: run.size])
        work += reach + np.float32(0.5)
        codes = work.astype(np.uint8)

        # Decode the codes as `LevelGrid.levels` does, and compare the bits with the input.
        np.subtract(codes, reach, out=work)
        work *= unit
        if codes.max() >= levels or (work.view(np.uint32) != run.view(np.uint32)).any():
            return None

        codes *= np.uint8(levels**digit)
        packed[: run.size] += codes
    return packed


def are_valid(packed: Bytes, levels: int) -> bool:
    """Return whether every byte of `packed` consists only of codes below `levels`."""
    return int(packed.max(initial=0)) < len(_digits(levels)[0])


def decode_levels(packed: Bytes, table: Floats, out: Floats) -> None:
    """Unpack the codes, and write `table[code]` to each element of `out`.

    `table` has one value for each level. `packed` must have passed `are_valid`.
    """
    indices = packed.astype(np.intp)

    # Row j of `table[_digits(...)]` gives each byte's value for digit j, which fills the j-th run of `out`.
    for value_of_byte, start in zip(table[_digits(table.size)], range(0, out.size, packed.size), strict=False):
        run = out[start : start + packed.size]
        value_of_byte.take(indices[: run.size], out=run, mode="wrap")  # The default mode would buffer `out`.
