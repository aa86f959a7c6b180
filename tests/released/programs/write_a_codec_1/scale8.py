from typing import Annotated

import msgspec
import numpy as np

from kvstore.compression.codec import Codec, Params, Payload
from kvstore.compression.payloads import payload_bytes, payload_number
from kvstore.compression.registry import register


class Scale8Params(Params, frozen=True, tag="scale8"):
    """levels: the largest code. Every parameter needs a default."""

    levels: Annotated[int, msgspec.Meta(ge=1, le=127)] = 127


class Scale8(Codec):
    """Eight bits per element, and one scale per chunk."""

    params_type = Scale8Params

    def max_bytes(self, n, dtype):
        return n

    def encode(self, x, state, ctx):
        largest = max(np.abs(x).max(), 1e-30)
        codes = np.rint(x / largest * self.params.levels).astype(np.int8)
        return Payload(codes.view(np.uint8), {"largest": largest}), state

    def open(self, payload, ctx):  # validate here: the payload may be corrupt
        codes = payload_bytes(payload, ctx.n, ctx).view(np.int8)
        return codes, payload_number(payload, "largest", ctx) / self.params.levels

    def add(self, opened, out):  # decode into a running sum
        codes, scale = opened
        out += codes * np.float32(scale)


register("scale8", Scale8)
