"""The share of a gradient that gets through, and the refusal of a threshold that lets almost none through."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from kvstore.compression.codec import Context, Payload
from kvstore.compression.encoder import KeyEncoder
from kvstore.compression.policy import CompressionPolicy
from kvstore.compression.registry import codec_named
from kvstore.compression.sent_share import SentShare
from kvstore.errors import ConfigError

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


@pytest.mark.parametrize(("scale", "percent"), [(1e-4, "0"), (1e3, "0.7")])
def test_a_threshold_that_sends_almost_nothing_is_refused(scale: float, percent: str, rng: np.random.Generator) -> None:
    train({"type": "2bit", "threshold": 0.5}, scale, rng, rounds=135)
    with pytest.raises(ConfigError, match=rf"2bit has sent only {percent}\d? % of the gradients.*Omit 'threshold'"):
        train({"type": "2bit", "threshold": 0.5}, scale, rng, rounds=136)


@pytest.mark.parametrize("scale", [0.0, 0.01, 1.0, 30.0])
def test_a_threshold_that_is_only_inexact_is_accepted(scale: float, rng: np.random.Generator) -> None:
    train({"type": "2bit", "threshold": 0.5}, scale, rng, rounds=136)


@pytest.mark.parametrize("scale", [1e-3, 1.0, 1e3])
@pytest.mark.parametrize("codec", ["2bit", "fp16", "bf16", "terngrad", "dgc", "topk", "qsgd"])
def test_defaults_suit_any_gradient(codec: str, scale: float, rng: np.random.Generator) -> None:
    train({"type": codec}, scale, rng, rounds=136)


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


def push_model(gradients: dict[str, Any], together: bool = True, per_key: Any = None, earlier: int = 0) -> None:
    """Push the same gradients for 136 rounds with MXNet's usual setting, in one call or with a call per key."""
    policy = CompressionPolicy.parse({"type": "2bit", "threshold": 0.5}, per_key)
    encoders = [KeyEncoder(name, x.size, F4) for name, x in gradients.items()]
    for encoder in encoders:
        encoder.earlier = earlier

    for round in range(1, 137):
        for call in [encoders] if together else [[encoder] for encoder in encoders]:
            prepared = [e.prepare(gradients[e.key].astype(F4), policy.params_for(e.key, e.n, F4), round) for e in call]
            policy.watch.check(prepared)
            for push in prepared:
                list(push.encoder.encode(push))


@pytest.mark.parametrize("together", [True, False])
@pytest.mark.parametrize("per_key", [None, {"weight": {"type": "none"}}])
def test_a_stalled_bias_is_accepted(together, per_key, rng):
    push_model({"bias": np.full(10, 1e-4), "weight": rng.normal(0, 0.2, 1000)}, together, per_key)


@pytest.mark.parametrize("together", [True, False])
def test_frozen_and_uncompressed_keys_do_not_hide_a_stalled_model(together):
    gradients = {"frozen": np.zeros(5000), "bias": np.ones(10), "weight": np.full(1000, 1e-3)}
    with pytest.raises(ConfigError, match="sent only 0 %"):
        push_model(gradients, together, {"bias": {"type": "none"}})


@pytest.mark.parametrize("size", [0.005, 0.125, 0.5, 1.0, 5.0])
@pytest.mark.parametrize("elements", [np.eye(1, 1000)[0], np.ones(1000)], ids=["sparse", "dense"])
def test_a_constant_gradient_is_accepted_even_if_the_sampled_pushes_send_nothing(elements, size):
    push_model({"w": size * elements})


def test_a_table_whose_batches_touch_few_rows_is_accepted(rng):
    policy = CompressionPolicy.parse({"type": "2bit", "threshold": 0.5})
    encoder = KeyEncoder("table", 100_000, F4)
    for round in range(1, 137):
        gradient = np.zeros(encoder.n, F4)
        gradient[rng.integers(encoder.n)] = 0.3 if round % 8 == 1 else 0.8  # The counted pushes send nothing.
        push = encoder.prepare(gradient, policy.params_for("table", encoder.n, F4), round)
        policy.watch.check([push])
        list(encoder.encode(push))


def test_a_resumed_training_is_not_judged_by_its_small_gradients():
    push_model({"w": np.full(1000, 1e-4)}, earlier=5000)
