"""Sums of 2-bit pushes as codes: their bytes, and that they decode to the same bits."""

from __future__ import annotations

import numpy as np
import pytest

from kvstore.compression.kernels.reference.twobit import decode2, packed_size
from kvstore.compression.levels import LevelGrid, are_valid, decode_levels, encode_levels, grid_of


def test_bytes() -> None:
    """Five levels: the codes 0 1 | 2 3 | 4 are the digits of two bytes."""
    packed = encode_levels(np.array([-1, -0.5, 0, 0.5, 1], np.float32), LevelGrid(0.5, 2))
    assert packed is not None and packed.tolist() == [0 + 2 * 5 + 4 * 25, 1 + 3 * 5]
    assert are_valid(np.array([124], np.uint8), 5) and not are_valid(np.array([0, 125], np.uint8), 5)


@pytest.mark.parametrize("threshold", [0.5, 0.1, 1.2e-38, 1e36])
@pytest.mark.parametrize("workers", [1, 2, 3, 7, 8, 127])
def test_sums_decode_to_the_same_bits(rng: np.random.Generator, workers: int, threshold: float) -> None:
    for n in (1, 2, 6, 1001):
        pushes = [rng.integers(0, 256, packed_size(n), np.uint8) for _ in range(workers)]
        for push in pushes:
            push[0] = 0b11_10_00_00  # the highest and the lowest level
        total, decoded, grid = np.empty(n, np.float32), np.empty(n, np.float32), grid_of([threshold] * workers)
        decode2(pushes, threshold, total, False)
        assert grid == LevelGrid(threshold, workers)
        packed = encode_levels(total, grid)
        assert packed is not None and are_valid(packed, 2 * workers + 1)
        decode_levels(packed, grid.levels(), decoded)
        assert decoded.tobytes() == total.tobytes()


@pytest.mark.parametrize("value", [0.25, 1.5, -1.5, 128.0, -0.0, np.nextafter(np.float32(1), 0), np.inf, np.nan])
def test_a_value_that_is_no_level_is_not_encoded(value: float) -> None:
    assert encode_levels(np.array([0, 0.5, -1, value], np.float32), LevelGrid(0.5, 2)) is None


def test_grids() -> None:
    assert grid_of([1.0, 0.25, 0.5]) == LevelGrid(0.25, 7)
    assert grid_of([0.5, 0.75]) is None
    assert grid_of([0.5] * 128) is None
    assert grid_of([2.0**-126, 2.0**127]) is None
