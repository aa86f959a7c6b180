"""The share of a gradient that gets through, and the warning where a setting does not suit it."""

from __future__ import annotations

import logging
import re
from typing import Any

import numpy as np
import pytest

from kvstore.compression.codec import Context, Payload
from kvstore.compression.encoder import KeyEncoder
from kvstore.compression.policy import CompressionPolicy
from kvstore.compression.registry import codec_named
from kvstore.compression.sent_share import SentShare

F4 = np.dtype(np.float32)


def train(params: dict[str, Any], scale: float, rng: np.random.Generator, rounds: int = 64) -> list[KeyEncoder]:
    """Push three keys, of which one has no gradient at all."""
    policy = CompressionPolicy.parse(params)
    encoders = [KeyEncoder(name, 1000, F4) for name in ("frozen", "a", "b")]
    for round in range(1, rounds + 1):
        gradients = [np.zeros(1000, np.float32), *(scale * rng.standard_normal((2, 1000))).astype(np.float32)]
        prepared = [
            encoder.prepare(gradient, policy.params_for(encoder.key, 1000, F4), round)
            for encoder, gradient in zip(encoders, gradients, strict=True)
        ]
        policy.watch.look(prepared)
        for prepared_push in prepared:
            list(prepared_push.encoder.encode(prepared_push))
    return encoders


@pytest.mark.parametrize(
    ("params", "scale", "expected"),
    [
        (
            {"type": "2bit", "threshold": 0.5},
            1e-4,
            "2bit transmits only 0 %.* key 'a' and 1 more, .*threshold is 0.5: use about 0.00",
        ),
        ({"type": "2bit", "threshold": 1e-6}, 1.0, "2bit saturates in 100 % .*too small.*'auto'"),
        ({"type": "fp16"}, 1e-9, "fp16 transmits only 0 %.*bf16"),
        ({"type": "terngrad", "clip": 0.01}, 1.0, "terngrad saturates in .*clip is 0.01"),
        ({"type": "dgc", "clip": 0.01}, 1.0, "dgc transmits only .*clip is 0.01"),
    ],
)
def test_what_does_not_suit_the_gradient_is_said_once(
    params: dict[str, Any], scale: float, expected: str, rng: np.random.Generator, caplog: pytest.LogCaptureFixture
) -> None:
    train(params, scale, rng)
    assert [record.levelno for record in caplog.records] == [logging.WARNING]
    assert re.search(expected, caplog.text)


@pytest.mark.parametrize("scale", [1e-3, 1.0, 1e3])
@pytest.mark.parametrize("codec", ["2bit", "fp16", "bf16", "terngrad", "dgc", "topk", "qsgd"])
def test_defaults_suit_any_gradient(
    codec: str, scale: float, rng: np.random.Generator, caplog: pytest.LogCaptureFixture
) -> None:
    train({"type": codec}, scale, rng, rounds=32)
    assert not caplog.records


def test_shares_are_counted(rng: np.random.Generator) -> None:
    frozen, busy, _ = train({"type": "2bit", "threshold": 1}, 1.0, rng)
    assert frozen.sent.share == 0
    assert 0.2 < busy.sent.share < 0.8
    _, tenth, _ = train({"type": "topk", "ratio": 0.1}, 1.0, rng)
    assert tenth.sent.share == pytest.approx(0.1)


def test_a_count_that_nobody_has_checked_does_no_harm() -> None:
    share = SentShare()
    for count in ("many", -5, 10**30, 2.5):
        share.count(codec_named("none"), Payload(bytes(16), {"count": count}), Context("w", 4))
    assert share.share == 0.75


@pytest.mark.parametrize(("codec", "warns"), [("fp16", True), ("bf16", False)])
def test_users_of_bf16_are_not_told_to_take_bf16(
    codec: str, warns: bool, rng: np.random.Generator, caplog: pytest.LogCaptureFixture
) -> None:
    nearly_all_zero: Any = np.eye(1, 1000)
    train({"type": codec}, nearly_all_zero, rng)
    assert ("use bf16" in caplog.text) == warns
