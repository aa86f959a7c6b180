"""The products of the spectral merge in numba have the bits of the reference."""

import numpy as np
import pytest

from kvstore.compression.kernels.cpu import spectral as cpu
from kvstore.compression.kernels.reference import spectral as reference
from kvstore.errors import ArrayError


@pytest.mark.parametrize("shape", [(1, 8, 32), (3, 16, 96), (2, 24, 64), (2, 32, 768)])
def test_both_backends_compute_the_same_bits(rng, shape):
    blocks = 1 + rng.standard_normal(shape, "f4")
    blocks[-1, -3:] = 0
    grams = reference.gram_matrices(blocks)
    np.testing.assert_allclose(grams[:, :, : shape[1]], blocks @ blocks.transpose(0, 2, 1), rtol=1e-4, atol=1e-3)
    assert cpu.gram_matrices(blocks).tobytes() == grams.tobytes()

    grams /= np.linalg.norm(grams)
    roots = reference.inverse_fourth_roots(grams)
    assert cpu.inverse_fourth_roots(grams).tobytes() == roots.tobytes()

    expected = blocks.copy()
    reference.multiply(roots, expected)
    cpu.multiply(roots, blocks)
    assert blocks.tobytes() == expected.tobytes()


@pytest.mark.parametrize("shape", [(1, 6, 32), (1, 40, 32), (1, 8, 48)])
def test_blocks_that_tiles_would_overrun_are_refused(shape):
    with pytest.raises(ArrayError, match="whole tiles"):
        cpu.gram_matrices(np.zeros(shape, "f4"))
