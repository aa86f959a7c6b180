"""Codecs that round each element to a narrower number format: `fp16`, `bf16`, `fp8` and `int8`.

They round to nearest, ties to even. Subnormal numbers are kept, and values that are too large become the largest finite
value.

- `fp16` (IEEE binary16), `bf16` (the upper half of float32). Bytes: n codes of two bytes, little endian.
- `fp8` (Micikevicius et al., arXiv:2209.05433, section 3): formats e4m3 (4 bits of precision) and e5m2 (3, wider
  range).
- `int8`: -127 to 127. It can also round at random, which is unbiased (QSGD with max norm, arXiv:1610.02132, section
  3.1).

The last two have a scale for each block of elements: its largest magnitude / the largest code (448, 57344, 127). A
block of zeros, or one whose scale would be below the smallest normal float32, decodes to exact zeros. The error stays
below the input for blocks of up to 127^2 elements, so error feedback is safe; it is off by default. Bytes: ceil(n /
block) scales, float32 little endian, then n codes. Meta: block; for fp8 also format.

Keys that are already in half precision are sent uncompressed if no bytes would be saved.
"""

from __future__ import annotations

from abc import abstractmethod
from typing import Annotated, Any, ClassVar, Literal

import msgspec
import numpy as np

from kvstore.compression.codec import Array, Codec, Context, Opened, Params, Payload, Scaled, State
from kvstore.compression.conversions import empty_bytes, moved_to
from kvstore.compression.kernels.choose import kernels_for
from kvstore.compression.kernels.philox import dither_key
from kvstore.compression.kernels.reference.dense import BF16, E4M3, E5M2, FP16, FloatFormat, blocks_of
from kvstore.compression.payloads import (
    MIN_SENT_SHARE,
    add_into,
    check_codes,
    payload_bytes,
    payload_choice,
    payload_error,
    payload_integer,
    scales_and_codes,
)

FORMATS = {"e4m3": E4M3, "e5m2": E5M2}
TOP = 127
"""The largest code of `int8`."""


class Fp16Params(Params, frozen=True, tag="fp16"):
    """The parameters of the `fp16` codec. There are none beyond the common ones.

    Gradients outside the range 6e-8 .. 65504 need loss scaling.
    """


class Bf16Params(Params, frozen=True, tag="bf16"):
    """The parameters of the `bf16` codec. There are none beyond the common ones."""


class FloatCodec(Codec):
    """The base class of the codecs that send small floats. It implements `add`.

    A subclass's `open` must return the kernel's arguments: the codes, the scales, the block size and the `FloatFormat`.
    """

    def add(self, opened: Opened, out: Array) -> None:
        """Decode an opened payload's small floats, multiply each by its block's scale, and add them to `out`."""
        add_into(out, kernels_for("dense", out).decode_floats_add, *opened)


class Fp16(FloatCodec, Scaled):
    """Values rounded to IEEE half precision: 11 bits of precision, largest 65504."""

    params_type: ClassVar[type[Params]] = Fp16Params
    kind: ClassVar[FloatFormat] = FP16
    largest = FP16.largest
    usual_shares = MIN_SENT_SHARE, 1.0
    suits_pulls = True
    fixed_payload_size = True

    def max_bytes(self, n: int, dtype: np.dtype[Any]) -> int:
        return 2 * n

    def encode(self, x: Array, state: State, ctx: Context) -> tuple[Payload, State]:
        """Round each element to the two-byte format `kind`, without scaling. Too large values are clamped."""
        out = empty_bytes(2 * ctx.n, x)

        # The whole chunk is one block, with a scale of 1.
        scale = np.ones_like(x[:1])
        kernels_for("dense", x).encode_floats(x, scale, max(ctx.n, 1), self.kind, out.view(self.kind.dtype))
        return Payload(out), state

    def open(self, payload: Payload, ctx: Context) -> Opened:
        """Check that all codes are finite, and return them for `add` as a single block of scale 1."""
        codes = payload_bytes(payload, 2 * ctx.n, ctx).view(self.kind.dtype)
        check_codes(codes, self.kind, ctx)
        return codes, np.ones(min(ctx.n, 1), np.float32), max(ctx.n, 1), self.kind

    def share_sent(self, payload: Payload, ctx: Context) -> float:
        """Estimate the fraction of elements that did not round to zero, from a strided sample of about 4096 codes."""
        codes = np.frombuffer(payload.data, self.kind.dtype)[:: max(1, ctx.n // 4096)]

        # The mask removes the sign, so -0 counts as zero.
        return float(np.count_nonzero(codes & self.kind.magnitude)) / codes.size

    def advice(self, threshold: float) -> str:
        """Return the fixed advice that small values underflow: use bf16, or scale the loss. `threshold` is ignored."""
        return "values below 6e-8 underflow to zero: use bf16, or scale the loss"


class Bf16(Fp16):
    """Values rounded to the upper half of float32: 8 bits of precision, the range of float32."""

    params_type = Bf16Params
    kind: ClassVar[FloatFormat] = BF16
    largest = BF16.largest
    usual_shares = Scaled.usual_shares  # Nothing underflows, so zeros are no reason to warn.
    fixed_payload_size = True


class BlockParams(Params, frozen=True):
    """The parameters that `fp8` and `int8` share. `block` is the number of elements with a common scale."""

    block: Annotated[int, msgspec.Meta(ge=64, le=4096, multiple_of=64)] = 256


class Fp8Params(BlockParams, frozen=True, tag="fp8"):
    """The parameters of the `fp8` codec. The `format` e4m3 is more precise, and e5m2 has a wider range per block."""

    format: Literal["e4m3", "e5m2"] = "e4m3"


class Int8Params(BlockParams, frozen=True, tag="int8"):
    """The parameters of the `int8` codec. `rounding` is `nearest` (the least error) or `stochastic` (unbiased)."""

    rounding: Literal["nearest", "stochastic"] = "nearest"


class BlockCodec(Codec):
    """The base class of the codecs that send one byte per element and one float32 scale per block."""

    params: BlockParams
    suits_pulls = True

    def __init__(self, params: Params | None = None) -> None:
        """Store the parameters, and declare the block as the bucket that chunks must not cut."""
        super().__init__(params)
        self.bucket_elements = self.params.block

    def max_bytes(self, n: int, dtype: np.dtype[Any]) -> int:
        """Return the exact payload size: a byte for each element, and a float32 scale for each block."""
        return n + 4 * blocks_of(n, self.params.block)

    def encode(self, x: Array, state: State, ctx: Context) -> tuple[Payload, State]:
        """Allocate a payload of scales followed by codes, and let `round` fill it. The state is unchanged."""
        out = empty_bytes(self.max_bytes(ctx.n, ctx.dtype), x)
        scale_bytes = out.size - ctx.n
        meta = self.round(x, out[:scale_bytes].view("<f4"), out[scale_bytes:], ctx)
        return Payload(out, {"block": self.params.block, **meta}), state

    @abstractmethod
    def round(self, x: Array, scales: Array, codes: Array, ctx: Context) -> dict[str, str]:
        """Write each block's float32 scale to `scales`, and each element's one-byte code to `codes`.

        Return the further entries of the meta that a decoder needs.
        """


class Fp8(FloatCodec, BlockCodec):
    """Eight-bit floats with one scale per block."""

    params_type = Fp8Params
    params: Fp8Params
    fixed_payload_size = True

    def round(self, x: Array, scales: Array, codes: Array, ctx: Context) -> dict[str, str]:
        """Scale each block to the range of the 8-bit float format, and round to nearest.

        Return the format's name as meta.
        """
        kind = FORMATS[self.params.format]
        block = self.params.block
        dense = kernels_for("dense", x)
        dense.block_scales(x, block, kind.largest, scales)
        dense.encode_floats(x, scales, block, kind, codes)
        return {"format": self.params.format}

    def open(self, payload: Payload, ctx: Context) -> Opened:
        """Validate a payload, and return its codes, which are all finite, its scales, its block size and its format."""
        kind = FORMATS[payload_choice(payload, "format", FORMATS, ctx)]
        block = payload_integer(payload, "block", 64, 4096, ctx)
        scales, codes = scales_and_codes(payload, blocks_of(ctx.n, block), ctx.n, kind.largest, ctx)
        check_codes(codes, kind, ctx)
        return codes, scales, block, kind


class Int8(BlockCodec):
    """Eight-bit integers with one scale per block."""

    params_type = Int8Params
    params: Int8Params
    fixed_payload_size = True

    def __init__(self, params: Params | None = None) -> None:
        """Set the attributes as `BlockCodec` does, and mark the codec as unbiased if its rounding is stochastic."""
        super().__init__(params)
        self.unbiased = self.params.rounding == "stochastic"

    def round(self, x: Array, scales: Array, codes: Array, ctx: Context) -> dict[str, str]:
        """Scale each block to -127..127, and round to nearest, or at random with the QSGD kernel. The meta is empty."""
        block = self.params.block
        dense = kernels_for("dense", x)
        codes = codes.view(np.int8)
        dense.block_scales(x, block, TOP, scales)

        if self.unbiased:
            norms, levels = kernels_for("qsgd", x).quantise(x, block, TOP, False, dither_key(ctx), ctx.chunk)
            rounded = np.zeros(ctx.n, np.int8)
            rounded[np.repeat(norms > 0, block)[: ctx.n]] = levels  # Blocks of norm 0 have no levels.
            codes[:] = moved_to(x, rounded)
        else:
            dense.encode_ints(x, scales, block, codes)
        return {}

    def open(self, payload: Payload, ctx: Context) -> Opened:
        """Validate a payload, and return its int8 codes, its scales and its block size. The code -128 is invalid."""
        block = payload_integer(payload, "block", 64, 4096, ctx)
        scales, data = scales_and_codes(payload, blocks_of(ctx.n, block), ctx.n, TOP, ctx)
        codes = data.view(np.int8)
        if codes.size and int(codes.min()) < -TOP:
            raise payload_error(ctx, "the payload contains the invalid code -128")
        return codes, scales, block

    def add(self, opened: Opened, out: Array) -> None:
        """Multiply an opened payload's integer codes by their blocks' scales, and add them to `out`."""
        add_into(out, kernels_for("dense", out).decode_ints_add, *opened)
