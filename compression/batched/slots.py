"""A chunk's *slot*: its payload in a form that needs no meta.

A slot is the payload's bytes, followed for `2bit` by the threshold as float32. All other meta follows from the
parameters and from the sender's context. Its size is known in advance, unless `balanced` leaves out rows.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from kvstore.compression.codec import Array, Context, Params, Payload
from kvstore.compression.codecs.balanced import Balanced, columns_of
from kvstore.compression.codecs.eden import Eden
from kvstore.compression.codecs.none import NoneParams
from kvstore.compression.codecs.twobit import TwoBitParams
from kvstore.compression.kernels.philox import Purpose, stream_key
from kvstore.compression.registry import make_codec

CODECS = frozenset({"none", "eden", "drive", "2bit", "balanced"})
DTYPES = frozenset({"float16", "bfloat16", "float32"})
THRESHOLD_BYTES = 4

_UNCOMPRESSED = NoneParams()


class ReceivedContext(Context, frozen=True, eq=False):
    """For a payload whose sender's context is unknown. `stream` is that of the payload's meta."""

    stream: int = 0


def supports(params: Params, dtype: np.dtype[Any]) -> bool:
    """Return whether chunks with these parameters and of this dtype have slots."""
    return params.type in CODECS and not params.momentum and dtype.type.__name__ in DTYPES


def slot_params(params: Params, ctx: Context) -> Params:
    """Return the parameters that a chunk really uses: those of `none` where the codec would not make it smaller."""
    smaller = ctx.n > 1 and payload_size(params, ctx) < ctx.n * ctx.dtype.itemsize
    return params if smaller and make_codec(params).compresses(ctx.shape) else _UNCOMPRESSED


def payload_size(params: Params, ctx: Context) -> int:
    """Return the most bytes that a chunk's payload takes."""
    codec = make_codec(params)
    if isinstance(codec, Balanced):
        columns = columns_of(ctx.shape)
        return codec.chunk_bytes(ctx.n, columns, ctx.offset % columns)
    return codec.max_bytes(ctx.n, ctx.dtype)


def slot_size(params: Params, ctx: Context) -> int:
    """Return the most bytes that a chunk's slot takes. Here and below, `params` is a result of `slot_params`."""
    return payload_size(params, ctx) + THRESHOLD_BYTES * isinstance(params, TwoBitParams)


def from_slot(params: Params, slot: Array, ctx: Context) -> Payload:
    """Return the payload in a slot, a uint8 array, without a copy. `ctx` is the sender's."""
    if isinstance(params, TwoBitParams):
        data = slot[:-THRESHOLD_BYTES]
        trailer = slot[-THRESHOLD_BYTES:]
        chosen = float(np.frombuffer(trailer.tobytes(), "<f4")[0])
        return Payload(data, {"threshold": chosen if params.threshold == "auto" else params.threshold})
    codec = make_codec(params)
    if isinstance(codec, Eden):
        meta = {"stream": rotation_key(ctx), "bits": codec.bits, "block": codec.block}
        return Payload(slot, meta | codec.meta(columns_of(ctx.shape)) if isinstance(codec, Balanced) else meta)
    return Payload(slot)


def rotation_key(ctx: Context) -> int:
    """Return the key of the Philox stream from which EDEN draws this chunk's rotation."""
    if isinstance(ctx, ReceivedContext):
        return ctx.stream
    return stream_key(ctx.seed, Purpose.ROTATION, ctx.rank, ctx.key, ctx.earlier + ctx.round)
