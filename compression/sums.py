"""Sums encoded pushes, and provides the lossless forms in which a server can send such a sum to a worker.

The result of floating-point addition depends on its order. A server and a worker get the same bits from the same pushes
because both call `add_decoded`, in rank order. `levels.py` has one more lossless form, for sums of 2-bit pushes.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from typing import Any

import msgspec
import numpy as np

from kvstore.compression.codec import Array, Codec, Opened, Payload
from kvstore.compression.codecs.sparse import max_gap_bytes, pack_gaps, unpack_gaps
from kvstore.errors import PayloadError
from kvstore.shared_types import Count, Entry, Frame, Number, Rank


def add_decoded(codec: Codec, opened: Sequence[Opened], out: Array, is_first: bool) -> None:
    """Decode the pushes of consecutive ranks, which share one codec, and add them to the sum `out`.

    With `is_first`, `out` is uninitialized and is overwritten.
    """
    # The first push overwrites `out`. A linear codec sums payloads before it decodes them, so it must get all at once.
    if is_first:
        written = len(opened) if codec.linear else 1
        codec.write_all(opened[:written], out)
        opened = opened[written:]
    if opened:
        codec.add_all(opened, out)


def rescaled(total: Array, divisor: int = 1, factor: float = 1.0) -> Array:
    """Return `total / divisor`, computed in place, or `total * factor`, as a new array of the same dtype.

    `factor` is ignored unless `divisor` is 1. If both are 1, `total` itself is returned.
    """
    if divisor != 1:
        return np.divide(total, total.dtype.type(divisor), out=total)
    if factor != 1:
        return (total * factor).astype(total.dtype, copy=False)
    return total


# --- a sparse sum: its non-zero values, and then the gaps between their indices ---------------------------------------


def _bit_patterns(total: Array) -> Array:
    """Return a view of the floats as unsigned integers, so that -0.0 counts as non-zero and keeps its sign."""
    return total.view(f"u{total.itemsize}")


def count_non_zeros(total: Array) -> int:
    """Return the number of elements that `encode_sparse` would send. -0.0 counts as non-zero."""
    return int(np.count_nonzero(_bit_patterns(total)))


def max_sparse_bytes(count: int, total: Array) -> int:
    """Return an upper bound on the size of `encode_sparse(total)`, if `count` elements are non-zero."""
    return count * int(total.itemsize) + max_gap_bytes(count, total.size)


def encode_sparse(total: Array) -> bytes:
    """Encode a flat sum losslessly as its non-zero values, followed by the packed gaps between their indices."""
    indices = np.flatnonzero(_bit_patterns(total) != 0)
    return b"".join([total[indices].data, pack_gaps(indices, total.size).data])


def decode_sparse(frame: Frame, count: int, out: Array) -> None:
    """Decode a result of `encode_sparse` with `count` non-zero elements into `out`, zeroing all others.

    A malformed frame raises PayloadError before anything is written.
    """
    data = np.frombuffer(frame, np.uint8).copy()  # The copy aligns the bytes, which a frame need not do.
    value_bytes = count * out.itemsize
    indices = unpack_gaps(data[value_bytes:], count, out.size) if value_bytes <= data.size else None
    if indices is None:
        raise PayloadError(f"its {data.size} bytes are not {count} values with ascending indices below {out.size}")

    out.fill(0)
    out[indices] = data[:value_bytes].view(out.dtype)


# --- forwarded pushes: for each, the length of its header, the header, and its payload --------------------------------

_HEADER_LENGTH = struct.Struct("<I")
"""The length prefix of a forwarded push's header: a little-endian uint32, in bytes."""


class _Header(Entry, frozen=True):
    """The header of one forwarded push: its sender's rank, its codec's `wire_name`, its meta and its size in bytes."""

    rank: Rank
    codec: str
    meta: dict[str, Number | str]
    size: Count


_HEADER_DECODER = msgspec.msgpack.Decoder(_Header)


def push_header(rank: int, codec: str, payload: Payload) -> bytes:
    """Return the length-prefixed msgpack header that precedes a forwarded payload.

    It is sent in the frame, because the headers of many workers and keys would exceed the limit of a message's header.
    """
    header = msgspec.msgpack.encode(_Header(rank, codec, dict(payload.meta), payload.nbytes))
    return _HEADER_LENGTH.pack(len(header)) + header


def read_pushes(frame: Frame) -> Iterator[tuple[int, str, Payload]]:
    """Yield the rank, the codec's `wire_name` and a copy of the payload of each forwarded push in a frame.

    Raises PayloadError if a header is corrupt or a payload is truncated.
    """
    data: np.ndarray[Any, Any] = np.frombuffer(frame, np.uint8)
    start = 0
    while start < data.size:
        try:
            (length,) = _HEADER_LENGTH.unpack_from(data.data, start)
            start += _HEADER_LENGTH.size + length
            header = _HEADER_DECODER.decode(data[start - length : start].data)
        except (struct.error, msgspec.MsgspecError) as error:
            raise PayloadError(f"the header of a forwarded push is corrupt: {error}") from None
        if start + header.size > data.size:
            raise PayloadError(f"the forwarded push of rank {header.rank} is truncated")

        yield header.rank, header.codec, Payload(data[start : start + header.size].copy(), header.meta)
        start += header.size
