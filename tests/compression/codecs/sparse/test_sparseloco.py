"""SparseLoCo, against numbers worked out by hand."""

from __future__ import annotations

import numpy as np
import pytest

from kvstore.compression.codec import Context
from kvstore.compression.encoder import KeyEncoder
from kvstore.compression.registry import codec_named, parse_params
from kvstore.errors import PayloadError
from tests.compression.conftest import received


def test_each_block_sends_its_largest_in_two_bits_and_the_rest_decays() -> None:
    params = parse_params({"type": "sparseloco", "ratio": 2 / 4096, "decay": 0.5})
    places, gradient = [0, 1, 2, 4096, 8191], np.zeros(8192, np.float32)
    gradient[places] = 12, -8, 6, 1, -3  # 6 is left out for the sake of the second block
    encoder = KeyEncoder("w", gradient.size, gradient.dtype)

    first = received(encoder, encoder.encode(encoder.prepare(gradient, params, 1)), np.float32)
    assert first[places].tolist() == [10, -10, 0, 2, -2]
    assert np.count_nonzero(first) == 4
    assert encoder.state()["residual"][places].tolist() == [2, 2, 6, -1, -1]

    second = received(encoder, encoder.encode(encoder.prepare(0 * gradient, params, 2)), np.float32)
    np.testing.assert_allclose((second + encoder.state()["residual"])[places], [1, 1, 3, -0.5, -0.5], rtol=1e-6)


def test_takes_a_third_of_a_bit_per_element(rng: np.random.Generator) -> None:
    gradient = rng.standard_normal(40_960).astype(np.float32)
    encoder = KeyEncoder("w", gradient.size, gradient.dtype)
    chunks = encoder.encode(encoder.prepare(gradient, parse_params({"type": "sparseloco"})))
    assert 10 / 32 < 8 * sum(chunk.nbytes for chunk in chunks) / gradient.size < 1 / 3


def test_a_level_that_is_not_finite_is_refused(rng):
    codec, ctx = codec_named("sparseloco"), Context("w", 256)
    payload, _ = codec.encode(rng.random(ctx.n, "f4"), None, ctx)
    payload.data[:4] = 0xFF
    with pytest.raises(PayloadError, match="infinity or NaN"):
        codec.open(payload, ctx)
