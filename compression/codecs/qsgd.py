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
from kvstore.compression.kernels.codings import (
    MAX_LEVEL,
    MAX_UNARY_LEVEL,
    Coding,
    decode,
    encode,
    fixed_bits,
    max_stream_bits,
)
from kvstore.compression.kernels.huffman import BrokenCodeError
from kvstore.compression.kernels.philox import dither_key
from kvstore.compression.kernels.reference.dense import blocks_of
from kvstore.compression.payloads import (
    MAX_SENT_SHARE,
    add_into,
    payload_bytes,
    payload_choice,
    payload_error,
    payload_integer,
    share_of_codes,
    write_into,
)
from kvstore.validation import FLOAT32_MAX

_MAX_BUCKET_SIZE = 2**31
"""The maximum `bucket_size`, in elements."""
_MAX_PAYLOAD_BITS = 2**34
"""The maximum length of the codes that a payload may declare, in bits."""
_CODINGS = {coding.value: coding for coding in Coding if coding is not Coding.AUTO}
"""The codings that a payload may name, by their names."""
_TINY = np.finfo(np.float32).smallest_subnormal


class QsgdParams(Params, frozen=True, tag="qsgd"):
    """The parameters of the `qsgd` codec.

    Attributes:
        levels: The number s of non-zero magnitudes, 7 by default.
        bits: Another way to set the levels, as s = 2^(bits - 1) - 1. Give at most one of the two.
        bucket_size: The number of elements that share a norm.
        norm: The quantity of which the levels are fractions: the bucket's Euclidean norm (as in the theory), or its
            largest magnitude (as in practice).
        coding: How the levels are written as bits; see `Coding`.
        scaled: Divide by one plus the variance bound. That is biased, but suits error feedback.
    """

    levels: Annotated[int, msgspec.Meta(ge=1, le=MAX_LEVEL)] | None = None
    bits: Annotated[int, msgspec.Meta(ge=2, le=16)] | None = None
    bucket_size: Annotated[int, msgspec.Meta(ge=1, le=_MAX_BUCKET_SIZE)] = 512
    norm: Literal["l2", "max"] = "max"
    coding: Coding = Coding.AUTO
    scaled: bool = False

    def __post_init__(self) -> None:
        """Refuse `levels` together with `bits`, and the unary coding with more than `MAX_UNARY_LEVEL` levels."""
        super().__post_init__()
        if self.levels is not None and self.bits is not None:
            raise parameter_error("bits", self.bits, f"either levels or bits, not both (levels is {self.levels})")
        if self.coding is Coding.UNARY and self.s > MAX_UNARY_LEVEL:
            raise parameter_error(
                "coding", "unary", f"a different coding, because unary supports at most {MAX_UNARY_LEVEL} levels"
            )

    @property
    def s(self) -> int:
        """The number of levels: 2^(bits - 1) - 1 if `bits` is set, otherwise `levels`, and 7 by default."""
        if self.bits is not None:
            return (1 << (self.bits - 1)) - 1
        return 7 if self.levels is None else self.levels


class OpenedLevels(NamedTuple):
    """An opened `qsgd` payload: a norm for each bucket of `d` elements, and a level from -s to s for each element.

    Buckets whose norm is 0 have no levels.
    """

    norms: Array
    levels: Array
    """The levels as int16, or, with `packed`, the bytes of the fixed coding, which a kernel decodes directly."""
    packed: bool
    d: int
    s: int


class LevelCodec(Codec):
    """The base class of the codecs that write `qsgd` payloads. It implements the decoding."""

    contraction = False

    def open(self, payload: Payload, ctx: Context) -> Opened:
        """Validate a payload, and return its norms and levels as `OpenedLevels`, in host memory.

        Every number in the meta is checked before memory of that size is allocated. The fixed coding of 4 or 8 bits
        stays packed if all its bit patterns are valid.
        """
        s = payload_integer(payload, "levels", 1, MAX_LEVEL, ctx)
        d = payload_integer(payload, "bucket_size", 1, 2**53, ctx)
        coding = Coding(payload_choice(payload, "coding", _CODINGS, ctx))
        bits = payload_integer(payload, "bits", 0, _MAX_PAYLOAD_BITS, ctx)
        if coding == Coding.UNARY and s > MAX_UNARY_LEVEL:
            raise payload_error(ctx, f"unary coding supports at most {MAX_UNARY_LEVEL} levels, got {s}")

        # The data is a float32 norm for each bucket, followed by the codes. `-(-a // b)` is a / b rounded up.
        num_buckets = -(-ctx.n // d)
        data = payload_bytes(payload, 4 * num_buckets + -(-bits // 8), ctx)
        data = on_host(data)
        norms = data[: 4 * num_buckets].copy().view("<f4").astype(np.float32, copy=False)
        if not (norms >= 0).all() or not np.isfinite(norms).all():
            raise payload_error(ctx, "a norm is negative, infinite or NaN")

        # Count the levels. Buckets whose norm is 0 have none, and the last bucket may be shorter.
        d = min(d, max(ctx.n, 1))
        nonzero_buckets = np.flatnonzero(norms)
        num_levels = nonzero_buckets.size * d
        if nonzero_buckets.size and nonzero_buckets[-1] == num_buckets - 1:
            num_levels -= num_buckets * d - ctx.n
        if coding == Coding.FIXED and bits != num_levels * fixed_bits(s):
            raise payload_error(ctx, f"{num_levels} levels require {num_levels * fixed_bits(s)} bits, got {bits}")

        codes = data[4 * num_buckets :]
        if coding == Coding.FIXED and _can_stay_packed(s, d):
            return OpenedLevels(norms, codes, True, d, s)
        try:
            levels = decode(coding, codes, bits, num_levels, s)
        except BrokenCodeError as error:
            raise payload_error(ctx, str(error)) from None
        return OpenedLevels(norms, levels, False, d, s)

    def add(self, opened: Opened, out: Array) -> None:
        """Dequantise an opened payload's levels with their buckets' norms, and add the values to `out`."""
        add_into(out, lambda target: _decode(opened, target, add=True))

    def write(self, opened: Opened, out: Array) -> None:
        """Dequantise an opened payload's levels with their buckets' norms, and overwrite `out` with the values."""
        write_into(out, lambda target: _decode(opened, target, add=False))


def _can_stay_packed(s: int, d: int) -> bool:
    """Return whether the fixed coding for `s` levels and buckets of `d` elements can be decoded without checks.

    That needs codes of 4 or 8 bits in which every bit pattern is a level, and buckets that fill whole bytes.
    """
    width = fixed_bits(s)
    return s == (1 << (width - 1)) - 1 and (width == 8 or (width == 4 and d % 2 == 0))


def _decode(opened: OpenedLevels, out: Array, *, add: bool) -> None:
    """Dequantise an opened payload into the float32 array `out`: add to it with `add`, or else overwrite it."""
    norms, levels, packed, d, s = opened
    kernels = kernels_for("qsgd", out)
    if packed:
        kernels.decode_fixed(levels, norms, d, fixed_bits(s), out, add)
    else:
        kernels.dequantise(levels, norms, d, s, out, add)


def level_payload(norms: Array, levels: Array, s: int, d: int, coding: Coding) -> Payload:
    """Build a `qsgd` payload from the buckets' norms and the levels, which are written with `coding`.

    The data is the norms as float32, followed by the codes. The meta also has `levels`, `bucket_size` and the number of
    `bits`.

    `s` is the number of levels and `d` the bucket size. The meta names the coding that was used, never `auto`.
    """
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
        """Set `s` (the levels), `d` (the bucket size), `l2` and the codec's properties from the parameters.

        Error feedback is allowed only with `scaled`. The codec suits pulls from 7 levels with the max norm.
        """
        super().__init__(params)
        self.s = self.params.s
        self.d = self.params.bucket_size
        self.l2 = self.params.norm == "l2"
        self.bucket_elements = self.d
        self.takes_feedback = self.params.scaled
        self.suits_pulls = self.s >= 7 and not self.l2

    def omega(self, n: int) -> float:
        """Return the bound on the relative variance E|Q - v|^2 / |v|^2 for a chunk of `n` elements.

        With d the smaller of the bucket size and `n`, it is min(d / s^2, sqrt(d) / s) for the l2 norm. For the max norm
        it is d / (4 s^2), or (sqrt(d) - 1) / 2 with one level.
        """
        d = max(min(self.d, n), 1)
        if self.l2:
            return min(d / self.s**2, math.sqrt(d) / self.s)
        return (math.sqrt(d) - 1) / 2 if self.s == 1 else d / (4 * self.s**2)

    def max_bytes(self, n: int, dtype: np.dtype[Any]) -> int:
        """Return four bytes per bucket plus the longest codewords. `auto` never exceeds the fixed coding."""
        coding = Coding.FIXED if self.params.coding is Coding.AUTO else self.params.coding
        num_buckets = -(-n // self.d)
        return 4 * num_buckets + -(-max_stream_bits(coding, n, self.s) // 8)

    def encode(self, x: Array, state: State, ctx: Context) -> tuple[Payload, State]:
        """Round each element at random to a level of its bucket's norm, and encode the norms and levels.

        With `scaled`, the norms are divided by `1 + omega`. The state is unchanged.
        """
        norms, levels = kernels_for("qsgd", x).quantise(x, self.d, self.s, self.l2, dither_key(ctx), ctx.chunk)
        if self.params.scaled:
            smaller = (norms / (1 + self.omega(ctx.n))).astype(np.float32)
            norms = np.where(norms > 0, np.maximum(smaller, _TINY), norms)  # A norm of 0 would mean "no codes".
        return level_payload(norms, levels, self.s, self.d, self.params.coding), state


class TernGradParams(Params, frozen=True, tag="terngrad"):
    """The parameters of the `terngrad` codec.

    Attributes:
        clip: The largest magnitude, in units of the bucket's root mean square. 0 disables clipping, which makes the
            codec unbiased.
        bucket_size: The number of elements that share a scale.
        scaled: Divide by one plus the variance bound, for error feedback.
    """

    clip: Annotated[float, msgspec.Meta(ge=0)] = 2.5
    bucket_size: Annotated[int, msgspec.Meta(ge=64, le=65536, multiple_of=64)] = 512
    scaled: bool = False


class TernGrad(LevelCodec, Scaled):
    """TernGrad: -s, 0 or s at random, two bits each.

    Wen et al. (arXiv:1705.07878), section 3: P(+-s) = |x| / s. Each bucket has its own scale s, the largest magnitude
    after clipping (section 3.3). The clip is 2.5 times the root mean square, which is the standard deviation of
    gradients whose mean is zero. It makes the scale smaller, and biases the result towards zero. A bucket of zeros
    decodes to exact zeros. The paper's workers agree on one scale before each round, so that servers add integers. Here
    each scale is sent with its payload and servers add decoded values, which saves that round trip.

    The rounding, the bytes and the meta are those of `qsgd` with one level, the norm `max` and the fixed coding. The
    variance is up to (sqrt(bucket_size) - 1) / 2 times the input. So error feedback would diverge and is refused,
    unless `scaled` divides the values by one plus that number.
    """

    params_type = TernGradParams
    params: TernGradParams
    usual_shares = 0.0, MAX_SENT_SHARE

    def __init__(self, params: Params | None = None) -> None:
        """Build the `Qsgd` codec with one level that encodes, and set the codec's properties.

        It is unbiased only without clipping and without `scaled`. With `scaled`, error feedback is on by default.
        """
        super().__init__(params)
        bucket_size = self.params.bucket_size
        scaled = self.params.scaled
        self.bucket_elements = bucket_size
        self.unbiased = self.params.clip == 0 and not scaled
        self.feedback = self.takes_feedback = scaled
        self.qsgd = Qsgd(QsgdParams(levels=1, bucket_size=bucket_size, coding=Coding.FIXED, scaled=scaled))

    def max_bytes(self, n: int, dtype: np.dtype[Any]) -> int:
        """Return the bound of `qsgd` with one level: four bytes for each bucket, and two bits for each element."""
        return self.qsgd.max_bytes(n, dtype)

    def encode(self, x: Array, state: State, ctx: Context) -> tuple[Payload, State]:
        """Clip each bucket, unless `clip` is 0, and encode the result as `qsgd` with one level."""
        if self.params.clip and ctx.n:
            x = clipped(x, self.params.clip, self.params.bucket_size)
        return self.qsgd.encode(x, state, ctx)

    def share_sent(self, payload: Payload, ctx: Context) -> float:
        """Estimate the fraction of non-zero two-bit codes, which follow the buckets' norms in the payload."""
        # Take the bucket size from the payload, because a server's instance has the default parameters.
        bucket_size = payload_integer(payload, "bucket_size", 1, 2**53, ctx)
        return share_of_codes(payload.data[4 * blocks_of(ctx.n, bucket_size) :], ctx.n)

    def advice(self, threshold: float) -> str:
        """Return the advice that `clip` is too low, with its default. `threshold` is ignored."""
        clip = self.params.clip
        return f"clip is {clip:g} times the root mean square, which clips most of the gradient; the default is 2.5"


def clipped(x: Array, clip: float, bucket: int) -> Array:
    """Return a copy of `x` with each magnitude limited to `clip` times the root mean square of its bucket.

    `bucket` is the number of elements in a bucket; the last one may be shorter.
    """
    full_size = x.size // bucket * bucket
    parts = []

    # The whole buckets form a matrix with one in each row. The shorter last bucket is a matrix of its own.
    for rows in (x[:full_size].reshape(-1, bucket), x[full_size:].reshape(1, -1)):
        if rows.size:
            limit = clip * np.sqrt(np.square(rows, dtype=np.float64).mean(axis=1, keepdims=True))
            limit = np.minimum(limit, FLOAT32_MAX).astype(np.float32)
            parts.append(rows.clip(-limit, limit).reshape(-1))
    return np.concatenate(parts)


class TopsumParams(Params, frozen=True, tag="topsum"):
    """The parameters of the `topsum` codec. There are none beyond the common ones."""


class Topsum(LevelCodec):
    """The largest elements that together reach the norm; deterministic, for the full gradients of one worker.

    This is the deterministic quantiser of QSGD (Alistarh et al., NIPS 2017, appendix on quantised gradient descent):
    I(v) is the smallest set of largest |v_i| with sum at least |v|_2, Q(v)_i = |v|_2 sgn(v_i) on I, else 0. Then v.Q >=
    |v|^2, |I| <= ceil(sqrt n) and |Q|^2 = |I| |v|^2. Ties go to the lowest index.

    It is biased and not a contraction, so it suits only the full gradients of one worker. The sum of several workers' Q
    is not the Q of their sum, so a store of several workers refuses it (`one_worker`).

    The bytes and the meta are those of `qsgd` with one level, one bucket and the sparse coding: at most ceil(sqrt n)
    gaps and signs. There is no CUDA kernel, because one sort over the key decides everything.
    """

    params_type = TopsumParams
    unit = "key"
    takes_feedback = False
    one_worker = True

    def max_bytes(self, n: int, dtype: np.dtype[Any]) -> int:
        """Return a bound for the norm, the header, and ceil(sqrt n) signs and gaps. Equal gaps take the most bits."""
        max_count = max_selected(n)
        return 14 + max_count * (len(codings.omega(2 * -(-n // max(max_count, 1)) + 1)) + 3) // 8 + n // 10_000

    def encode(self, x: Array, state: State, ctx: Context) -> tuple[Payload, State]:
        """Send the signs of the elements that `select` picks, with the key's L2 norm as their common magnitude.

        This runs on the host. The state is unchanged.
        """
        v = on_host(x)
        indices, norm = select(v)

        # The whole key is one bucket, which has no levels if its norm is 0.
        levels = np.zeros(ctx.n if indices.size else 0, np.int16)
        levels[indices] = np.where(v[indices] < 0, -1, 1)
        norms = np.full(min(ctx.n, 1), norm, np.float32)
        return level_payload(norms, levels, 1, max(ctx.n, 1), Coding.ELIAS_SPARSE), state


def max_selected(n: int) -> int:
    """Return ceil(sqrt n), the maximum number of elements that `topsum` sends of a key with `n` elements."""
    return math.isqrt(n - 1) + 1 if n else 0


def select(v: NDArray[np.float32]) -> tuple[NDArray[np.int64], float]:
    """Return the ascending indices of the fewest largest elements whose magnitudes sum to the L2 norm, and that norm.

    A vector of zeros gives no indices and the norm 0. The norm is capped at the largest float32.
    """
    magnitudes = np.abs(v.astype(np.float64))
    norm = math.sqrt(float(magnitudes @ magnitudes))
    if norm == 0:
        return np.zeros(0, np.int64), 0.0

    # At most ceil(sqrt n) elements are needed, so only that many are sorted.
    max_count = max_selected(v.size)
    cutoff = np.partition(magnitudes, v.size - max_count)[v.size - max_count]
    candidates = np.flatnonzero(magnitudes >= cutoff)
    order = candidates[np.argsort(-magnitudes[candidates], kind="stable")][:max_count]

    # The norm was summed in another order, so without the slack rounding might take one element too many.
    count = int(np.searchsorted(np.cumsum(magnitudes[order]), norm * (1 - 1e-15))) + 1
    return np.sort(order[:count]), min(norm, FLOAT32_MAX)
