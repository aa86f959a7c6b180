"""What sparse codecs share: how many elements are sent, their bytes, and what a decoder refuses."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from kvstore.compression.codec import Context, Payload
from kvstore.compression.codecs.sparse import VALUE_DTYPES, TopK, TopKParams, count_of, pack_gaps, unpack_gaps
from kvstore.errors import PayloadError


def test_how_many_are_sent() -> None:
    counts = [count_of(n, 0.01) for n in (0, 1, 10, 100, 149, 151, 262144)]
    assert counts == [0, 1, 1, 1, 1, 2, 2621]
    assert count_of(3, 1.0) == 3


@pytest.mark.parametrize("dtype", ["float32", "float16"])
def test_no_payload_is_larger_than_announced(dtype: Any, rng: np.random.Generator) -> None:
    for n in (1, 2, 127, 300, 5000):
        for k in {1, n // 100 + 1, n // 2 + 1, n}:
            x = np.zeros(n, np.float32)
            x[rng.choice(n, k, replace=False)] = 1
            codec = TopK(TopKParams(ratio=k / n, value_dtype=dtype))
            payload, sent = codec.send_largest(x, k / n)
            assert payload.nbytes <= codec.max_bytes(n, x.dtype)
            assert sent.indices.tolist() == np.flatnonzero(x).tolist()


def test_bytes_are_values_then_gaps() -> None:
    payload, sent = TopK().send_largest(np.array([0, 5, -1, 7], np.float32), 0.5)
    assert sent.indices.tolist() == [1, 3]
    assert sent.values.tolist() == [5, 7]
    assert payload.data.tobytes() == np.array([5, 7], "<f4").tobytes() + bytes([1, 1])
    assert payload.meta == {"count": 2, "value": "float32"}
    out = np.ones(4)
    TopK().decode_add(payload, out, Context("w", 4))
    assert out.tolist() == [1, 6, 1, 8]


@pytest.mark.parametrize(
    ("gaps", "values", "meta"),
    [
        (b"\4", [1], {}),
        (b"\0\3", [1, 1], {}),
        (b"\0", [np.nan], {}),
        (b"\0", [np.inf], {}),
        (b"\0" * 5, [1] * 5, {}),
        (b"\0", [1], {"count": 2}),
        (b"\0", [1], {"count": -1}),
        (b"\0", [1], {"value": "float64"}),
        (b"\0", [1], {"value": None}),
        (b"", [1], {}),
    ],
)
def test_broken_payloads_are_refused_and_change_nothing(gaps: bytes, values: list[float], meta: dict[str, Any]) -> None:
    data = np.array(values, "<f4").tobytes() + gaps
    payload = Payload(data, {"count": len(values), "value": "float32", **meta})
    out = np.zeros(4, np.float32)
    with pytest.raises(PayloadError, match="key 'w'"):
        TopK().decode_add(payload, out, Context("w", 4))
    assert not out.any()


def test_gaps_there_and_back(rng: np.random.Generator) -> None:
    for n in (1, 254, 255, 256, 300, 16_385, 2_000_000, 2**31):
        for count in (0, 1, min(n, 100)):
            indices = np.unique(rng.integers(0, n, count))
            data, size = pack_gaps(indices, n), indices.size
            found = unpack_gaps(data, size, n)
            assert found is not None and found.tolist() == indices.tolist()
            wrong = [np.append(data, np.uint8(0)), *([data[:-1]] if size else [])]
            assert [unpack_gaps(other, size, n) for other in wrong] == [None] * len(wrong)


def test_the_bytes_of_gaps() -> None:
    assert pack_gaps(np.array([0, 1, 129, 129 + 255, 129 + 256 + 700]), 1100).tolist() == [
        0,
        0,
        127,
        254,
        255,
        255,
        190,
    ]
    assert pack_gaps(np.array([2, 70_000]), 10**6).view("<u2").tolist() == [2, 65535, 70_000 - 3 - 65535]


def test_any_bytes_are_refused_or_ascending_and_in_range(rng: np.random.Generator) -> None:
    accepted = 0
    for _ in range(1500):
        data = rng.choice([0, 1, 5, 127, 254, 255], rng.integers(0, 12), p=[0.3, 0.3, 0.2, 0.1, 0.05, 0.05])
        found = unpack_gaps(data.astype(np.uint8), int(rng.integers(0, 8)), 500)
        if found is not None:
            accepted += 1
            assert (np.diff(found) > 0).all()
            assert ((found >= 0) & (found < 500)).all()
    assert accepted > 50


@pytest.mark.parametrize("name", VALUE_DTYPES)
def test_values_are_cast(name: Any, rng: np.random.Generator) -> None:
    values = rng.standard_normal(100).astype(np.float32)
    payload, sent = TopK(TopKParams(value_dtype=name)).payload_of(values, {})
    expected: Any = values.astype(VALUE_DTYPES[name])
    assert payload.data.tobytes() == expected.tobytes()
    assert sent.tolist() == expected.astype(np.float32).tolist()
    bad: Any = np.array([1, np.inf], VALUE_DTYPES[name])
    with pytest.raises(PayloadError, match="infinity or NaN"):
        TopK().open(Payload(bad.tobytes() + b"\0\0", {"count": 2, "value": name}), Context("w", 2))
