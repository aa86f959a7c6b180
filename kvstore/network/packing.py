"""Lossless compression of a message into one frame, for links on which bytes cost more than CPU time. Pure.

Headers repeat themselves, and a payload may begin with a *prefix* of few distinct bytes. The row and column scales of
`balanced` are one: a fifth of the payload of a LoRA matrix of rank 16. What follows is nearly random, and is copied.
A *table* of small 64-bit integers, such as a piggyback, is a prefix as a whole.

    MARK, the number of frames, the size of `index`, the size of `prefixes`
    index       DEFLATE: the sizes of each frame's prefix and rest, then the header
    prefixes    DEFLATE, in blocks of their own
    the rest of each frame
"""

from __future__ import annotations

import bisect
import io
import operator
import struct
import zlib
from collections.abc import Sequence
from typing import NamedTuple

from kvstore.errors import ProtocolError
from kvstore.network.wire import frame_bytes
from kvstore.shared_types import Frame, Limits

MARK = b"\xc1"
"""No msgpack value begins with this byte."""
LARGEST = 2 << 20
"""A message of more bytes is not packed. This bounds the memory that unpacking takes."""
_SMALLEST = 256
_LONGEST_PREFIX = 32 << 10
_LARGEST_TABLE = 512 << 10
_RAW = -zlib.MAX_WBITS
"""Streams without zlib's header and checksum can be concatenated."""
_LAST_BLOCK = zlib.compress(b"", wbits=_RAW)
_SAMPLE = 32
_MOST_DISTINCT = 18
"""Of the bytes in a sample of a prefix. Random ones have about 30."""
_LEAST_SHARE = 0.01
"""If the header and the prefixes are less of a message, packing is not worth a copy."""
_START = struct.Struct("<cIII")
_SIZES = struct.Struct("<II")


class _Payloads(NamedTuple):
    """The packed form of payload `frames`. Their prefixes had `prefix_bytes` before they were `coded`."""

    frames: Sequence[Frame]
    sizes: bytes
    prefix_bytes: int
    coded: bytes
    rests: list[memoryview]


class Packer:
    """Remembers the last payloads, since a server sends the same ones to one worker after the other."""

    def __init__(self) -> None:
        self._last = _packed_payloads(())

    def pack(self, message: Sequence[Frame]) -> Sequence[Frame]:
        """Return a header and its payload frames as one frame, or unchanged if that would save little."""
        size = sum(map(frame_bytes, message))
        if not _SMALLEST <= size <= LARGEST:
            return message
        header, *frames = message
        if len(frames) != len(self._last.frames) or any(map(operator.is_not, frames, self._last.frames)):
            self._last = _packed_payloads(frames)
        _, sizes, prefix_bytes, coded, rests = self._last
        if len(header) + prefix_bytes < _LEAST_SHARE * size:
            return message
        index = zlib.compress(sizes + header, wbits=_RAW)
        packed = b"".join([_START.pack(MARK, len(frames), len(index), len(coded)), index, coded, *rests])
        return [packed] if len(packed) < size else message


def is_packed(message: Sequence[Frame]) -> bool:
    return len(message) == 1 and message[0][:1] == MARK


def unpack(packed: Frame) -> list[Frame]:
    """Return the header and the payload frames. Raises ProtocolError if they are corrupt or too large."""
    source = io.BytesIO(packed)
    _, count, index_size, coded_size = _START.unpack(_read(source, _START.size))
    if count >= Limits.frames:
        raise ProtocolError(f"a packed message has {count} payload frames, but the limit is {Limits.frames - 1}")
    index = _inflated(_read(source, index_size), LARGEST + count * _SIZES.size)
    prefixes = _inflated(_read(source, coded_size), LARGEST)
    sizes = _SIZES.iter_unpack(_read(index, count * _SIZES.size))
    frames = [memoryview(_read(prefixes, prefix) + _read(source, rest)) for prefix, rest in sizes]
    if prefixes.read(1) or source.read(1):
        raise ProtocolError("a packed message is longer than its frames")
    return [index.read(), *frames]


def _prefix_size(frame: memoryview) -> int:
    def is_random(start: int) -> bool:
        return len(set(frame[start : start + _SAMPLE])) > _MOST_DISTINCT

    if is_random(0):
        return 0
    starts = range(0, min(len(frame), _LONGEST_PREFIX), _SAMPLE)
    return _SAMPLE * bisect.bisect_left(starts, True, key=is_random)


def _packed_payloads(frames: Sequence[Frame]) -> _Payloads:
    views = [memoryview(frame if frame_bytes(frame) else b"").cast("B") for frame in frames]
    prefixes = [_coded_prefix(view) for view in views]
    lengths = [length for length, _ in prefixes]
    rests = [view[length:] for view, length in zip(views, lengths, strict=True)]
    sizes = b"".join(map(_SIZES.pack, lengths, map(len, rests)))
    return _Payloads(frames, sizes, sum(lengths), b"".join(blocks for _, blocks in prefixes) + _LAST_BLOCK, rests)


def _coded_prefix(frame: memoryview) -> tuple[int, bytes]:
    """Return its size and its blocks. A table has repetitions; in scales, the search for them would only cost time."""
    if _is_table(frame):
        size = len(frame)
        coder = zlib.compressobj(level=4, wbits=_RAW)
    elif size := min(_prefix_size(frame), len(frame)):
        coder = zlib.compressobj(wbits=-13, memLevel=6, strategy=zlib.Z_HUFFMAN_ONLY)  # small, so quick to create
    else:
        return 0, b""
    return size, coder.compress(frame[:size]) + coder.flush(zlib.Z_SYNC_FLUSH)


def _is_table(frame: memoryview) -> bool:
    if not 0 < len(frame) <= _LARGEST_TABLE or len(frame) % 8:
        return False
    top_bytes = bytes(frame[7 :: 8 * (1 + len(frame) // 512)])  # of up to 64 integers
    return top_bytes.count(0) + top_bytes.count(255) >= 0.9 * len(top_bytes)


def _inflated(data: bytes, limit: int) -> io.BytesIO:
    decoder = zlib.decompressobj(_RAW)
    try:
        inflated = decoder.decompress(data, limit)
    except zlib.error as error:
        raise ProtocolError(f"a packed message is corrupt: {error}") from error
    if not decoder.eof:
        raise ProtocolError(f"a packed message is truncated, or holds more than {limit} bytes")
    return io.BytesIO(inflated)


def _read(source: io.BytesIO, size: int) -> bytes:
    if len(data := source.read(size)) < size:
        raise ProtocolError("a packed message is truncated")
    return data
