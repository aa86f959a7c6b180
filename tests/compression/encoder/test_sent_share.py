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
        policy.watch.check(prepared)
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


def push_model(gradients: dict[str, Any], together: bool, per_key: Any = None) -> None:
    """Push the same gradients for 40 rounds with MXNet's usual setting, in one call or with a call per key."""
    policy = CompressionPolicy.parse({"type": "2bit", "threshold": 0.5}, per_key)
    encoders = [KeyEncoder(name, x.size, F4) for name, x in gradients.items()]
    for round in range(1, 41):
        for call in [encoders] if together else [[encoder] for encoder in encoders]:
            prepared = [e.prepare(gradients[e.key].astype(F4), policy.params_for(e.key, e.n, F4), round) for e in call]
            policy.watch.check(prepared)
            for push in prepared:
                list(push.encoder.encode(push))


@pytest.mark.parametrize("together", [True, False])
@pytest.mark.parametrize("per_key", [None, {"weight": {"type": "none"}}])
def test_a_stalled_bias_is_no_reason_to_warn(together, per_key, rng, caplog):
    push_model({"bias": np.full(10, 1e-4), "weight": rng.normal(0, 0.2, 1000)}, together, per_key)
    assert not caplog.records


@pytest.mark.parametrize("together", [True, False])
def test_a_saturated_bias_is(together, rng, caplog):
    """With momentum, such a job lost half of its accuracy."""
    push_model({"bias": np.full(10, 4.0), "weight": rng.normal(0, 0.2, 1000)}, together)
    (record,) = caplog.records
    assert re.search(r"saturates in 100 % of the gradient of key 'bias'.*use about 4", record.message)


@pytest.mark.parametrize("together", [True, False])
def test_stalled_layers_add_up_and_frozen_ones_do_not_hide_them(together, rng, caplog):
    stalled = {"bias": np.full(10, 2.0**-20), "first": np.full(80, 2.0**-10), "second": np.full(70, 2.0**-12)}
    push_model({"frozen": np.zeros(5000), **stalled, "weight": rng.normal(0, 0.2, 1000)}, together)
    (record,) = caplog.records
    assert re.search(r"key 'first' and 2 more, so training will barely progress.*use about 0.00098", record.message)


@pytest.mark.parametrize("gradient", [0.5 * np.eye(1, 1000)[0], np.full(1000, 0.5)], ids=["sparse", "dense"])
def test_the_threshold_that_is_set_is_never_advised(gradient, caplog):
    push_model({"w": gradient}, together=True)
    assert not caplog.records
