"""What users of such systems ran into, at the level of codecs and encoders; the names are those of the cases."""

from __future__ import annotations

from typing import Any

import ml_dtypes
import numpy as np
import pytest

from kvstore.compression.codec import Context
from kvstore.compression.encoder import KeyEncoder
from kvstore.compression.policy import CompressionPolicy
from kvstore.compression.registry import codec_named, parse_params
from kvstore.errors import ConfigError, NonFiniteError, ParameterError
from tests.cases.codecs.conftest import HALF, push, received

F4 = np.dtype(np.float32)


@pytest.mark.parametrize("sign", [1, -1])
@pytest.mark.parametrize(
    ("pushes", "expected"),
    [
        ([0.25, 0.25, 0.25], [0, 0.5, 0]),
        ([2.25, 0, 0, 0, 0, 0], [0.5, 0.5, 0.5, 0.5, 0, 0]),
        ([0.5, 0], [0.5, 0]),
        ([0.4375, 0.0625], [0, 0.5]),
    ],
)
def test_2bit_follows_the_rule_of_mxnet(pushes: list[float], expected: list[float], sign: int) -> None:
    encoder = KeyEncoder("w", 100, F4)
    for value, sent in zip(pushes, expected, strict=True):
        out = received(encoder, push(encoder, np.full(100, sign * value, np.float32)))
        assert (out == sign * sent).all()


def test_two_workers_add() -> None:
    workers = [KeyEncoder("w", 100, F4, rank=rank) for rank in (0, 1)]
    chunks = [
        push(encoder, np.full(100, value, np.float32))[0] for encoder, value in zip(workers, (3.0, 0.7), strict=True)
    ]
    out, codec = np.zeros(100, np.float32), codec_named("2bit")
    codec.add_all([codec.open(chunk.payload, Context("w", 100, rank=rank)) for rank, chunk in enumerate(chunks)], out)
    assert (out == 1).all()


def test_a_million_floats_take_at_most_a_fourteenth() -> None:
    encoder = KeyEncoder("w", 10**6, F4)
    assert 14 * sum(chunk.nbytes for chunk in push(encoder, np.ones(10**6, np.float32))) <= 4 * 10**6


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        ({"type": "3bit"}, "3bit"),
        ({"threshold": "0.5"}, "type"),
        ({"type": "2bit", "threshold": "0"}, "threshold"),
        ({"type": "2bit", "threshold": "-0.5"}, "threshold"),
        ({"type": "2bit", "threshold": "abc"}, "threshold"),
        ({"type": "2bit", "threshold": "NaN"}, "threshold"),
        ({"type": "2bit", "threshold": "0.5", "level": "3"}, "level"),
    ],
)
def test_a_bad_parameter_is_named(settings: dict[str, str], named: str) -> None:
    with pytest.raises(ConfigError, match=named):
        CompressionPolicy.parse(settings)


def test_text_and_number_are_equal() -> None:
    assert CompressionPolicy.parse({"type": "2bit", "threshold": "0.5"}) == CompressionPolicy.parse(
        {"type": "2bit", "threshold": 0.5}
    )


def test_none_names_the_call_to_use() -> None:
    with pytest.raises(ParameterError, match=r"clear_gradient_compression\(\)"):
        CompressionPolicy.parse({"type": "none"})


@pytest.mark.parametrize("dtype", [np.float16, ml_dtypes.bfloat16])
def test_2bit_of_half_precision_is_that_of_float32(dtype: Any, rng: np.random.Generator) -> None:
    n = 100_000
    half, single = KeyEncoder("w", n, np.dtype(dtype)), KeyEncoder("w", n, F4)
    for round in (1, 2, 3):
        gradient: Any = rng.standard_normal(n).astype(dtype)
        decoded = received(half, push(half, gradient, round=round)).astype(dtype)
        expected = received(single, push(single, gradient.astype(np.float32), round=round)).astype(dtype)
        assert decoded.dtype == dtype
        assert decoded.tobytes() == expected.tobytes()


def test_one_nan_is_refused_and_poisons_nothing() -> None:
    encoder, other = KeyEncoder("w", 1000, F4, rank=1, chunk_elements=256), KeyEncoder("v", 1000, F4, rank=1)
    finite = np.full(1000, 0.3, np.float32)
    for round in (1, 2, 3, 4):
        push(encoder, finite, round=round)
    poisoned = finite.copy()
    poisoned[500] = np.nan
    with pytest.raises(NonFiniteError, match="key 'w', rank 1: 1 of 1000") as raised:
        [encoder.prepare(poisoned, HALF, 5), other.prepare(finite, HALF, 5)]
    assert (raised.value.key, raised.value.rank, raised.value.count) == ("w", 1, 1)
    for sender in (encoder, other):  # the same round may be pushed again
        assert np.isfinite(received(sender, push(sender, finite, round=5))).all()
        assert np.isfinite(sender.state()["residual"]).all()


def test_propagated_nan_is_visible_and_leaves_no_trace() -> None:
    encoder = KeyEncoder("w", 1000, F4, chunk_elements=256)
    params = parse_params({"type": "2bit", "on_nonfinite": "propagate"})
    poisoned = np.full(1000, 0.3, np.float32)
    poisoned[500] = np.inf
    out = received(encoder, push(encoder, poisoned, params))
    assert np.flatnonzero(~np.isfinite(out)).tolist() == [500]
    for round in (2, 3):
        assert np.isfinite(received(encoder, push(encoder, np.full(1000, 0.3, np.float32), params, round))).all()


def test_a_bias_is_never_larger_than_raw() -> None:
    for n in range(1, 40):
        encoder = KeyEncoder("layer.bias", n, F4)
        assert all(chunk.nbytes <= chunk.raw_nbytes for chunk in push(encoder, np.ones(n, np.float32)))


def test_small_and_excepted_keys_travel_raw() -> None:
    policy = CompressionPolicy.parse({"type": "2bit", "min_elements": "1000"}, {"special": {"type": "none"}})
    sent = {}
    for key, n in (("layer.bias", 10), ("layer.weight", 10**6), ("special", 10**6)):
        encoder = KeyEncoder(key, n, F4)
        chunks = push(encoder, np.ones(n, np.float32), policy.params_for(key, n, F4))
        sent[key] = {chunk.codec for chunk in chunks}, sum(chunk.nbytes for chunk in chunks)
    assert sent == {
        "layer.bias": ({"none"}, 40),
        "layer.weight": ({"2bit"}, 250_000),
        "special": ({"none"}, 4 * 10**6),
    }


def test_a_strided_gradient_is_encoded_as_its_copy(rng: np.random.Generator) -> None:
    base = rng.standard_normal((64, 64)).astype(np.float32)
    row = base[0]
    for view in (base.T, base[::2], base[::-1], np.asfortranarray(base), np.broadcast_to(row, (64, 64))):
        strided, other = KeyEncoder("w", view.size, F4), KeyEncoder("w", view.size, F4)
        actual, expected = push(strided, view), push(other, np.ascontiguousarray(view))
        assert [chunk.payload.data.tobytes() for chunk in actual] == [
            chunk.payload.data.tobytes() for chunk in expected
        ]


@pytest.mark.parametrize(("shape", "expected"), [((), [3.25]), ((0,), []), ((3, 0), []), ((1,), [3.25])])
def test_scalars_are_exact_and_empty_stays_empty(shape: tuple[int, ...], expected: list[float]) -> None:
    gradient = np.full(shape, 3.25, np.float32)
    encoder = KeyEncoder("w", gradient.size, F4)
    assert received(encoder, push(encoder, gradient)).tolist() == expected
