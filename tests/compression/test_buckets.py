"""A `bucket_size` or `block` is honored or refused, however the key is cut into chunks."""

from __future__ import annotations

import numpy as np
import pytest

import kvstore
from kvstore.compression.codec import Context
from kvstore.compression.encoder import KeyEncoder
from kvstore.compression.registry import make_codec, parse_params
from kvstore.errors import ConfigError, ParameterError
from tests.compression.conftest import received
from tests.kvstore.conftest import make_job

__all__ = ["make_job"]

F4 = np.dtype(np.float32)
SIGNS = {"type": "qsgd", "levels": 1, "bucket_size": 100}


def steps(n: int, bucket: int) -> np.ndarray:
    """Return 1 + i at the start of bucket i, and 1e-9 elsewhere."""
    x = np.full(n, 1e-9, np.float32)
    x[::bucket] = 1 + np.arange(x[::bucket].size)
    return x


@pytest.mark.parametrize(
    "setting",
    [
        {"type": "qsgd", "bucket_size": 100},
        {"type": "qsgd", "bucket_size": 10**6, "norm": "l2"},
        {"type": "qsgd", "levels": 30, "coding": "unary", "bucket_size": 100},  # its bound exceeds the raw size
        {"type": "terngrad", "bucket_size": 192},
        {"type": "1bit", "bucket_size": 192},
        {"type": "int8", "block": 192},
        {"type": "fp8", "block": 512},
        {"type": "eden", "block": 512},
        {"type": "drive", "block": 512},
        {"type": "balanced", "block": 512},
    ],
    ids=str,
)
def test_a_key_decodes_as_if_it_had_no_chunks(setting, rng):
    x, params = rng.standard_normal(1000, np.float32), parse_params(setting)
    codec, ctx, expected = make_codec(params), Context("w", 1000, shape=(20, 50)), np.zeros(1000, np.float32)
    codec.decode_add(codec.encode(x, None, ctx)[0], expected, ctx)
    encoder = KeyEncoder("w", 1000, F4, chunk_elements=256, shape=(20, 50))
    np.testing.assert_array_equal(received(encoder, encoder.encode(encoder.prepare(x, params))), expected)


@pytest.mark.parametrize(("n", "bucket", "parts"), [(1000, 128, 4), (1000, 256, 4), (256, 100, 1), (257, 100, 1)])
def test_chunks_stay_where_they_cut_no_bucket(n, bucket, parts):
    encoder = KeyEncoder("w", n, F4, chunk_elements=256)
    prepared = encoder.prepare(np.ones(n, np.float32), parse_params({"type": "qsgd", "bucket_size": bucket}))
    assert [chunk.whole for chunk in encoder.encode(prepared)] == [n == 257] * parts
    assert prepared.parts == parts


def test_one_bucket_for_a_large_key_meets_the_bounds_of_the_paper(rng):
    n = 2**20
    x = rng.standard_normal(n, np.float32)
    found = {}
    for levels in (1, 1024):
        with kvstore.create("device") as kv:
            kv.set_gradient_compression({"type": "qsgd", "levels": levels, "norm": "l2", "bucket_size": n})
            kv.init("w", x)
            found[levels] = kv.pushpull("w", x), 8 * kv.stats()["total"]["sent_bytes"]
    assert 700 < np.count_nonzero(found[1][0]) <= 1025  # s (s + sqrt n)
    np.testing.assert_allclose(np.unique(np.abs(found[1][0])), [0, np.linalg.norm(x)], rtol=1e-4)
    assert found[1024][1] <= 2.8 * n + 32


def test_a_default_size_gives_way_to_chunks_silently(caplog):
    for key, setting in enumerate(["qsgd", "qsgd", "auto"]):
        encoder = KeyEncoder(key, 1000, F4, chunk_elements=320, shape=(20, 50))
        assert len([*encoder.encode(encoder.prepare(np.ones(1000, np.float32), parse_params(setting)))]) == 4
    assert not caplog.records


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", [False, True])
def test_servers_sum_buckets_that_span_chunks(make_job, optimizer):
    def work(kv):
        kv.set_gradient_compression({"type": "1bit", "scaling": "ef_sign", "bucket_size": 192})
        if optimizer:
            kv.set_optimizer("sgd", learning_rate=1.0)
        kv.init("w", np.zeros(960, np.float32))
        return kv.pushpull("w", 192 * steps(960, 192))

    for found in make_job(2, 2, chunk_elements=256).parallel(work):  # each element is the mean of its bucket
        np.testing.assert_allclose(found, (-2 if optimizer else 2) * np.arange(1, 6).repeat(192), rtol=1e-6)


@pytest.mark.slow
def test_what_cannot_be_honored_is_refused_before_anything_changes(make_job):
    kv = make_job(1, 2, chunk_elements=256).stores[0]
    pulled = {"type": "fp16", "pull": {"type": "qsgd", "bucket_size": 100}}
    kv.set_gradient_compression(pulled)
    kv.init("small", np.zeros(256, np.float32))
    with pytest.raises(ParameterError, match=r"bucket_size.*100.*divisor of 256 for pulls.*key 'w'"):
        kv.init("w", np.zeros(1000, np.float32))
    kv.set_gradient_compression({"type": "bf16"})
    kv.init("w", np.zeros(1000, np.float32))
    with pytest.raises(ParameterError, match="divisor of 256 for pulls"):
        kv.set_gradient_compression(pulled)
    with pytest.raises(ConfigError, match=r"key 'w' is already sharded.*before init.*would cut bucket_size=100"):
        kv.set_gradient_compression(SIGNS)
    assert (kv.pushpull("w", np.full(1000, 2.0**100, np.float32)) == 2.0**100).all()  # still bf16


@pytest.mark.slow
@pytest.mark.parametrize("machines", [2, 3, 8])
@pytest.mark.parametrize("bucket", [512, 1000, 10**6])
def test_the_ddp_hook_cuts_between_buckets(machines, bucket):
    plan = pytest.importorskip("kvstore.bindings.torch.ddp.reduce.plan")
    gradients = [plan.GradientSpec(str(n), (n,), F4) for n in (100, 10_000, 700_001, 3_000_000)]
    pieces = plan.PiecePlan(parse_params({"type": "qsgd", "bucket_size": bucket}), machines).next_round(gradients)
    for gradient in gradients:
        lengths = [piece.n for piece in pieces if piece.gradient is gradient]
        assert sum(lengths) == gradient.n
        assert all(length % bucket == 0 for length in lengths[:-1])
    assert len(lengths) >= 3
