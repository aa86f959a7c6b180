"""A server's side of compressed pulls: how a chunk gets its next value, and what a worker is sent of it. Pure.

`chunk.value` is what every worker holds, and what the key's value is. Each round one encoding q of what workers lack is
made for all of them:

    with an optimizer      q = Q(master - value)           value <- value + decode(q)
    without                q = Q(sum + unsent)             value <- decode(q),  unsent <- sum + unsent - decode(q)

What q leaves out is sent later. With an optimizer it is the distance to `chunk.master`, the optimizer's own value. Sums
have no value but the one that workers hold, so the rest is kept as `chunk.unsent` and joins the next sum, however that
is encoded: DoubleSqueeze (Tang et al. 2019, arXiv:1905.05957). A codec without `pull_feedback` keeps none.

An optimizer without `pull_feedback`, such as the outer optimizer of local steps, continues from `value` instead. Local
steps start at `value`, so they correct its compression error, and the next pseudo-gradient contains that correction.
Error feedback would apply it a second time. Outer momentum amplifies the excess, and the larger step has a larger
compression error in turn.
"""

from __future__ import annotations

from functools import partial

import numpy as np

from kvstore.compression.codec import Codec, Context, Payload
from kvstore.compression.copies import LazyDifference, add_difference, encode_difference
from kvstore.compression.kernels.choose import kernels_for
from kvstore.compression.policy import CompressionPolicy, with_bits
from kvstore.compression.registry import make_codec, wire_name
from kvstore.network.messages import ChunkEntry, ValueEntry
from kvstore.network.messages.data import MissedEntry
from kvstore.network.wire import frame_bytes
from kvstore.server.shard.aggregate import Array
from kvstore.server.shard.history import Difference
from kvstore.server.shard.stored import JOINT, StoredChunk, StoredKey
from kvstore.shared_types import Frame


def follow(stored: StoredKey, policy: CompressionPolicy | None, flush: bool = True) -> None:
    """Choose by the compression in force what encodes a key's values for workers.

    If values are sent uncompressed from now on, workers get the optimizer's value; with `flush` also what encoded sums
    have left out.
    """
    before = stored.pull_codec
    stored.pull_codec = None
    if policy is not None and stored.sync and stored.trainable and not stored.row_sparse:
        stored.pull_codec = policy.pull_codec_for(stored.key, stored.elements, stored.dtype)
    if before is not None and stored.pull_codec is None:
        for chunk in stored.chunks.values():
            chunk.set_value(chunk.master, unsent=chunk.unsent if flush else None)


def value_for(chunk: StoredChunk, asked: ChunkEntry) -> tuple[ValueEntry, Frame]:
    """Return the answer to a pull: what the worker lacks where that is known, else the raw value."""
    if asked.empty or asked.held == chunk.version:
        return ValueEntry(asked, chunk.version), b""
    # A worker that keeps no copy has `held` -1. A difference with `base` 0 is the whole value, and fits every copy.
    if chunk.difference is not None and asked.held >= 0 and chunk.difference.base in (0, asked.held):
        codec, meta, frame, base = chunk.difference
        return ValueEntry(asked, chunk.version, codec, meta, base), frame
    if asked.held >= 0 and (differences := chunk.history.between(asked.held, chunk.version)):
        *earlier, last = differences
        missed = [MissedEntry(codec, meta, frame_bytes(frame)) for codec, meta, frame, _ in earlier]
        entry = ValueEntry(asked, chunk.version, last.codec, last.meta, asked.held, missed=missed)
        return entry, b"".join(difference.frame for difference in differences)
    return ValueEntry(asked, chunk.version), chunk.value.view(np.uint8).data


def publish(
    stored: StoredKey, chunk: StoredChunk, master: Array, is_sum: bool, feedback: bool = True, bits: int = 0
) -> None:
    """Give the chunk its next value. It is sent uncompressed if there is no codec that makes it smaller.

    `master` is the optimizer's value, or with `is_sum` the sum of a round, which replaces the value before.
    `feedback` is the optimizer's `pull_feedback`. `bits` replace the codec's, unless they are 0.
    """
    is_raw = stored.pull_codec is None or not stored.pull_codec.compresses(stored.shape)
    if is_raw and chunk.unsent is None and master.dtype == chunk.dtype:
        chunk.set_value(master, master)
    else:
        _convert(stored, chunk, master, is_sum, feedback, bits)


@np.errstate(all="ignore")  # non-finite values are sent uncompressed
def _convert(stored: StoredKey, chunk: StoredChunk, master: Array, is_sum: bool, feedback: bool, bits: int) -> None:
    if is_sum and chunk.unsent is not None:
        master = master + chunk.unsent
    codec = stored.pull_codec
    if codec is None or not codec.compresses(stored.shape):
        chunk.set_value(master)
        return
    if bits:
        codec = make_codec(with_bits(codec.params, bits))
    value = master if is_sum else chunk.value_to_change()
    target = master if feedback else kernels_for("outer", master).round_to(master, chunk.dtype)
    difference = master if is_sum else LazyDifference(target, value)
    context = Context(
        key=chunk.key,
        n=master.size,
        chunk=chunk.index,
        offset=chunk.start,
        rank=JOINT,
        round=chunk.step,
        seed=codec.params.seed,
        dtype=chunk.dtype,
        shape=stored.shape,
    )
    payload = encode_difference(difference, codec, context)
    if payload is None:
        chunk.set_value(master)
        return
    base = 0 if is_sum else chunk.version
    encoded = Difference(wire_name(codec.params), dict(payload.meta), memoryview(payload.data), base)
    if not is_sum:
        add_difference(value, codec, payload, context)
        chunk.advance(master if feedback else _restarted(master, target, value), value, encoded)
        if stored.keeps_history:
            chunk.history.add(encoded, limit=value.nbytes)
    elif codec.pull_feedback:
        value = _decoded(codec, payload, context)
        chunk.set_value(value.astype(master.dtype, copy=False), value, encoded, unsent=master - value)
    else:
        chunk.defer_value(encoded, partial(_decoded, codec, payload, context))


def _restarted(master: Array, rounded: Array, value: Array) -> Array:
    """Return the master weights without the compression error, which is `value - rounded`.

    A half-precision key keeps its rounding remainder, so that updates below its precision still add up. The result
    always rounds to `value`, so an element that the optimizer does not change has no difference to send.
    """
    if value.dtype == master.dtype:
        return value
    kept: Array = kernels_for("outer", value).keep_remainder(master, rounded, value)
    return kept


def _decoded(codec: Codec, payload: Payload, context: Context) -> Array:
    value = np.empty(context.n, context.dtype)
    add_difference(value, codec, payload, context, from_zero=True)
    return value
