"""The `none` codec, which sends the little-endian bytes of the key's dtype. Users may choose it only in `per_key`."""

from __future__ import annotations

from typing import Any, ClassVar

import numpy as np

from kvstore.compression.codec import Array, Codec, Context, Opened, Params, Payload, State
from kvstore.compression.conversions import moved_to
from kvstore.compression.payloads import payload_bytes


class NoneParams(Params, frozen=True, tag="none"):
    """The parameters of an uncompressed key. There are none beyond the common ones."""


class NoneCodec(Codec):
    """Sends the values as they are. Any dtype; decoding adds in the dtype of `out`."""

    params_type: ClassVar[type[Params]] = NoneParams
    unbiased = True
    suits_two_stages = True
    fixed_payload_size = True

    def max_bytes(self, n: int, dtype: np.dtype[Any]) -> int:
        return n * dtype.itemsize

    def encode(self, x: Array, state: State, ctx: Context) -> tuple[Payload, State]:
        """Return the bytes of `x`: a view if it already has the key's dtype and byte order, and otherwise a copy."""
        wire_dtype = ctx.dtype.newbyteorder("<")
        return Payload(x.astype(wire_dtype, copy=False).view(np.uint8)), state

    def open(self, payload: Payload, ctx: Context) -> Opened:
        """Return the `ctx.n` values, sharing the payload's memory. NaN and infinity are allowed."""
        return payload_bytes(payload, self.max_bytes(ctx.n, ctx.dtype), ctx).view(ctx.dtype.newbyteorder("<"))

    def add(self, opened: Opened, out: Array) -> None:
        """Add the opened values to `out`, converted to its device and dtype. Overflow raises no warning."""
        with np.errstate(over="ignore", invalid="ignore"):
            out += moved_to(out, opened).astype(out.dtype, copy=False)

    def write(self, opened: Opened, out: Array) -> None:
        """Overwrite `out` with the opened values, converted to its device and dtype."""
        with np.errstate(over="ignore", invalid="ignore"):
            out[...] = moved_to(out, opened)
