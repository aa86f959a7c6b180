"""A bucket gives the payloads, state, warnings and sums that its keys give one by one."""

from __future__ import annotations

import math

import numpy as np
import pytest
from msgspec import structs

from kvstore.compression.codec import Context, Payload
from kvstore.compression.concatenated import BucketEncoder, BucketPayload, is_compressed, is_valid, sum_payloads
from kvstore.compression.encoder import KeyEncoder
from kvstore.compression.kernels import choose
from kvstore.compression.kernels.reference.twobit import packed_size
from kvstore.compression.registry import codec_named, parse_params
from kvstore.compression.sent_share import SentWatch
from kvstore.errors import ArrayError
from kvstore.server.shard.aggregate import Aggregate, EncodedPush

FLOAT32 = np.dtype(np.float32)
SIZES = [2, 15, 16, 17, 513, 1000, 4096, 4097, 4608, 8191, 8200, 20001]
"""Around a word of codes, a kernel's block, and the sizes from which thresholds and shares are sampled."""


@pytest.fixture(params=["numpy", "numba"])
def backend(request, monkeypatch):
    folder = choose.backend_for(request.param)
    monkeypatch.setattr(choose, "host_backend", lambda: folder)


def params_of(setting):
    return parse_params(setting, top_level=False)


def encoders_of(sizes, dtype=FLOAT32):
    return [KeyEncoder(key, n, dtype) for key, n in enumerate(sizes)]


def random_gradient(rng, n):
    """Values of any scale: dense, with zeros of both signs, or so sparse that a sample misses them."""
    values = rng.standard_normal(n) * 10.0 ** rng.integers(-4, 3)
    return (values * (rng.random(n) < rng.choice([1, 1, 0.5, 2 / max(n, 1), 0]))).astype(np.float32)


def state_of(encoder):
    return None if encoder.residual is None else encoder.residual.tobytes(), vars(encoder.sent)


def push_both_ways(together, alone, params, gradients, rounds, watches=()):
    """Push the same gradients as a bucket and key by key, and compare all that results."""
    bucket = BucketEncoder(together, params)
    prepared = bucket.prepare(np.concatenate(gradients), rounds)
    assert list(map(state_of, together)) == list(map(state_of, alone))
    payload = bucket.encode(prepared)

    pushes = [encoder.prepare(x, params, round) for encoder, x, round in zip(alone, gradients, rounds, strict=True)]
    chunks = [push.encoder.encode_single(push) for push in pushes]
    for watch, watched in zip(watches, (prepared.watched(), pushes), strict=False):
        watch.check(watched)

    assert {chunk.wire_name for chunk in chunks} == {payload.codec}
    assert payload.data.tobytes() == b"".join(chunk.payload.data.tobytes() for chunk in chunks)
    assert payload.sizes == [chunk.nbytes for chunk in chunks]
    assert payload.thresholds == [chunk.payload.meta["threshold"] for chunk in chunks if chunk.payload.meta]
    assert is_valid(payload, bucket.elements)
    assert list(map(state_of, together)) == list(map(state_of, alone))
    for encoder in together:
        if encoder.residual is not None:
            assert encoder.residual.base is None
            assert np.abs(encoder.residual).max() <= encoder.bound


@pytest.mark.parametrize(
    ("setting", "sizes"),
    [
        ("none", [0, 1, 7, 1000]),
        ("auto", [1, 0, 7, 1000, 8191]),
        ("topk,momentum=0.9", [1, 0, 1]),
        ("2bit", SIZES),
        ("2bit,threshold=0.1", SIZES),
    ],
)
def test_changing_buckets_equal_single_pushes(backend, rng, setting, sizes):
    params = params_of(setting)
    together = encoders_of(sizes)
    alone = encoders_of(sizes)
    for first, second in zip(together, alone, strict=True):
        first.earlier = second.earlier = int(rng.integers(5))
    watches = SentWatch(), SentWatch()

    rounds = np.zeros(len(sizes), int)
    for _ in range(24):
        keys = rng.permutation(len(sizes))[: rng.integers(1, len(sizes) + 1)]
        rounds[keys] += 1
        gradients = [random_gradient(rng, sizes[key]) for key in keys]
        subsets = [[encoders[key] for key in keys] for encoders in (together, alone)]
        push_both_ways(*subsets, params, gradients, rounds[keys].tolist(), watches)
        assert vars(watches[0]) == vars(watches[1])


def test_a_sample_of_zeros_gives_way_to_the_other_elements(backend, rng):
    x = rng.standard_normal(20000).astype(np.float32) ** 5
    x.reshape(-1, 16)[3::9] = 0  # the lines that round 3 samples
    x[::2] *= np.float32(1e-3)
    push_both_ways(encoders_of([x.size]), encoders_of([x.size]), params_of("2bit"), [x], [3])


def test_a_bucket_gets_the_same_warning(rng, caplog):
    params = params_of("2bit,threshold=1000")
    encoders = encoders_of([100, 300]), encoders_of([100, 300])
    watches = SentWatch(), SentWatch()
    for round in range(1, 25):
        gradients = [rng.standard_normal(n).astype(np.float32) for n in (100, 300)]
        push_both_ways(*encoders, params, gradients, [round] * 2, watches)
    first, second = caplog.messages
    assert first == second
    assert "key 1 and 1 more" in first


@pytest.mark.parametrize(
    ("setting", "shape", "expected"),
    [
        ("none", (8, 8), False),
        ("2bit", (1,), False),
        ("2bit,warmup_rounds=5", (2,), True),
        ("auto", (64,), False),
        ("auto", (8, 8), True),
        ("powersgd", (2, 2), False),
    ],
)
def test_is_compressed(setting, shape, expected):
    encoder = KeyEncoder("w", math.prod(shape), FLOAT32, shape=shape)
    encoder.earlier = -3
    assert is_compressed(encoder, params_of(setting)) is expected


@pytest.mark.parametrize(
    "setting",
    [
        "fp16",
        "dgc",
        "powersgd",
        "none,momentum=0.5",
        "2bit,momentum=0.5",
        "2bit,error_feedback=off",
        "2bit,warmup_rounds=3",
        "auto,scaled=true,error_feedback=on",
    ],
)
def test_other_settings_are_left_to_the_keys(setting):
    assert BucketEncoder(encoders_of([4, 4]), params_of(setting)).prepare(np.ones(8, np.float32), [4, 3]) is None


@pytest.mark.parametrize(
    ("setting", "name", "value"),
    [
        ("none", "residual", np.ones(4, np.float32)),
        ("auto", "residual", np.ones(4, np.float32)),
        ("2bit", "residual", object()),
        ("2bit", "momentum", np.ones(4, np.float32)),
        ("2bit", "_states", {0: {"sum": np.ones(4)}}),
        ("2bit", "bound", 3e38),
        ("2bit", "__class__", type("Subclass", (KeyEncoder,), {})),
    ],
)
def test_other_state_is_left_to_the_keys(setting, name, value):
    encoders = encoders_of([4, 4])
    flat = np.full(8, 1e38, np.float32)
    assert BucketEncoder(encoders, params_of(setting)).prepare(flat, [1, 1]) is not None
    setattr(encoders[1], name, value)
    assert BucketEncoder(encoders, params_of(setting)).prepare(flat, [1, 1]) is None


@pytest.mark.parametrize("value", [np.nan, -np.inf])
def test_only_keys_without_a_codec_may_be_nonfinite(backend, value):
    flat = np.array([1, 2, 3, value], np.float32)
    for setting in ("2bit", "auto", "2bit,on_nonfinite=propagate"):
        assert BucketEncoder(encoders_of([2, 2]), params_of(setting)).prepare(flat, [1, 1]) is None
    push_both_ways(encoders_of([4]), encoders_of([4]), params_of("none"), [flat], [3])


def test_other_arrays_are_left_to_the_keys():
    assert BucketEncoder(encoders_of([4], np.float64), params_of("2bit")).prepare(np.ones(4), [1]) is None
    for flat in (np.ones(4), np.ones(5, np.float32)):
        assert BucketEncoder(encoders_of([4]), params_of("2bit")).prepare(flat, [1]) is None


def test_the_compiled_kernel_refuses_a_residual_of_another_size():
    kernels = choose.load("cpu", "concatenated")
    with pytest.raises(ArrayError, match="residual"):
        kernels.quantise_keys(np.ones(4, np.float32), [np.zeros(3, np.float32)], [4], 0.5, ())


@pytest.mark.parametrize(
    ("codec", "ranks"), [("none", 1), ("none", 2), ("none", 5), *(("2bit", n) for n in (1, 5, 300))]
)
def test_sums_equal_those_of_single_keys(backend, rng, codec, ranks):
    sizes = [17, 0, 1, 600, 16, 3]
    choices = [[0.1], [0.5], [0.1, 0.1 + 1e-12], [0.3, 0.1, 7e-5, 4.0], [0.1, 0.1, 0.1, 0.7], [1e30, 2e-38]]
    aggregates = [Aggregate(FLOAT32) for _ in sizes]
    payloads = []
    for rank in range(ranks):
        if codec == "none":
            parts = [random_gradient(rng, n).tobytes() for n in sizes]
            thresholds = []
        else:
            parts = [rng.bytes(packed_size(n)) for n in sizes]
            thresholds = [float(rng.choice(some)) for some in choices]
        unaligned = memoryview(b"".join([b"-", *parts]))[1:]
        payloads.append(BucketPayload(codec, unaligned, list(map(len, parts)), thresholds))
        assert is_valid(payloads[-1], sizes)
        for key, n in enumerate(sizes):
            payload = Payload(parts[key], {"threshold": thresholds[key]} if thresholds else {})
            aggregates[key].add(EncodedPush(codec_named(codec), payload, Context(key, n, rank=rank)))

    total = sum_payloads(payloads, sizes)
    assert total.dtype == FLOAT32
    assert total.flags.writeable
    assert total.tobytes() == b"".join(aggregate.finish().tobytes() for aggregate in aggregates)


@pytest.mark.parametrize(
    "change",
    [
        {"codec": "fp16"},
        {"codec": "none"},
        {"codec": "none", "sizes": [12, 68], "data": bytes(80)},
        {"sizes": [8, 4]},
        {"sizes": [12]},
        {"data": bytes(11)},
        {"data": bytes(13)},
        {"data": "twelve bytes"},
        {"data": np.zeros(24, np.uint8)[::2]},
        {"thresholds": [0.5]},
        *({"thresholds": [0.5, wrong]} for wrong in (0.0, -1.0, 1e-39, 1e39, math.inf, math.nan, "1")),
    ],
)
def test_a_damaged_payload_is_not_valid(change):
    payload = BucketPayload("2bit", bytes(12), [4, 8], [0.5, 0.25])
    assert is_valid(payload, [3, 17])
    assert not is_valid(structs.replace(payload, **change), [3, 17])
