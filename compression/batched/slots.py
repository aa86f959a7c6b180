"""Defines a chunk's *slot*: its payload in a form that needs no meta.

A slot is the payload's bytes, followed for `2bit` by the threshold as float32. All other meta follows from the
parameters and from the sender's context. A slot's size is known in advance, unless `balanced` omits all-zero rows.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from kvstore.compression.codec import Array, Context, Params, Payload
from kvstore.compression.codecs.balanced import Balanced, columns_of
from kvstore.compression.codecs.eden import Eden
from kvstore.compression.codecs.none import NoneParams
from kvstore.compression.codecs.twobit import TwoBitParams
from kvstore.compression.kernels.philox import StreamPurpose, stream_key
from kvstore.compression.registry import make_codec

CODECS = frozenset({"none", "eden", "drive", "2bit", "balanced"})
"""The codecs that can run on a PyTorch device."""
DTYPES = frozenset({"float16", "bfloat16", "float32"})
"""The dtypes of the keys that can be encoded on a PyTorch device."""
THRESHOLD_BYTES = 4
"""The size of the float32 threshold at the end of a `2bit` slot."""

_UNCOMPRESSED = NoneParams()


class ReceivedContext(Context, frozen=True, eq=False):
    """The context of a received payload whose sender's rank, round and seed are unknown.

    `stream` is the Philox key of the rotation, taken from the payload's meta instead.
    """

    stream: int = 0


def supports(params: Params, dtype: np.dtype[Any]) -> bool:
    """Return whether a device can encode such chunks: the codec is in `CODECS`, and the dtype in `DTYPES`.

    Momentum rules that out.
    """
    return params.type in CODECS and not params.momentum and dtype.type.__name__ in DTYPES


def slot_params(params: Params, ctx: Context) -> Params:
    """Return `params`, or the parameters of `none` if the codec declines the chunk or would not make it smaller."""
    is_smaller = ctx.n > 1 and payload_size(params, ctx) < ctx.n * ctx.dtype.itemsize
    return params if is_smaller and make_codec(params).compresses(ctx.shape) else _UNCOMPRESSED


def payload_size(params: Params, ctx: Context) -> int:
    """Return the maximum size of a chunk's payload, in bytes."""
    codec = make_codec(params)
    if isinstance(codec, Balanced):
        columns = columns_of(ctx.shape)
        return codec.chunk_bytes(ctx.n, columns, ctx.offset % columns)
    return codec.max_bytes(ctx.n, ctx.dtype)


def slot_size(params: Params, ctx: Context) -> int:
    """Return the maximum size of a chunk's slot, in bytes. `params` must be a result of `slot_params`.

    That is `payload_size`, plus `THRESHOLD_BYTES` for `2bit`.
    """
    return payload_size(params, ctx) + THRESHOLD_BYTES * isinstance(params, TwoBitParams)


def from_slot(params: Params, slot: Array, ctx: Context) -> Payload:
    """Convert a slot, a uint8 array, into an ordinary `Payload` by rebuilding its meta. The bytes are not copied.

    `params` must be a result of `slot_params`, and `ctx` is the sender's context.
    """
    if isinstance(params, TwoBitParams):
        data = slot[:-THRESHOLD_BYTES]
        trailer = slot[-THRESHOLD_BYTES:]
        threshold = float(np.frombuffer(trailer.tobytes(), "<f4")[0])
        return Payload(data, {"threshold": threshold if params.threshold == "auto" else params.threshold})

    codec = make_codec(params)
    if isinstance(codec, Eden):
        meta = {"stream": rotation_key(ctx), "bits": codec.bits, "block": codec.block}
        return Payload(slot, meta | codec.meta(columns_of(ctx.shape)) if isinstance(codec, Balanced) else meta)
    return Payload(slot)


def rotation_key(ctx: Context) -> int:
    """Return the key of the Philox stream from which EDEN draws this chunk's rotation.

    A `ReceivedContext` carries it as `stream`. Otherwise it is derived from the seed, the rank, the key and the round
    of the whole training.
    """
    if isinstance(ctx, ReceivedContext):
        return ctx.stream
    return stream_key(ctx.seed, StreamPurpose.ROTATION, ctx.rank, ctx.key, ctx.earlier + ctx.round)
