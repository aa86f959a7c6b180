"""The `natural` codec: each value is rounded at random to a power of two, and takes nine bits.

Horvath et al. (arXiv:1905.10988), definition 1 and theorem 1: unbiased, with the variance omega = 1/8. Magnitudes of
2^127 and above become 2^127, and subnormal ones become zero. The error never exceeds the value itself, so error
feedback is safe; it is off by default. `scaled` divides by 1 + omega, which minimizes the expected error.

Bytes: n float32 exponent fields (0 for zero), then ceil(n / 8) bytes of sign bits, the first in the top bit. Meta:
scale, a factor for all values.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from kvstore.compression.codec import Array, Codec, Context, Opened, Params, Payload, State
from kvstore.compression.conversions import moved_to
from kvstore.compression.kernels.philox import dither16, dither_key
from kvstore.compression.kernels.reference.dense import blocks_of
from kvstore.compression.payloads import add_into, payload_bytes, payload_error, payload_number

OMEGA = 1 / 8
"""The bound on the relative variance of the rounding."""


class NaturalParams(Params, frozen=True, tag="natural"):
    """The parameters of the `natural` codec.

    Attributes:
        scaled: Divide the decoded values by 1 + 1/8. That is biased, and turns error feedback on by default.
    """

    scaled: bool = False


class Natural(Codec):
    """Natural compression: sign and power of two, rounded at random."""

    params_type = NaturalParams
    params: NaturalParams
    suits_two_stages = True
    fixed_payload_size = True

    def __init__(self, params: Params | None = None) -> None:
        """Mark the codec as unbiased, or with `scaled` as biased and using error feedback by default."""
        super().__init__(params)
        self.unbiased = not self.params.scaled
        self.feedback = self.params.scaled

    def max_bytes(self, n: int, dtype: np.dtype[Any]) -> int:
        """Return the exact payload size: a byte of exponent for each element, plus the packed sign bits."""
        return n + blocks_of(n, 8)

    def encode(self, x: Array, state: State, ctx: Context) -> tuple[Payload, State]:
        """Round each element to one of its two neighbouring powers of two at random, and send its exponent and sign."""
        # A float32 has a sign bit, 8 bits of exponent and 23 bits of fraction.
        bits = x.view(np.uint32)
        exponents = bits >> np.uint32(23) & np.uint32(255)
        fractions = bits & np.uint32(0x7FFFFF)
        random_bits = moved_to(x, dither16(dither_key(ctx), ctx.chunk, ctx.n))

        # Round up with probability fraction / 2^23. The shift widens the 16 random bits to the fraction's 23. Zeros and
        # subnormals (exponent 0) are never rounded up, nor is exponent 254, which would become infinity.
        rounds_up = random_bits.astype(np.uint32) << np.uint32(7) < fractions
        exponents += rounds_up & (exponents > 0) & (exponents < 254)

        data = np.concatenate([exponents.astype(np.uint8), np.packbits(bits >> np.uint32(31))])
        return Payload(data, {"scale": 1 / (1 + OMEGA) if self.params.scaled else 1.0}), state

    def open(self, payload: Payload, ctx: Context) -> Opened:
        """Validate a payload, and return its exponent bytes, its packed sign bits and its scale."""
        data = payload_bytes(payload, ctx.n + blocks_of(ctx.n, 8), ctx)
        scale = payload_number(payload, "scale", ctx)
        if not 0 < scale <= 1:
            raise payload_error(ctx, f"the payload's scale is {scale}, expected above 0 and at most 1")
        if ctx.n and int(data[: ctx.n].max()) == 255:  # 255 is the exponent of infinity and NaN.
            raise payload_error(ctx, "the payload contains infinity or NaN")
        return data[: ctx.n], data[ctx.n :], scale

    def add(self, opened: Opened, out: Array) -> None:
        """Rebuild the signed powers of two of an opened payload, and add them times its scale to `out`."""
        add_into(out, _add_powers, *opened)


def _add_powers(exponents: Array, signs: Array, scale: float, out: Array) -> None:
    """Rebuild the float32 powers of two from exponents and packed signs, and add them times `scale` to `out`."""
    negative = np.unpackbits(signs)[: out.size].astype(np.uint32)

    # Put the exponent in bits 23 to 30 and the sign in bit 31 of a float32, whose fraction stays 0.
    values = (exponents.astype(np.uint32) << np.uint32(23) | negative << np.uint32(31)).view(np.float32)
    with np.errstate(over="ignore"):
        out += values * np.float32(scale)
