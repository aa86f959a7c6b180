"""`flatten_spectrum` against the singular value decomposition, and on degenerate matrices."""

import tracemalloc

import numpy as np
import pytest

from kvstore.compression.kernels.choose import host_backend
from kvstore.local_steps.outer import optional_spectral_merge as spectral


@pytest.fixture
def rng():
    return np.random.default_rng(0)


def flattened(matrix):
    result = matrix.copy()
    spectral.flatten_spectrum(result)
    return result


def with_spectrum(rng, values, rows, columns, dtype="f4"):
    left, right = (np.linalg.qr(rng.standard_normal((size, len(values))))[0] for size in (rows, columns))
    return ((left * values) @ right.T).astype(dtype)


def by_svd(blocks):
    decomposed = [np.linalg.svd(block.astype("f8"), full_matrices=False) for block in blocks]
    result = np.concatenate([(left * np.sqrt(values)) @ right for left, values, right in decomposed])
    return result * np.linalg.norm(np.concatenate(blocks)) / np.linalg.norm(result)


def error(found, expected):
    return np.linalg.norm(found - expected) / np.linalg.norm(expected)


@pytest.mark.parametrize("dtype", ["f4", "f8"])
@pytest.mark.parametrize("shape", [(2, 2), (3, 5), (32, 200), (8, 4096), (4096, 8), (500, 32), (16, 9)])
def test_singular_values_become_their_square_roots(rng, shape, dtype):
    matrix = with_spectrum(rng, np.geomspace(1, 0.03, min(shape)), *shape, dtype)
    result = flattened(matrix)
    assert error(result, by_svd([matrix])) < 0.03 < error(matrix, by_svd([matrix]))
    assert np.linalg.norm(result) == pytest.approx(np.linalg.norm(matrix), rel=1e-4)


def test_blocks_are_made_of_the_non_zero_rows_and_share_one_norm(rng):
    blocks = [scale * with_spectrum(rng, np.geomspace(1, 0.2, 32), 32, 100) for scale in (1, 0.2, 0.5)]
    blocks[2] = blocks[2][:27]
    rows = np.sort(rng.permutation(400)[:91])
    matrix = np.zeros((400, 100), "f4")
    matrix[rows] = np.concatenate(blocks)
    result = flattened(matrix)
    assert error(result[rows], by_svd(blocks)) < 0.03
    assert not np.delete(result, rows, 0).any()


@pytest.mark.parametrize("shape", [(100, 70), (100, 8), (8, 100)])
def test_zero_rows_and_columns_stay_exactly_zero(rng, shape):
    matrix = rng.standard_normal(shape, "f4")
    matrix[::3], matrix[:, 1::4] = 0, 0
    np.testing.assert_array_equal(flattened(matrix) == 0, matrix == 0)


@pytest.mark.parametrize("shape", [(2, 2), (32, 768), (4096, 8)])
def test_a_block_of_rank_one_keeps_its_values(rng, shape):
    matrix = with_spectrum(rng, [3.0], *shape)
    assert error(flattened(matrix), matrix) < 1e-4


@pytest.mark.parametrize("rows", [0, 1])
def test_fewer_than_two_non_zero_rows_are_unchanged(rng, rows):
    matrix = np.zeros((50, 40), "f4")
    matrix[7 : 7 + rows] = rng.standard_normal(40)
    np.testing.assert_array_equal(flattened(matrix), matrix)


@pytest.mark.parametrize("noise", [1e-3, 1e-6, 1e-15])
def test_noise_gains_at_most_a_factor_of_twelve(rng, noise):
    """Rows 1 to 31 are in the block of the signal, and the others in blocks of their own."""
    matrix = noise * rng.standard_normal((96, 64), "f4") / 8
    matrix[:, 0], matrix[0] = 0, np.eye(64)[0]
    gains = np.linalg.norm(flattened(matrix), axis=1) / np.linalg.norm(matrix, axis=1)
    assert 11 < gains[1:].min() / gains[0] <= gains.max() / gains[0] < 12.1


@pytest.mark.parametrize("small", np.geomspace(1e-4, 0.3, 8))
def test_a_step_comes_closer_to_the_mean_than_no_step(rng, small):
    """So rounds converge even if local steps reach the optimum. One large value among many small ones is hardest."""
    matrix = np.float32(small / 8) * rng.standard_normal((4096, 64), "f4")
    matrix[0] = 1 / 8
    assert error(flattened(matrix), matrix) < 0.97


@pytest.mark.parametrize(("dtype", "exponent"), [("f4", -100), ("f4", -40), ("f4", 40), ("f4", 120), ("f8", -900)])
def test_the_scale_does_not_matter(rng, dtype, exponent):
    matrix = with_spectrum(rng, np.geomspace(1, 0.01, 50), 70, 50, dtype)
    assert error(np.ldexp(flattened(np.ldexp(matrix, exponent)), -exponent), flattened(matrix)) < 1e-4


def test_the_largest_and_smallest_floats_stay_finite(rng):
    for scale in (np.finfo("f4").max, np.finfo("f4").smallest_subnormal):
        matrix = rng.choice([-scale, scale], (40, 40)).astype("f4")
        assert np.isfinite(result := flattened(matrix)).all()
        assert result.any()


@pytest.mark.parametrize("bad", [np.nan, np.inf])
def test_a_value_that_is_not_finite_does_not_spread(rng, bad):
    matrix = rng.standard_normal((40, 40), "f4")
    matrix[3, 4] = bad
    np.testing.assert_array_equal(flattened(matrix), matrix)


@pytest.mark.parametrize("shape", [(341, 768), (7943, 33), (131072, 2), (2, 131072)])
def test_scratch_memory_is_a_few_times_the_matrix(rng, shape):
    matrix = rng.standard_normal(shape, "f4")
    flattened(matrix)
    tracemalloc.start()
    spectral.flatten_spectrum(matrix)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < (10 if host_backend() == "cpu" else 16) * matrix.nbytes


def merged(matrix):
    result = matrix.copy()
    spectral.flatten_spectra(result.reshape(-1), matrix.shape, 0)
    return result


@pytest.mark.parametrize(("shape", "by_columns"), [((256, 96), True), ((64, 513), False), ((32, 96), False)])
def test_a_matrix_of_short_rows_is_flattened_by_columns_too(rng, shape, by_columns):
    matrix = with_spectrum(rng, np.geomspace(1, 0.003, min(shape)), *shape)
    by_rows, result = flattened(matrix), merged(matrix)
    if not by_columns:
        np.testing.assert_array_equal(result, by_rows)
        return
    spectra = [np.linalg.svd(one, compute_uv=False) for one in (by_rows, result)]
    assert np.median(spectra[1]) > 1.3 * np.median(spectra[0])
    assert np.vdot(result, matrix) == pytest.approx(np.vdot(by_rows, matrix), rel=1e-4)


@pytest.mark.parametrize("small", np.geomspace(1e-4, 0.3, 8))
def test_rounds_converge_with_both_passes(rng, small):
    """Local steps that reach the optimum make the mean pseudo-gradient the distance to it."""
    distance = np.float32(small / 8) * rng.standard_normal((512, 64), "f4")
    distance[0] = 1 / 8
    initial = np.linalg.norm(distance)
    for _ in range(4):
        distance -= merged(distance)
    assert np.linalg.norm(distance) < initial / 2


@pytest.mark.parametrize("scale", [0, np.finfo("f4").smallest_subnormal, np.finfo("f4").max])
def test_both_passes_keep_zeros_and_finite_values(rng, scale):
    matrix = rng.choice([-scale, scale], (90, 40)).astype("f4")
    matrix[::3] = 0
    assert np.isfinite(result := merged(matrix)).all() and not result[::3].any()
