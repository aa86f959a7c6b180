"""The balanced codec: noise in proportion to rows and columns, exact zero rows, about two bits for any shape."""

import math

import ml_dtypes
import numpy as np
import pytest

from kvstore.compression.codec import Context, Payload
from kvstore.compression.codecs.balanced import columns_of
from kvstore.compression.encoder import KeyEncoder
from kvstore.compression.registry import codec_named, parse_params
from kvstore.errors import NonFiniteError, PayloadError
from tests.compression.conftest import received

AUTO = parse_params({"type": "auto"})
EDEN_ERROR = 0.133
"""Relative squared error of unbiased two-bit quantisation of normal values."""


def sent(x, params=AUTO, round=1):
    """Return what arrives of `x` as float64, and the bits per element."""
    encoder = KeyEncoder("w", x.size, x.dtype, shape=x.shape)
    chunks = list(encoder.encode(encoder.prepare(x, params, round)))
    return received(encoder, chunks, np.float64).reshape(x.shape), 8 * sum(chunk.nbytes for chunk in chunks) / x.size


def test_auto_is_balanced_in_both_directions():
    assert (AUTO.type, AUTO.bits, AUTO.pull.type, AUTO.pull.bits) == ("balanced", 2, "balanced", 2)


def test_noise_follows_rows_and_columns_where_edens_does_not(rng):
    scale = 10 ** rng.uniform(-6, 0, (1500, 1)) * 10 ** rng.uniform(-3, 0, 300)  # chunks end in the middle of rows
    x = (rng.standard_normal(scale.shape) * scale).astype(np.float32)
    noise = np.square((sent(x)[0] - x) / scale)
    assert noise.mean() < 1.2 * EDEN_ERROR
    assert max(noise.mean(0).max(), noise.mean(1).max()) < 6 * EDEN_ERROR
    assert np.square((sent(x, parse_params({"type": "eden"}))[0] - x) / scale).mean() > 1000


def test_is_unbiased(rng):
    x = (rng.standard_normal((64, 64)) * rng.uniform(0.01, 1, (64, 1))).astype(np.float32)
    mean = np.mean([sent(x, round=round)[0] for round in range(1, 201)], axis=0)
    assert np.square(mean - x).sum() < 1.3 * EDEN_ERROR / 200 * np.square(x).sum()


@pytest.mark.parametrize("shape", [(5000, 130), (2, 768), (9000, 1), (40, 8, 3, 3), (3, 300_000)])
def test_zero_rows_decode_to_exact_zeros(shape, rng):
    x = rng.standard_normal(shape).astype(np.float32)
    zero = rng.permutation(shape[0])[: -(-shape[0] // 2)]
    x[zero] = 0
    out, _ = sent(x)
    assert not out[zero].any()
    assert np.square(out - x).sum() < 1.3 * EDEN_ERROR * np.square(x).sum()


def test_a_zero_row_costs_one_byte(rng):
    x = np.zeros((8192, 128), np.float32)
    assert sent(x)[1] * x.size / 8 == 8192 + 4 * 4  # four chunks
    x[rng.permutation(8192)[:64]] = rng.standard_normal((64, 128))
    assert sent(x)[1] < 0.1


@pytest.mark.parametrize(
    "shape",
    [(300_001,), (1, 20_000), (769, 771), (96, 3072), (64, 32, 3, 3), (1, 197, 768), (4, 128, 160), (5, 60_001)],
)
def test_any_shape_takes_about_two_bits(shape, rng):
    x = rng.standard_normal(shape).astype(np.float32)
    out, bits = sent(x)
    assert 2 < bits < 2.25
    assert bits * x.size / 8 == pytest.approx(codec_named("balanced").key_bytes(shape, x.dtype), abs=0.01)
    assert np.square(out - x).mean() < 1.1 * EDEN_ERROR


def test_which_matrix_a_key_is():
    shapes = [(10**6,), (1, 1, 5000), (50, 70), (50, 1), (64, 32, 3, 3), (1, 197, 768), (8, 4096, 14336)]
    assert [columns_of(shape) for shape in shapes] == [256, 256, 70, 1, 288, 768, 14336]


def test_small_vectors_are_uncompressed_but_checked(rng):
    x = rng.standard_normal(3072).astype(np.float32)
    out, bits = sent(x)
    assert bits == 32
    assert codec_named("balanced").key_bytes(x.shape, x.dtype) == x.nbytes
    assert (out == x).all()
    x[5] = np.nan
    with pytest.raises(NonFiniteError):
        sent(x)


@pytest.mark.parametrize(
    ("dtype", "scale"),
    [(np.float32, 1e-41), (np.float32, 1e-30), (np.float32, 3e37), (np.float16, 1e-5), (np.float16, 1e4),
     (ml_dtypes.bfloat16, 1e30), (np.float64, 1.0)],
)  # fmt: skip
def test_any_scale_and_precision_has_the_same_error(dtype, scale, rng):
    x = (rng.standard_normal((100, 100)) * scale).astype(dtype)
    exact = x.astype(np.float64)
    assert np.square(sent(x)[0] - exact).sum() < 1.2 * EDEN_ERROR * np.square(exact).sum()


def test_rows_thirty_orders_of_magnitude_apart_keep_their_precision(rng):
    scale = np.logspace(-15, 15, 64)[:, None]
    x = (rng.standard_normal((64, 256)) * scale).astype(np.float32)
    assert np.square((sent(x)[0] - x) / scale).mean(1).max() < 3 * EDEN_ERROR


def test_damaged_scales_are_refused_or_decode_finite(rng):
    codec, shape = codec_named("balanced"), (32, 32)
    ctx = Context("w", math.prod(shape), shape=shape)
    payload, _ = codec.encode(rng.standard_normal(ctx.n).astype(np.float32) * 1e37, None, ctx)
    for place, byte, refused in [(0, 251, True), (33, 255, True), (1, 0, False), (1, 255, False), (33, 250, False)]:
        data, out = payload.data.copy(), np.zeros(ctx.n, np.float32)
        data[place] = byte
        if refused:
            with pytest.raises(PayloadError, match="out of range"):
                codec.open(Payload(data, payload.meta), ctx)
        else:
            codec.decode_add(Payload(data, payload.meta), out, ctx)
            assert np.isfinite(out).all()


def test_a_payload_that_ends_within_its_scales_is_refused(rng):
    codec, ctx = codec_named("balanced"), Context("w", 1024, shape=(32, 32))
    payload, _ = codec.encode(rng.random(ctx.n, "f4"), None, ctx)
    with pytest.raises(PayloadError, match="has 40 bytes, but its scales alone require 68"):
        codec.open(Payload(payload.data[:40], payload.meta), ctx)


def test_an_empty_chunk_takes_no_bytes_and_decodes():
    codec, ctx, empty = codec_named("balanced"), Context("w", 0), np.zeros(0, np.float32)
    payload, _ = codec.encode(empty, None, ctx)
    codec.decode_add(payload, empty, ctx)
    assert payload.nbytes == 0
