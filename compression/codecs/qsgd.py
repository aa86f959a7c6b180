"""QSGD: each element becomes one of s levels of its bucket's norm by unbiased random rounding, then a short code.

Alistarh, Grubic, Li, Tomioka, Vojnovic: "QSGD: Communication-Efficient SGD via Gradient Quantization and Encoding",
NIPS 2017, section 3 (operator, buckets, max norm: section 5) and appendix A (Elias codes). The operator is in
`reference/qsgd`, the codes in `codings`.

For a bucket v of d elements that decodes to Q, the relative variance E|Q - v|^2 / |v|^2 is at most
min(d / s^2, sqrt(d) / s) with the l2 norm. With the max norm the bound is d / (4 s^2), or (sqrt(d) - 1) / 2 if s is 1.
It can exceed 1, so error feedback diverges unless the decoded values are divided by one plus the bound (`scaled`).

Bytes: the buckets' norms as little-endian float32, then the codes of the buckets whose norm is not 0, bit after bit
(see `codings`). The payload's meta names levels, bucket size, coding and the exact number of bits.

Two relatives write the same payloads, with one level: `terngrad` and `topsum`, at the end of this file.
"""

from __future__ import annotations

import math
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from kvstore.compression.codec import Array, Codec, Context, Opened, Params, Payload, Scaled, State, parameter_error
from kvstore.compression.conversions import on_host
from kvstore.compression.kernels import codings
from kvstore.compression.kernels.choose import kernels_for
from kvstore.compression.kernels.codings import MOST_LEVELS, MOST_UNARY, Coding, decode, encode, fixed_bits, most_bits
from kvstore.compression.kernels.huffman import BrokenCodeError
from kvstore.compression.kernels.philox import dither_key
from kvstore.compression.kernels.reference.dense import blocks_of
from kvstore.compression.payloads import (
    MOST_SHARE,
    add_into,
    payload_bytes,
    payload_choice,
    payload_error,
    payload_integer,
    share_of_codes,
    write_into,
)
from kvstore.validation import FLOAT32_MAX

_MOST_BUCKET = 2**31
_MOST_BITS = 2**34  # of a payload
_CODINGS = {coding.value: coding for coding in Coding if coding is not Coding.AUTO}
_TINY = np.finfo(np.float32).smallest_subnormal


class QsgdParams(Params, frozen=True, tag="qsgd"):
    """levels: the number s of levels, 7 by default. bits: another way to give it, as s = 2^(bits - 1) - 1.

    bucket_size: elements that share a norm. coding: see `Coding`.
    norm: what levels are fractions of: the bucket's Euclidean norm (theory), or its largest element (practice).
    scaled: divide by one plus the variance bound: biased, but fit for error feedback.
    """

    levels: Annotated[int, msgspec.Meta(ge=1, le=MOST_LEVELS)] | None = None
    bits: Annotated[int, msgspec.Meta(ge=2, le=16)] | None = None
    bucket_size: Annotated[int, msgspec.Meta(ge=1, le=_MOST_BUCKET)] = 512
    norm: Literal["l2", "max"] = "max"
    coding: Coding = Coding.AUTO
    scaled: bool = False

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.levels is not None and self.bits is not None:
            raise parameter_error("bits", self.bits, f"either levels or bits, not both (levels is {self.levels})")
        if self.coding is Coding.UNARY and self.s > MOST_UNARY:
            raise parameter_error(
                "coding", "unary", f"a different coding, because unary supports at most {MOST_UNARY} levels"
            )

    @property
    def s(self) -> int:
        if self.bits is not None:
            return (1 << (self.bits - 1)) - 1
        return 7 if self.levels is None else self.levels


class Levels(NamedTuple):
    """An opened payload: a norm for each bucket of `d` elements, and levels from -s to s where it is not 0."""

    norms: Array
    levels: Array
    """int16, or with `packed` the bytes of the fixed coding, which a kernel decodes as they are."""
    packed: bool
    d: int
    s: int


class LevelCodec(Codec):
    """The base of all codecs that write the payloads of `qsgd`; it reads them."""

    contraction = False

    def open(self, payload: Payload, ctx: Context) -> Opened:
        """Take a payload apart; every number in it is checked before anything of its size is allocated."""
        s = payload_integer(payload, "levels", 1, MOST_LEVELS, ctx)
        d = payload_integer(payload, "bucket_size", 1, 2**53, ctx)
        coding = Coding(payload_choice(payload, "coding", _CODINGS, ctx))
        bits = payload_integer(payload, "bits", 0, _MOST_BITS, ctx)
        if coding == Coding.UNARY and s > MOST_UNARY:
            raise payload_error(ctx, f"unary coding supports at most {MOST_UNARY} levels, got {s}")
        count = -(-ctx.n // d)
        data = payload_bytes(payload, 4 * count + -(-bits // 8), ctx)
        data = on_host(data)
        norms = data[: 4 * count].copy().view("<f4").astype(np.float32, copy=False)
        if not (norms >= 0).all() or not np.isfinite(norms).all():
            raise payload_error(ctx, "a norm is negative, infinite or NaN")
        d = min(d, max(ctx.n, 1))
        coded = np.flatnonzero(norms)
        m = coded.size * d  # the number of levels
        if coded.size and coded[-1] == count - 1:
            m -= count * d - ctx.n  # the last bucket is shorter
        if coding == Coding.FIXED and bits != m * fixed_bits(s):
            raise payload_error(ctx, f"{m} levels require {m * fixed_bits(s)} bits, got {bits}")
        codes = data[4 * count :]
        if coding == Coding.FIXED and _all_are_levels(s, d):
            return Levels(norms, codes, True, d, s)
        try:
            levels = decode(coding, codes, bits, m, s)
        except BrokenCodeError as error:
            raise payload_error(ctx, str(error)) from None
        return Levels(norms, levels, False, d, s)

    def add(self, opened: Opened, out: Array) -> None:
        add_into(out, lambda target: _decode(opened, target, add=True))

    def write(self, opened: Opened, out: Array) -> None:
        write_into(out, lambda target: _decode(opened, target, add=False))


def _all_are_levels(s: int, d: int) -> bool:
    """Whether the fixed coding can be decoded unchecked: any bit pattern is a level, and buckets are whole bytes."""
    width = fixed_bits(s)
    return s == (1 << (width - 1)) - 1 and (width == 8 or (width == 4 and d % 2 == 0))


def _decode(opened: Levels, out: Array, *, add: bool) -> None:
    norms, levels, packed, d, s = opened
    kernels = kernels_for("qsgd", out)
    if packed:
        kernels.decode_fixed(levels, norms, d, fixed_bits(s), out, add)
    else:
        kernels.dequantise(levels, norms, d, s, out, add)


def level_payload(norms: Array, levels: Array, s: int, d: int, coding: Coding) -> Payload:
    coding, data, bits = encode(coding, levels, s)
    meta = {"levels": s, "bucket_size": d, "coding": coding.value, "bits": bits}
    return Payload(np.concatenate([norms.astype("<f4", copy=False).view(np.uint8), data]), meta)


class Qsgd(LevelCodec):
    """Random rounding to s levels per bucket, without bias; fixed-width, Elias or Huffman codes."""

    params_type = QsgdParams
    params: QsgdParams
    unbiased = True
    pull_condition = "from 4 bits with norm max"

    def __init__(self, params: Params | None = None) -> None:
        super().__init__(params)
        self.s, self.d, self.l2 = self.params.s, self.params.bucket_size, self.params.norm == "l2"
        self.bucket_elements = self.d
        self.takes_feedback = self.params.scaled
        self.suits_pulls = self.s >= 7 and not self.l2

    def omega(self, n: int) -> float:
        """The bound on the relative variance for a key of n elements."""
        d = max(min(self.d, n), 1)
        if self.l2:
            return min(d / self.s**2, math.sqrt(d) / self.s)
        return (math.sqrt(d) - 1) / 2 if self.s == 1 else d / (4 * self.s**2)

    def max_bytes(self, n: int, dtype: np.dtype[Any]) -> int:
        """Four bytes per bucket and the longest codewords; `auto` is never above the fixed coding."""
        coding = Coding.FIXED if self.params.coding is Coding.AUTO else self.params.coding
        return 4 * -(-n // self.d) + -(-most_bits(coding, n, self.s) // 8)

    def encode(self, x: Array, state: State, ctx: Context) -> tuple[Payload, State]:
        norms, levels = kernels_for("qsgd", x).quantise(x, self.d, self.s, self.l2, dither_key(ctx), ctx.chunk)
        if self.params.scaled:
            smaller = (norms / (1 + self.omega(ctx.n))).astype(np.float32)
            norms = np.where(norms > 0, np.maximum(smaller, _TINY), norms)  # 0 would say that there are no codes
        return level_payload(norms, levels, self.s, self.d, self.params.coding), state


class TernGradParams(Params, frozen=True, tag="terngrad"):
    """clip: the largest magnitude, in units of the root mean square of the bucket; 0 does not clip, and is unbiased.

    bucket_size: elements that share a scale. scaled: divide by 1 + the largest variance, for error feedback.
    """

    clip: Annotated[float, msgspec.Meta(ge=0)] = 2.5
    bucket_size: Annotated[int, msgspec.Meta(ge=64, le=65536, multiple_of=64)] = 512
    scaled: bool = False


class TernGrad(LevelCodec, Scaled):
    """TernGrad: -s, 0 or s at random, two bits each.

    Wen et al. (arXiv:1705.07878), section 3: P(+-s) = |x| / s. Each bucket has its own scale s, the largest magnitude
    after clipping (section 3.3). The clip is 2.5 times the root mean square, the standard deviation of gradients whose
    mean is zero; it makes the scale smaller and the result biased towards zero. A bucket of zeros decodes to exact
    zeros. The paper's workers agree on one scale before each round, so that servers add integers; here each scale
    travels with its payload and servers add decoded values, which saves that round trip.

    The rounding, the bytes and the meta are those of `qsgd` with one level, the norm `max` and the fixed coding. Its
    variance is up to (sqrt(bucket_size) - 1) / 2 times the input: error feedback would diverge and is refused, unless
    `scaled` divides the values by one plus that number.
    """

    params_type = TernGradParams
    params: TernGradParams
    usual_shares = 0.0, MOST_SHARE

    def __init__(self, params: Params | None = None) -> None:
        super().__init__(params)
        bucket_size = self.params.bucket_size
        scaled = self.params.scaled
        self.bucket_elements = bucket_size
        self.unbiased = self.params.clip == 0 and not scaled
        self.feedback = self.takes_feedback = scaled
        self.qsgd = Qsgd(QsgdParams(levels=1, bucket_size=bucket_size, coding=Coding.FIXED, scaled=scaled))

    def max_bytes(self, n: int, dtype: np.dtype[Any]) -> int:
        return self.qsgd.max_bytes(n, dtype)

    def encode(self, x: Array, state: State, ctx: Context) -> tuple[Payload, State]:
        if self.params.clip and ctx.n:
            x = clipped(x, self.params.clip, self.params.bucket_size)
        return self.qsgd.encode(x, state, ctx)

    def share_sent(self, payload: Payload, ctx: Context) -> float:
        bucket_size = payload_integer(payload, "bucket_size", 1, 2**53, ctx)  # a server's instance has the default
        return share_of_codes(payload.data[4 * blocks_of(ctx.n, bucket_size) :], ctx.n)

    def advice(self, threshold: float) -> str:
        clip = self.params.clip
        return f"clip is {clip:g} times the root mean square, which clips most of the gradient; the default is 2.5"


def clipped(x: Array, clip: float, bucket: int) -> Array:
    """x with no magnitude above `clip` times the root mean square of its bucket."""
    full = x.size // bucket * bucket
    parts = []
    for rows in (x[:full].reshape(-1, bucket), x[full:].reshape(1, -1)):
        if rows.size:
            limit = clip * np.sqrt(np.square(rows, dtype=np.float64).mean(axis=1, keepdims=True))
            limit = np.minimum(limit, FLOAT32_MAX).astype(np.float32)
            parts.append(rows.clip(-limit, limit).reshape(-1))
    return np.concatenate(parts)


class TopsumParams(Params, frozen=True, tag="topsum"):
    """Top-sum has no parameters of its own."""


class Topsum(LevelCodec):
    """The largest elements that together reach the norm; deterministic, for the full gradients of one worker.

    The deterministic quantiser of QSGD (Alistarh et al., NIPS 2017, appendix on quantised gradient descent): I(v) is
    the smallest set of largest |v_i| with sum at least |v|_2, Q(v)_i = |v|_2 sgn(v_i) on I, else 0. Then v.Q >= |v|^2,
    |I| <= ceil(sqrt n) and |Q|^2 = |I| |v|^2. Of equal elements the first are taken.

    It is biased and no contraction: for full gradients of one worker. The sum of several workers' Q is not the Q of
    their sum, so a store of several workers refuses it (`one_worker`).

    The bytes and the meta are those of `qsgd` with one level, one bucket and the sparse coding: at most ceil(sqrt n)
    distances and signs. There is no CUDA twin, as one sort over the key decides everything.
    """

    params_type = TopsumParams
    unit = "key"
    takes_feedback = False
    one_worker = True

    def max_bytes(self, n: int, dtype: np.dtype[Any]) -> int:
        """Allow for the norm, the header, and ceil(sqrt n) signs and gaps. Gaps take the most bits if all are equal."""
        most = most_held(n)
        return 14 + most * (len(codings.omega(2 * -(-n // max(most, 1)) + 1)) + 3) // 8 + n // 10_000

    def encode(self, x: Array, state: State, ctx: Context) -> tuple[Payload, State]:
        v = on_host(x)
        places, norm = select(v)
        levels = np.zeros(ctx.n if places.size else 0, np.int16)
        levels[places] = np.where(v[places] < 0, -1, 1)
        norms = np.full(min(ctx.n, 1), norm, np.float32)
        return level_payload(norms, levels, 1, max(ctx.n, 1), Coding.ELIAS_SPARSE), state


def most_held(n: int) -> int:
    """ceil(sqrt n): no more elements are ever sent."""
    return math.isqrt(n - 1) + 1 if n else 0


def select(v: NDArray[np.float32]) -> tuple[NDArray[np.int64], float]:
    """The indices of I(v) in increasing order, and the norm; nothing for a vector of zeros."""
    size = np.abs(v.astype(np.float64))
    norm = math.sqrt(float(size @ size))
    if norm == 0:
        return np.zeros(0, np.int64), 0.0
    most = most_held(v.size)
    least = np.partition(size, v.size - most)[v.size - most]
    candidates = np.flatnonzero(size >= least)
    order = candidates[np.argsort(-size[candidates], kind="stable")][:most]
    # The norm was summed in another order, so without the slack rounding might take one element too many.
    count = int(np.searchsorted(np.cumsum(size[order]), norm * (1 - 1e-15))) + 1
    return np.sort(order[:count]), min(norm, FLOAT32_MAX)
