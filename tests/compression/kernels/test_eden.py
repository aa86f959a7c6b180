"""The kernels of eden: the transform is the matrix's, and all twins give the same bits."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from kvstore.compression.kernels.philox import words
from kvstore.compression.kernels.reference import eden
from kvstore.compression.kernels.reference.dense import blocks_of

KEY = 2**63 + 12345


def test_the_transform_is_the_hadamard_matrix(rng: np.random.Generator) -> None:
    for width in (1, 2, 64, 1024):
        matrix = np.ones((1, 1))
        while len(matrix) < width:
            matrix = np.block([[matrix, matrix], [matrix, -matrix]])
        rows = rng.integers(-8, 9, (3, width)).astype(np.float32)
        assert (eden.transform(rows) == rows @ matrix).all()


def test_a_block_is_signs_transform_and_levels(rng: np.random.Generator) -> None:
    """By the definition, one element after another."""
    x, bits, width = rng.standard_normal(64).astype(np.float32), 2, 64
    scales, codes = np.empty(1, np.float32), np.empty(4, np.uint32)
    eden.encode(x, KEY, 1, width, bits, False, scales, codes)
    signs = words(KEY, 1, 2)
    negative = [bool(signs[e % 2] >> (e // 2) & 1) for e in range(64)]
    y = eden.transform((np.where(negative, -x, x) / np.linalg.norm(x)).reshape(1, -1))[0]
    for e in range(64):
        assert codes[e % 2] >> (e // 2) & 1 == (y[e] < 0)
        assert codes[2 + e % 2] >> (e // 2) & 1 == (abs(y[e]) >= eden.bounds_of(eden.LEVELS[2])[0])
    level = np.where(y < 0, -1, 1) * eden.LEVELS[2][(np.abs(y) >= eden.bounds_of(eden.LEVELS[2])[0]).astype(int)]
    assert scales[0] == pytest.approx(np.linalg.norm(x) / (y @ level), rel=1e-5)
    out = np.ones(64, np.float32)
    eden.decode(scales, codes, KEY, 1, width, bits, True, out)
    back = eden.transform(level.astype(np.float32).reshape(1, -1))[0] * scales[0]
    assert np.allclose(out, 1 + np.where(negative, -back, back), rtol=1e-5, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("bits", [1, 2, 3, 4])
def test_twins_agree_bit_for_bit(twin_of: Callable[[str], Any], bits: int, rng: np.random.Generator) -> None:
    twin = twin_of("eden")
    for n, block in ((1, 4096), (64, 64), (1000, 128), (4096, 4096), (9000, 2048), (20000, 16384)):
        normal = rng.standard_normal(n).astype(np.float32)
        for x in (normal, normal * 1e-40, normal * 1e36, np.zeros(n, np.float32), np.full(n, 3, np.float32)):
            for scaled in (False, True):
                found = [results(kernels, x, block, bits, scaled) for kernels in (twin, eden)]
                assert found[0] == found[1], (n, block, scaled)


@pytest.mark.slow
def test_whole_levels_decode_exactly_even_where_all_codes_are_equal(twin_of, rng):
    """Equal codes give the largest sums, which 8-bit and 16-bit lanes have to hold."""
    equal = [
        np.repeat(np.array([signs, large], np.uint32), 128) for signs in (0, 2**32 - 1) for large in (0, 2**32 - 1)
    ]
    for codes in (*equal, rng.integers(0, 2**32, 256, np.uint32)):
        found = np.ones((2, 4096), np.float32)
        for kernels, out in zip((twin_of("eden"), eden), found, strict=True):
            kernels.decode(np.full(1, 0.3, np.float32), codes, KEY, 3, 4096, 2, True, out, True)
        assert found[0].tobytes() == found[1].tobytes()


def results(kernels: Any, x: Any, block: int, bits: int, scaled: bool) -> list[bytes]:
    """Scales, codes, what is decoded, and its sum with ones."""
    scales = np.empty(blocks_of(x.size, block), np.float32)
    codes = np.empty(eden.padded_size(x.size, block) // 32 * bits, np.uint32)
    into, added = np.full(x.size, np.nan, np.float32), np.ones(x.size, np.float32)
    kernels.encode(x, KEY, 3, block, bits, scaled, scales, codes)
    kernels.decode(scales, codes, KEY, 3, block, bits, False, into)
    kernels.decode(scales, codes, KEY, 3, block, bits, True, added)
    return [array.tobytes() for array in (scales, codes, into, added)]
