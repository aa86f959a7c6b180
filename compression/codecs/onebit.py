"""The `1bit` codec: one bit per element, with error feedback. Below, p is gradient + residual.

`two_means`: Seide et al., "1-bit stochastic gradient descent", Interspeech 2014, section 3.2. The bit is p >= 0, and it
decodes to the mean of the bucket's elements on that side of zero. `ef_sign`: Karimireddy et al. (arXiv:1901.09847),
algorithm 1. An element decodes to sign(p) times the mean magnitude of the bucket.

Zero, and also -0.0, counts as >= 0 and decodes to the scale of that side; error feedback corrects that at the next
push. A bucket of zeros has scale 0 and decodes to exact zeros, so a bucket that is always zero gets no noise.

Bytes: the scales, float32 little endian, two for each bucket (one for ef_sign), then ceil(n / 8) bytes of bits, the
first element in the top bit. Meta: bucket (elements), means (2 or 1).
"""

from __future__ import annotations

from typing import Annotated, Any, Literal

import msgspec
import numpy as np

from kvstore.compression.codec import Array, Context, FusedFeedback, Opened, Params, Payload, State
from kvstore.compression.conversions import empty_bytes
from kvstore.compression.kernels.choose import kernels_for
from kvstore.compression.kernels.reference.dense import LANES, blocks_of
from kvstore.compression.payloads import add_into, payload_integer, scales_and_codes


class OneBitParams(Params, frozen=True, tag="1bit"):
    """The parameters of the `1bit` codec.

    Attributes:
        scaling: Whether a bit decodes to the mean of its side of zero (`two_means`), or to the signed mean magnitude of
            the bucket (`ef_sign`).
        bucket_size: The number of elements that share the scales.
    """

    scaling: Literal["two_means", "ef_sign"] = "two_means"
    bucket_size: Annotated[int, msgspec.Meta(ge=64, le=65536, multiple_of=64)] = 1024


class OneBit(FusedFeedback):
    """One bit per element: which side of zero, scaled by the mean of that side."""

    params_type = OneBitParams
    params: OneBitParams
    feedback = True
    suits_two_stages = "with_feedback"
    fixed_payload_size = True

    def __init__(self, params: Params | None = None) -> None:
        """Set `bucket_elements`, and `means`, the scales per bucket: 2 for `two_means`, and 1 for `ef_sign`."""
        super().__init__(params)
        self.bucket_elements = self.params.bucket_size
        self.means = 2 if self.params.scaling == "two_means" else 1

    def max_bytes(self, n: int, dtype: np.dtype[Any]) -> int:
        """Return the exact payload size: `means` float32 scales for each bucket, plus one bit for each element."""
        return 4 * self.means * blocks_of(n, self.params.bucket_size) + blocks_of(n, 8)

    def encode_feedback(self, x: Array, residual: Array, state: State, ctx: Context) -> tuple[Payload, State]:
        """Encode the signs of `x + residual` with each bucket's scales, and leave the error in `residual`."""
        bucket = self.params.bucket_size
        out = empty_bytes(self.max_bytes(ctx.n, ctx.dtype), x)
        scale_bytes = out.size - blocks_of(ctx.n, 8)
        kernels_for("dense", x).encode_signs(
            x, residual, bucket, self.means, out[:scale_bytes].view("<f4"), out[scale_bytes:]
        )
        return Payload(out, {"bucket": bucket, "means": self.means}), state

    def open(self, payload: Payload, ctx: Context) -> Opened:
        """Validate a payload, and return the packed bits, the scales, the bucket size and the scales per bucket."""
        bucket = payload_integer(payload, "bucket", 64, 65536, ctx, multiple=LANES)
        means = payload_integer(payload, "means", 1, 2, ctx)
        scales, bits = scales_and_codes(payload, means * blocks_of(ctx.n, bucket), blocks_of(ctx.n, 8), 1, ctx)
        return bits, scales, bucket, means

    def add(self, opened: Opened, out: Array) -> None:
        """Decode each bit of an opened payload with its bucket's scales, and add the values to `out`."""
        add_into(out, kernels_for("dense", out).decode_signs_add, *opened)
