"""A codec that sends the number of leading ones in two bytes, and computes with them as with Python's integers."""

import numpy as np
from kvstore.compression.codec import Codec, Params, Payload
from kvstore.compression.registry import register


class CountingParams(Params, frozen=True, tag="counting"):
    pass


class Counting(Codec):
    params_type = CountingParams

    def max_bytes(self, n, dtype):
        return 2

    def encode(self, x, state, ctx):
        return Payload(np.array(divmod(int(x.sum()), 256), np.uint8), {}), state

    def open(self, payload, ctx):
        return payload.data[0] << 8 | payload.data[1]

    def add(self, count, out):
        out[:count] += 1


register("counting", Counting)
