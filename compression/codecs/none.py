"""The codec that sends raw: little-endian bytes of the key's dtype. Users may choose it only in `per_key`."""

from __future__ import annotations

from typing import Any, ClassVar

import numpy as np

from kvstore.compression.codec import Array, Codec, Context, Opened, Params, Payload, State
from kvstore.compression.conversions import moved_to
from kvstore.compression.payloads import payload_bytes


class NoneParams(Params, frozen=True, tag="none"):
    """Raw has no parameters of its own."""


class NoneCodec(Codec):
    """Sends the values as they are. Any dtype; decoding adds in the dtype of `out`."""

    params_type: ClassVar[type[Params]] = NoneParams
    unbiased = True
    suits_two_stages = True
    fixed_payload_size = True

    def max_bytes(self, n: int, dtype: np.dtype[Any]) -> int:
        return n * dtype.itemsize

    def encode(self, x: Array, state: State, ctx: Context) -> tuple[Payload, State]:
        """A view of `x` where it is already in the key's dtype and byte order, else a converted copy."""
        wire = ctx.dtype.newbyteorder("<")
        return Payload(x.astype(wire, copy=False).view(np.uint8)), state

    def open(self, payload: Payload, ctx: Context) -> Opened:
        """Return the `ctx.n` values, sharing the payload's memory. NaN and infinity are allowed."""
        return payload_bytes(payload, self.max_bytes(ctx.n, ctx.dtype), ctx).view(ctx.dtype.newbyteorder("<"))

    def add(self, opened: Opened, out: Array) -> None:
        with np.errstate(over="ignore", invalid="ignore"):
            out += moved_to(out, opened).astype(out.dtype, copy=False)

    def write(self, opened: Opened, out: Array) -> None:
        with np.errstate(over="ignore", invalid="ignore"):
            out[...] = moved_to(out, opened)
