"""The server's side of compressed pulls: sets a chunk's next value, and encodes it for the workers.

`chunk.value` is the key's value, which every worker holds. In each round, the server encodes one update q for all
workers:

    with an optimizer      q = Q(master - value)           value <- value + decode(q)
    without                q = Q(sum + unsent)             value <- decode(q),  unsent <- sum + unsent - decode(q)

The compression error of q is sent later (error feedback). With an optimizer, the error is the distance to
`chunk.master`, the optimizer's own weights. A sum has no value other than the one that workers hold. So its error is
kept as `chunk.unsent` and added to the next sum, however that is encoded. This is DoubleSqueeze (Tang et al. 2019,
arXiv:1905.05957). A codec without `pull_feedback` keeps no error.

An optimizer without `pull_feedback`, such as the outer optimizer of local steps, continues from `value` instead. Local
steps start at `value`, so they correct its compression error, and the next pseudo-gradient contains that correction.
Error feedback would apply it a second time. Outer momentum amplifies the excess, and the larger step has a larger
compression error in turn.

This module is pure: it uses no sockets, threads or clocks.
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
from kvstore.server.shard.history import EncodedDelta
from kvstore.server.shard.stored import JOINT, StoredChunk, StoredKey
from kvstore.shared_types import Frame


def choose_pull_codec(stored: StoredKey, policy: CompressionPolicy | None, flush: bool = True) -> None:
    """Set the pull codec of the key `stored` from the compression `policy`.

    Only dense, synchronous, trainable keys get a codec. If the key loses its codec, its value becomes the master
    weights. With `flush`, the compression error of earlier sums is kept, and sent with the next sum.
    """
    old_codec = stored.pull_codec
    stored.pull_codec = None
    if policy is not None and stored.sync and stored.trainable and not stored.row_sparse:
        stored.pull_codec = policy.pull_codec_for(stored.key, stored.elements, stored.dtype)

    if old_codec is not None and stored.pull_codec is None:
        for chunk in stored.chunks.values():
            chunk.set_value(chunk.master, unsent=chunk.unsent if flush else None)


def value_for(chunk: StoredChunk, asked: ChunkEntry) -> tuple[ValueEntry, Frame]:
    """Return the entry and the frame that answer a pull of `chunk`, given the version that the worker holds.

    The frame is empty if the worker is up to date or wants no data. It has the encoded differences that the worker
    lacks if the server still has them, and otherwise the uncompressed value.
    """
    if asked.empty or asked.held == chunk.version:
        return ValueEntry(asked, chunk.version), b""

    # A worker that keeps no copy has `held` -1. A difference with `base` 0 is the whole value, and fits every copy.
    if chunk.difference is not None and asked.held >= 0 and chunk.difference.base in (0, asked.held):
        codec, meta, frame, base = chunk.difference
        return ValueEntry(asked, chunk.version, codec, meta, base), frame

    # A worker that has missed several rounds catches up from the history.
    if asked.held >= 0 and (differences := chunk.history.between(asked.held, chunk.version)):
        *earlier, last = differences
        missed = [MissedEntry(codec, meta, frame_bytes(frame)) for codec, meta, frame, _ in earlier]
        entry = ValueEntry(asked, chunk.version, last.codec, last.meta, asked.held, missed=missed)
        return entry, b"".join(difference.frame for difference in differences)

    return ValueEntry(asked, chunk.version), chunk.value.view(np.uint8).data


def publish(
    stored: StoredKey, chunk: StoredChunk, master: Array, is_sum: bool, feedback: bool = True, bits: int = 0
) -> None:
    """Set the chunk's next value, and encode it for pulls if the key's pull codec makes it smaller.

    Args:
        stored: The chunk's key.
        chunk: The chunk to update.
        master: The optimizer's new weights or, with `is_sum`, the round's sum.
        is_sum: Whether `master` is a sum, which replaces the previous value instead of being sent as a difference.
        feedback: The optimizer's `pull_feedback`, which says whether the compression error is sent later.
        bits: The number of bits that overrides the codec's, or 0 for no override.
    """
    # Fast path: with no compression, no unsent error and no conversion, the value is the array `master` itself.
    is_raw = stored.pull_codec is None or not stored.pull_codec.compresses(stored.shape)
    if is_raw and chunk.unsent is None and master.dtype == chunk.dtype:
        chunk.set_value(master, master)
    else:
        _convert(stored=stored, chunk=chunk, master=master, is_sum=is_sum, feedback=feedback, bits=bits)


@np.errstate(all="ignore")  # Non-finite values are sent uncompressed.
def _convert(stored: StoredKey, chunk: StoredChunk, master: Array, is_sum: bool, feedback: bool, bits: int) -> None:
    """Set the chunk's next value on the slow path of `publish`, which has the same arguments.

    This adds the unsent error to a sum, encodes the sum or the change of the weights, and sets the value to what
    workers will decode. Without a suitable codec, or if encoding is not possible, `master` is only converted to the
    key's dtype.
    """
    if is_sum and chunk.unsent is not None:
        master = master + chunk.unsent

    codec = stored.pull_codec
    if codec is None or not codec.compresses(stored.shape):
        chunk.set_value(master)
        return

    if bits:
        codec = make_codec(with_bits(codec.params, bits))

    # A sum is encoded whole, and weights as their difference from the value that the workers hold. Without feedback,
    # that difference starts from the weights rounded to the key's dtype.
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

    # Set the value to what the workers will decode. A sum without error feedback is decoded only when it is read.
    base = 0 if is_sum else chunk.version
    encoded = EncodedDelta(wire_name(codec.params), dict(payload.meta), memoryview(payload.data), base)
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
    """Return the master weights from which an optimizer without error feedback continues.

    They are `master` shifted by the compression error, `value - rounded`, where `rounded` is `master` in the key's
    precision. For a full-precision key, that is `value` itself. A half-precision key keeps its rounding remainder, so
    that updates below its precision still add up. The result always rounds to `value`, so an element that the optimizer
    does not change has no difference to send.
    """
    if value.dtype == master.dtype:
        return value
    new_master: Array = kernels_for("outer", value).keep_remainder(master, rounded, value)
    return new_master


def _decoded(codec: Codec, payload: Payload, context: Context) -> Array:
    """Decode `payload` into a new array, exactly as a worker that starts from zeros does."""
    value = np.empty(context.n, context.dtype)
    add_difference(value, codec, payload, context, from_zero=True)
    return value
