"""A codec such as another package would register, whose decoder uses all that a decoder may rely on."""

from __future__ import annotations

import os
import zlib
from contextlib import AbstractContextManager
from typing import Any
from unittest import mock

import numpy as np

from kvstore.compression import registry
from kvstore.compression.codec import Codec, Params, Payload

NAME = "dithered"


class DitheredParams(Params, frozen=True, tag=NAME):
    levels: int = 100


class Dithered(Codec):
    """Rounds to one byte after adding a sawtooth, which the decoder computes again from its context and subtracts."""

    params_type = DitheredParams
    decodes_on_workers = True

    def max_bytes(self, n, dtype):
        return n

    def encode(self, x, state, ctx):
        step = max(float(np.abs(x).max()), 1e-30) / self.params.levels
        codes = np.rint(x.astype(np.float64) / step + _sawtooth(ctx)).astype(np.int8)
        return Payload(codes, {"range": [step * self.params.levels]}), state

    def open(self, payload, ctx):
        return (payload.data - _sawtooth(ctx)) * (payload.meta["range"][0] / self.params.levels)

    def add(self, opened, out):
        out += opened.astype(out.dtype)


def _sawtooth(ctx):
    phase = zlib.crc32(f"{ctx.key} {ctx.chunk} {ctx.offset} {ctx.seed}".encode())
    return (np.arange(ctx.n) + phase % 7) % 7 / 8


def registered() -> AbstractContextManager[Any]:
    """Register the codec for the length of a `with` block. Other tests of this process list all known codecs."""
    return mock.patch.dict(registry._CODECS, {NAME: Dithered})


if os.environ.get("KVSTORE_IMPORT") == __name__:  # in a process of a launched job
    registry.register(NAME, Dithered)
