"""The passes of a `LocalSteps` round in numba, against the reference."""

import numpy as np
import pytest
from ml_dtypes import bfloat16

from kvstore.compression.kernels.cpu import outer
from kvstore.compression.kernels.reference import outer as reference


@pytest.mark.parametrize("n", [0, 1, 257, 5000])
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_the_bits_are_those_of_the_reference(n, dtype, rng):
    arrays = rng.standard_normal((3, n)).astype(dtype)
    first, second, _ = arrays
    assert outer.squared_distance(first, second) == pytest.approx(np.square(first - second).sum(), rel=1e-5)
    expected = arrays.copy()
    new = reference.nesterov(*expected, dtype(0.9), dtype(0.7))
    assert outer.nesterov(*arrays, dtype(0.9), dtype(0.7)).tobytes() == new.tobytes()
    assert arrays.tobytes() == expected.tobytes()


@pytest.mark.parametrize("kernels", [outer, reference])
@pytest.mark.parametrize("bad", [np.nan, np.inf, 1e30])
def test_the_distance_shows_what_is_not_finite_or_near_overflow(kernels, bad):
    first = np.zeros(1000, np.float32)
    first[777] = bad
    assert not np.isfinite(kernels.squared_distance(first, np.ones_like(first)))


@pytest.mark.parametrize("kernels", [outer, reference])
@pytest.mark.parametrize("dtype", [np.float32, np.float64, np.float16, bfloat16])
@pytest.mark.parametrize("extreme", [-77.0, np.inf, np.nan])
def test_a_difference_comes_with_its_largest_magnitude(kernels, dtype, extreme, rng):
    first, second = rng.standard_normal(1001).astype(np.float32), rng.standard_normal(1001).astype(dtype)
    first[1000], second[1000] = extreme, 0
    values, largest = kernels.difference(first, second)
    assert values.tobytes() == (first - second).astype(np.float32).tobytes()
    np.testing.assert_equal(largest, abs(extreme))


@pytest.mark.parametrize("n", [5, 65536, 65551])
def test_a_copy_writes_its_target_alone_at_any_alignment(n, rng):
    source = rng.standard_normal((1, n)).astype(np.float32)
    for start, step in [*((start, 1) for start in range(17)), (0, 2)]:
        found, expected = np.zeros((2, 2 * n + 40), np.float32)
        part = slice(start, start + n * step, step)
        expected[part] = source[0]
        outer.copy(source, found[None, part])
        assert found.tobytes() == expected.tobytes()


def every_bfloat16(rng):
    """Include subnormal numbers, infinities and NaNs, in a random order."""
    return rng.permutation(1 << 16).astype(np.uint16).view(bfloat16)


def assert_same_bits(found, expected):
    """Any NaN stands for any other."""
    assert (found.dtype, found.shape) == (expected.dtype, expected.shape)
    is_nan = np.isnan(expected)
    assert (np.isnan(found) == is_nan).all() and found[~is_nan].tobytes() == expected[~is_nan].tobytes()


@np.errstate(all="ignore")
@pytest.mark.parametrize("are_close", [False, True])
@pytest.mark.parametrize("dtype", [bfloat16, np.float32])
def test_differences_are_rounded_as_by_the_reference(dtype, are_close, rng):
    base, current, origin = (every_bfloat16(rng).astype(dtype) for _ in range(3))
    if are_close:
        current, origin = ((base * rng.uniform(-2, 2, base.size).astype(dtype)) for _ in range(2))
    assert_same_bits(outer.subtract(current, origin), reference.subtract(current, origin))
    assert_same_bits(outer.subtract(current[::3], origin[::3]), reference.subtract(current[::3], origin[::3]))
    for kernels in (outer, reference):
        rebased = current.reshape(256, 256).copy()
        kernels.rebase(rebased, origin.reshape(256, 256), base.reshape(256, 256))
        assert_same_bits(rebased.reshape(-1), base + (current - origin))


def test_the_distance_in_bfloat16_is_that_of_the_rounded_difference(rng):
    first, second = rng.standard_normal((2, 40_000)).astype(bfloat16)
    assert outer.squared_distance(first, second) == pytest.approx(reference.squared_distance(first, second), rel=1e-5)
    first[777] = np.nan
    assert np.isnan(outer.squared_distance(first, second))


@np.errstate(all="ignore")
@pytest.mark.parametrize("lower_half", [0, 1, 0x7FFF, 0x8000, 0x8001, 0xFFFF])
def test_ties_and_overflows_of_bfloat16_are_those_of_the_reference(lower_half, rng):
    master = (every_bfloat16(rng).astype(np.float32).view(np.uint32) | np.uint32(lower_half)).view(np.float32)
    found, expected = np.empty((2, master.size), bfloat16)
    outer.narrow(master, found)
    reference.narrow(master, expected)
    assert_same_bits(found, expected)
    rounded = outer.round_to(master, np.dtype(bfloat16))
    assert_same_bits(rounded, master.astype(bfloat16).astype(np.float32))
    assert_same_bits(outer.widen(found), expected.astype(np.float32))
    value = rounded.astype(bfloat16) * rng.uniform(0.4, 2, master.size).astype(bfloat16)
    assert_same_bits(outer.keep_remainder(master, rounded, value), reference.keep_remainder(master, rounded, value))
