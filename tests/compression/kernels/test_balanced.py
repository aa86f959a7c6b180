"""The kernels of the balanced codec: the reference follows the definition, and all backends give the same bits."""

import numpy as np
import pytest

from kvstore.compression.kernels.reference import balanced, eden
from kvstore.validation import FLOAT32_MAX

LAYOUTS = [(1, 1, 0), (100, 1, 0), (5, 1000, 998), (700, 10**12, 10**12 - 3), (640, 40, 0), (280, 40, 0), (5000, 33, 7)]
LONG = [(4096, 64, 0), (13000, 768, 700), (9000, 5000, 4990)]
"""Elements, columns, first column."""


def test_scales_are_the_nearest_half_powers_of_two(rng):
    x = rng.standard_normal((20, 30)) * 10 ** rng.uniform(-9, 9, (20, 1)) * 10 ** rng.uniform(-3, 3, 30)
    x[3], x[:, 4] = 0, 0
    row_codes, column_codes, y = balanced.balance(x.astype(np.float32).reshape(-1), 30, 0)

    def rounded_rms(values, axis):
        with np.errstate(divide="ignore"):
            return 2 ** (np.round(np.log2(np.square(values).mean(axis))) / 2)

    rows = rounded_rms(x, 1)
    by_rows = x[rows > 0] / rows[rows > 0, None]
    columns = rounded_rms(by_rows, 0)
    np.testing.assert_allclose(balanced.scales_of(row_codes, balanced.SCALES), rows, rtol=1e-6)
    np.testing.assert_allclose(balanced.scales_of(column_codes, balanced.SCALES), columns, rtol=1e-6)
    np.testing.assert_allclose(y.reshape(19, 30) * columns, by_rows, rtol=1e-5)


@pytest.mark.parametrize(
    ("rows", "live", "columns", "scaled"),
    [
        (7, 7, 64, False),
        (10, 8, 64, True),
        (15, 15, 1025, False),
        (16, 8, 1025, True),
        (99, 15, 8, False),
        (99, 16, 8, True),
    ],
)
def test_which_chunks_have_column_scales(rows, live, columns, scaled):
    x = np.repeat(np.arange(rows) < live, columns).astype(np.float32)
    assert balanced.balance(x, columns, 0)[1].size == (1 + columns if scaled else 0)


@pytest.mark.parametrize(("n", "columns", "first"), LAYOUTS)
def test_restore_undoes_balance(n, columns, first, rng):
    x = rng.standard_normal(n).astype(np.float32)
    x[n // 3 : n // 2] = 0
    row_codes, column_codes, y = balanced.balance(x, columns, first)
    out = np.full(n, np.nan, np.float32)
    balanced.restore(y, row_codes, column_codes, columns, first, False, out)
    np.testing.assert_allclose(out, x, rtol=1e-6)


@pytest.mark.slow
def test_backends_agree_bit_for_bit(twin_of, rng):
    kernels = twin_of("balanced")
    for n, columns, first in LAYOUTS + LONG:
        normal = rng.standard_normal(n).astype(np.float32)
        row = (first + np.arange(n)) // columns
        of_any_scale = normal * (10 ** rng.uniform(-44, 37, row[-1] + 1))[row].astype(np.float32)
        largest = np.copysign(np.float32(FLOAT32_MAX), normal)
        for x in (normal, normal * (row % 3 == 1), normal * 0, normal * 1e-42, of_any_scale, largest):
            if hasattr(kernels, "encode"):
                for rule in (4096, 2, True), (4096, 2, False), (64, 3, True):
                    check_fused(kernels, x, columns, first, *rule)
            else:
                assert results(kernels, x, columns, first) == results(balanced, x, columns, first), (n, columns, first)


def check_fused(kernels, x, columns, first, block, bits, whole):
    """The payload is that of the reference's two steps, and so is what it decodes to, written and added."""
    row_codes, column_codes, y = balanced.balance(x, columns, first)
    scales = np.empty(-(-y.size // block), np.float32)
    codes = np.empty(eden.padded_size(y.size, block) // 32 * bits, np.uint32)
    eden.encode(y, 5, 3, block, bits, False, scales, codes, whole)
    head = row_codes.tobytes() + column_codes.tobytes()
    expected = head + bytes(-len(head) % 4) + scales.tobytes() + codes.tobytes()
    assert kernels.encode(x, columns, first, 5, 3, block, bits, False, whole).tobytes() == expected, (
        x.size,
        columns,
        first,
    )
    eden.decode(scales, codes, 5, 3, block, bits, False, y, whole)
    for add in False, True:
        found, restored = np.ones((2, x.size), np.float32)
        kernels.decode(
            row_codes, column_codes, columns, first, y.size, scales, codes, 5, 3, block, bits, add, found, whole
        )
        balanced.restore(y, row_codes, column_codes, columns, first, add, restored)
        assert found.tobytes() == restored.tobytes(), (x.size, columns, first)


def results(kernels, x, columns, first):
    """The codes, the scaled elements, and what twice those restore to, written and added."""
    row_codes, column_codes, y = kernels.balance(x, columns, first)
    written, added = np.full(x.size, np.nan, np.float32), np.ones(x.size, np.float32)
    kernels.restore(2 * y, row_codes, column_codes, columns, first, False, written)
    kernels.restore(2 * y, row_codes, column_codes, columns, first, True, added)
    assert np.isfinite(written).all()
    return [array.tobytes() for array in (row_codes, column_codes, y, written, added)]
