"""What users of quantisers ran into, for QSGD and top-sum; the names are those of the cases."""

from __future__ import annotations

import warnings
from typing import Any

import ml_dtypes
import numpy as np
import pytest

import kvstore
from kvstore.compression.codec import Context, Payload
from kvstore.compression.encoder import KeyEncoder
from kvstore.compression.policy import CompressionPolicy
from kvstore.compression.registry import codec_named, make_codec, parse_params
from kvstore.errors import PayloadError

F4 = np.dtype(np.float32)
CODINGS = ("fixed", "elias_dense", "elias_dense_nz", "elias_sparse", "huffman", "auto")


def through(gradient: Any, params: dict[str, Any], dtype: Any = F4, chunk: int = 262144) -> tuple[Any, int]:
    """What arrives of one push, as float64, and the bytes it took."""
    flat = np.asarray(gradient).reshape(-1)
    encoder, out, sent = KeyEncoder("w", flat.size, np.dtype(dtype), chunk_elements=chunk), np.zeros(flat.size), 0
    for encoded in encoder.encode(encoder.prepare(gradient, parse_params(params))):
        ctx = Context("w", encoded.n, encoded.index, encoded.offset, dtype=encoder.dtype)
        codec_named(encoded.codec).open(encoded.payload, ctx)
        codec_named(encoded.codec).decode_add(encoded.payload, out[encoded.offset : encoded.offset + encoded.n], ctx)
        sent += encoded.nbytes
    return out, sent


@pytest.mark.parametrize("coding", CODINGS)
@pytest.mark.parametrize("norm", ["max", "l2"])
def test_buckets_of_zero(coding: str, norm: str) -> None:
    params = {"type": "qsgd", "coding": coding, "norm": norm, "bucket_size": 64}
    rng = np.random.default_rng(1)
    mixed = rng.standard_normal(640).astype(np.float32)
    mixed[64:128] = 0
    huge = np.zeros(640, np.float32)
    huge[100] = 3.4e38
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        for zeros in (np.zeros(640, np.float32), np.full(640, -0.0, np.float32)):
            assert not through(zeros, params)[0].any()
        out, _ = through(mixed, params)
        assert np.isfinite(out).all()
        assert not out[64:128].any()
        assert out[:64].any()
        assert out[128:].any()
        tiny, _ = through(np.full(640, 1e-42, np.float32), params)
        assert (np.abs(tiny) <= 1e-42 * 8.1).all()
        assert through(huge, params)[0].tolist() == huge.astype(np.float64).tolist()


def direct(x: Any, params: dict[str, Any]) -> Any:
    """What a payload decodes to, even where a push would rather send raw bytes."""
    codec, ctx, out = make_codec(parse_params(params)), Context("w", x.size), np.zeros(x.size)
    payload, _ = codec.encode(x, None, ctx)
    codec.open(payload, ctx)
    codec.decode_add(payload, out, ctx)
    return out


@pytest.mark.parametrize("coding", CODINGS)
@pytest.mark.parametrize("levels", [1, 2, 127, 128, 255, 256])
def test_levels_and_buckets_at_the_edges(coding: str, levels: int) -> None:
    n = 300
    for bucket in (1, 2, 7, 64, n - 1, n, n + 1, 10 * n):
        params = {"type": "qsgd", "coding": coding, "levels": levels, "bucket_size": bucket}
        for place, value in ((0, 1.5), (150, -2.25), (n - 1, -0.1)):
            spike = np.zeros(n, np.float32)
            spike[place] = value
            assert direct(spike, params).tolist() == spike.astype(float).tolist()
        x = np.random.default_rng(bucket).standard_normal(n).astype(np.float32)
        out = direct(x, params)
        largest = int(np.abs(x).argmax())
        assert out[largest] == x[largest]
        limit = np.repeat(np.maximum.reduceat(np.abs(x), range(0, n, bucket)), bucket)[:n]
        assert (np.abs(out) <= limit).all()
        assert out.tolist() == direct(x, {**params, "coding": "fixed"}).tolist()


def test_a_million_zeros_and_broken_payloads() -> None:
    assert through(np.zeros(10**6, np.float32), {"type": "qsgd"})[1] < 0.05 * 4 * 10**6
    x, ctx = np.random.default_rng(0).standard_normal(5000).astype(np.float32), Context("w", 5000)
    payload, _ = codec_named("qsgd").encode(x, None, ctx)
    data = payload.data.tobytes()
    for broken in (data[:-1], data[: len(data) // 2], data + b"\0", data + data):
        with pytest.raises(PayloadError):
            codec_named("qsgd").open(Payload(broken, payload.meta), ctx)


@pytest.mark.parametrize("name", ["qsgd", "topsum"])
@pytest.mark.parametrize("shape", [(), (0,), (3, 0), (1,)])
def test_scalars_are_exact_and_empty_stays_empty(name: str, shape: tuple[int, ...]) -> None:
    out, _ = through(np.full(shape, 2.7, np.float32), {"type": name})
    assert out.tolist() == np.full(shape, 2.7, np.float32).reshape(-1).astype(float).tolist()


@pytest.mark.parametrize("dtype", [np.float16, ml_dtypes.bfloat16])
@pytest.mark.parametrize("params", [{"type": "qsgd"}, {"type": "qsgd", "bits": 8, "norm": "l2"}, {"type": "topsum"}])
def test_half_precision_is_quantised_as_float32(dtype: Any, params: dict[str, Any]) -> None:
    gradient: Any = np.random.default_rng(3).standard_normal(100_000).astype(dtype)
    gradient[70_000] = 60  # above index 65,535
    half, _ = through(gradient, params, dtype)
    wide, _ = through(gradient.astype(np.float32), params)
    assert half.tolist() == wide.tolist()
    assert half[70_000] > 59


def test_no_key_takes_more_bytes_than_raw() -> None:
    rng = np.random.default_rng(2)
    for n in (1, 2, 3, 10, 50, 1000):
        for params in (
            {"type": "qsgd"},
            {"type": "qsgd", "levels": 32767, "coding": "elias_dense"},
            {"type": "topsum"},
        ):
            assert through(rng.standard_normal(n).astype(np.float32), params)[1] <= 4 * n
    policy = CompressionPolicy.parse({"type": "qsgd", "min_elements": 11}, {"head": {"type": "none"}})
    assert policy.params_for("bias", 10, F4).type == policy.params_for("head", 10**6, F4).type == "none"
    assert policy.params_for("weight", 10**6, F4).type == "qsgd"


def qsgd_worker() -> Any:
    with kvstore.create("dist_sync") as kv:
        kv.set_gradient_compression({"type": "qsgd", "bits": 8})
        kv.init("w", np.zeros(100_000, np.float32))
        gradient = np.random.default_rng(1).standard_normal(100_000).astype(np.float32)
        pulled = kv.pushpull("w", gradient)
        error = float(((pulled - 2 * gradient) ** 2).sum() / (gradient**2).sum())
        return [error, int(kv.stats()["total"]["sent_bytes"]), float(pulled[:1000].sum())]


@pytest.mark.slow
def test_workers_round_differently_through_servers(run_here: Any) -> None:
    """Errors of two workers add up as variances (2 x), not as the same error twice (4 x)."""
    gradient = np.random.default_rng(1).standard_normal(100_000).astype(np.float32)
    single = through(gradient, {"type": "qsgd", "bits": 8})[0] - gradient
    single_error = float((single**2).sum() / (gradient**2).sum())
    first, second = run_here(qsgd_worker, workers=2, servers=2, env={"KVSTORE_CHUNK_ELEMENTS": "16384"}).ok()
    assert first[2] == second[2]
    assert 1.8 * single_error < first[0] < 2.2 * single_error
    assert first[1] < 0.26 * 400_000
