"""EDEN and DRIVE: error and bias as published, exact sizes, signs of their own, hostile bytes."""

from __future__ import annotations

import math
from itertools import pairwise
from typing import Any

import numpy as np
import pytest

from kvstore.compression.codec import Context, Payload
from kvstore.compression.codecs.eden import Drive, DriveParams, Eden, EdenParams
from kvstore.compression.kernels.philox import StreamPurpose, stream_key
from kvstore.compression.kernels.reference.eden import LEVELS, bounds_of
from kvstore.compression.registry import parse_params
from kvstore.errors import ParameterError, PayloadError


def decoded(codec: Eden, x: Any, ctx: Context) -> Any:
    payload, _ = codec.encode(x, None, ctx)
    out = np.zeros(ctx.n, np.float32)
    type(codec)().decode_add(payload, out, ctx)
    return out


def distortion(bits: int) -> float:
    """E (z - level(z))^2 for z from N(0, 1): 1 - E level(z)^2, since each level is the mean of its interval."""
    edges = [0.0, *bounds_of(LEVELS[bits]).tolist(), math.inf]
    shares = [math.erf(high / math.sqrt(2)) - math.erf(low / math.sqrt(2)) for low, high in pairwise(edges)]
    levels: list[float] = LEVELS[bits].tolist()
    return 1 - sum(share * level * level for share, level in zip(shares, levels, strict=True))


def inputs() -> dict[str, Any]:
    """64 blocks each. Of fewer elements than a tenth the error is smaller: see the next test."""
    rng, n = np.random.default_rng(1), 1 << 18
    sparse = rng.standard_normal(n) * (rng.random(n) < 0.1)
    found = {"normal": rng.standard_normal(n), "lognormal": rng.lognormal(size=n), "heavy tails": rng.standard_t(3, n),
             "sparse": sparse, "constant": np.full(n, -0.25)}  # fmt: skip
    return {name: x.astype(np.float32) for name, x in found.items()}


def test_distortions_are_those_of_max() -> None:
    """Max 1960, table 1: 0.3634, 0.1175, 0.03454, 0.009497."""
    assert [round(distortion(bits), 4) for bits in (1, 2, 3, 4)] == [0.3634, 0.1175, 0.0345, 0.0095]


@pytest.mark.parametrize("bits", [1, 2, 3, 4])
@pytest.mark.parametrize("name", inputs())
def test_the_error_is_that_of_the_best_levels_for_a_normal(bits: int, name: str) -> None:
    """D relative to the input with the scale of least error, D / (1 - D) with the unbiased one."""
    x, d = inputs()[name], distortion(bits)
    for scaled, expected in ((True, d), (False, d / (1 - d))):
        codec = Eden(EdenParams(bits=bits, scaled=scaled))
        error = np.square(decoded(codec, x, Context("w", x.size)) - x).sum() / np.square(x).sum()
        assert error == pytest.approx(expected, rel=0.03), scaled


@pytest.mark.parametrize("codec", [Drive(), *(Eden(EdenParams(bits=bits)) for bits in (1, 2, 3, 4))])
def test_one_element_alone_arrives_exactly(codec: Eden) -> None:
    """Rotated it is all signs, which every number of levels can say."""
    x = np.zeros(5000, np.float32)
    x[17], x[4999] = -3, 1e-20
    assert np.allclose(decoded(codec, x, Context("w", 5000)), x, rtol=1e-6, atol=0)


@pytest.mark.parametrize("codec", [Drive(DriveParams(scaled=True)), Eden(EdenParams(scaled=True))])
def test_scaled_is_a_contraction(codec: Eden) -> None:
    spike = np.zeros(64, np.float32)
    spike[5] = -3.4e38
    for n in (8, 13, 64):
        sent = decoded(codec, spike[:n], Context("w", n)).astype(np.float64)
        assert np.linalg.norm(sent - spike[:n]) <= 3.4e38 * (1 + 1e-6)
    assert codec.feedback
    assert not codec.unbiased
    with pytest.raises(ParameterError, match="scaled=true"):
        parse_params({"type": codec.params.type, "error_feedback": "on"})


@pytest.mark.parametrize("codec", [Drive(), Eden()])
def test_errors_average_out_over_rounds(codec: Eden) -> None:
    """Without a bias, the error of the mean of k rounds is a k-th of that of one."""
    x, rounds = np.random.default_rng(2).standard_normal(512).astype(np.float32), 500
    mean = sum(decoded(codec, x, Context("w", 512, round=round)) for round in range(rounds)) / rounds
    error = np.square(mean - x).sum() / np.square(x).sum()
    single = np.square(decoded(codec, x, Context("w", 512)) - x).sum() / np.square(x).sum()
    assert error < 1.5 * single / rounds


@pytest.mark.parametrize(
    ("n", "block", "codes", "blocks"),
    [(0, 64, 0, 0), (1, 64, 64, 1), (64, 64, 64, 1), (65, 64, 128, 2), (65, 128, 128, 1), (50890, 4096, 51200, 13)],
)
def test_padding_is_exact(n: int, block: int, codes: int, blocks: int) -> None:
    for bits in (1, 2, 3, 4):
        codec = Eden(EdenParams(bits=bits, block=block))
        size = 4 * blocks + bits * codes // 8
        x = np.ones(n, np.float32)
        assert codec.max_bytes(n, x.dtype) == size == codec.encode(x, None, Context("w", n))[0].nbytes


def test_workers_rounds_and_seeds_rotate_differently() -> None:
    x = np.random.default_rng(3).standard_normal(256).astype(np.float32)
    ctxs = [Context("w", 256), Context("w", 256, rank=1), Context("w", 256, round=2), Context("w", 256, seed=1),
            Context("v", 256)]  # fmt: skip
    payloads = [Eden().encode(x, None, ctx)[0] for ctx in (*ctxs, ctxs[0])]
    assert len({payload.data.tobytes() for payload in payloads}) == len(ctxs)
    assert payloads[0].data.tobytes() == payloads[-1].data.tobytes()
    assert payloads[1].meta["stream"] == stream_key(0, StreamPurpose.ROTATION, 1, "w", 1)


def test_errors_of_workers_average_out() -> None:
    x = np.random.default_rng(4).standard_normal(4096).astype(np.float32)
    mean = sum(decoded(Drive(), x, Context("w", 4096, rank=rank)) for rank in range(16)) / 16
    error = np.square(mean - x).sum() / np.square(x).sum()
    assert error == pytest.approx((np.pi / 2 - 1) / 16, rel=0.15)


def test_levels_are_their_intervals_means() -> None:
    z = np.abs(np.random.default_rng(5).standard_normal(1_000_000))
    for bits, levels in LEVELS.items():
        place = np.searchsorted(bounds_of(LEVELS[bits]), z)
        assert np.allclose([z[place == i].mean() for i in range(len(levels))], levels, atol=0.01)


@pytest.mark.parametrize(
    "change",
    [{"stream": -1}, {"stream": 2**64}, {"stream": 1.0}, {"stream": True}, {"bits": 5}, {"bits": 0}, {"block": 100},
     {"block": 2**40}, {"block": 32}],
)  # fmt: skip
def test_meta_that_lies_is_refused(change: dict[str, Any]) -> None:
    ctx = Context("w", 100)
    payload, _ = Eden().encode(np.ones(100, np.float32), None, ctx)
    with pytest.raises(PayloadError):
        Eden().open(Payload(payload.data, {**payload.meta, **change}), ctx)


@pytest.mark.parametrize("scale", [np.nan, np.inf, -1.0, 2.0**117])
def test_scales_that_are_none_are_refused(scale: float) -> None:
    ctx = Context("w", 100)
    payload, _ = Eden().encode(np.ones(100, np.float32), None, ctx)
    data = payload.data.copy()
    data.view(np.uint8)[:4].view(np.float32)[0] = scale
    with pytest.raises(PayloadError):
        Eden().open(Payload(data, payload.meta), ctx)


def test_blocks_are_powers_of_two() -> None:
    with pytest.raises(ParameterError, match="power of two"):
        EdenParams(block=1000)
