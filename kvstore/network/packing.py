"""Compresses a message losslessly into one frame, for links on which bytes cost more than CPU time. It does no I/O.

Headers are repetitive, and a payload may begin with a *prefix* of few distinct bytes. The row and column scales of
`balanced` are such a prefix: a fifth of the payload of a LoRA matrix of rank 16. The rest of a payload is nearly
random, and is copied. A *table* of small 64-bit integers, such as a piggyback, is a prefix as a whole.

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
"""The first byte of a packed message. No msgpack value begins with it."""
MAX_PACKED_BYTES = 2 << 20
"""The maximum size in bytes of a message that is packed. This bounds the memory that unpacking takes."""
_MIN_PACKED_BYTES = 256
"""The minimum size in bytes of a message that is packed."""
_MAX_PREFIX_BYTES = 32 << 10
"""The number of a frame's leading bytes that are searched for a prefix."""
_MAX_TABLE_BYTES = 512 << 10
"""The maximum size in bytes of a frame that counts as a table."""
_RAW = -zlib.MAX_WBITS
"""The `wbits` for raw DEFLATE. Streams without zlib's header and checksum can be concatenated."""
_LAST_BLOCK = zlib.compress(b"", wbits=_RAW)
"""An empty final DEFLATE block, which ends the concatenated prefixes."""
_SAMPLE = 32
"""The number of bytes that are examined to decide whether a position lies in a prefix."""
_MAX_DISTINCT_BYTES = 18
"""The maximum number of distinct bytes in a sample of a prefix. A random sample has about 30."""
_MIN_COMPRESSIBLE_SHARE = 0.01
"""The minimum fraction of a message that the header and the prefixes must make up, for packing to be worth a copy."""
_START = struct.Struct("<cIII")  # MARK, the number of frames, and the sizes of `index` and `prefixes`.
_SIZES = struct.Struct("<II")  # The sizes of one frame's prefix and rest.


class _Payloads(NamedTuple):
    """The packed form of a message's payload frames.

    Attributes:
        frames: The original frames.
        sizes: The size of each frame's prefix and rest, as packed integers.
        prefix_bytes: The total size of the prefixes before compression.
        coded: The DEFLATE stream of all prefixes.
        rests: The uncompressed remainder of each frame.
    """

    frames: Sequence[Frame]
    sizes: bytes
    prefix_bytes: int
    coded: bytes
    rests: list[memoryview]


class Packer:
    """Packs messages, and caches the last packed payloads, since a server sends the same ones to each worker."""

    def __init__(self) -> None:
        """Start with the packed form of no payloads as the cached result."""
        self._last = _packed_payloads(())

    def pack(self, message: Sequence[Frame]) -> Sequence[Frame]:
        """Compress a header and its payload frames into a message of one frame.

        The header and the compressible prefix of each payload are deflated, and the rest is copied. The packed payloads
        are cached, and reused if the next message has the very same frame objects.

        The message is returned unchanged if it is too small or too large, or if packing would save little.
        """
        size = sum(map(frame_bytes, message))
        if not _MIN_PACKED_BYTES <= size <= MAX_PACKED_BYTES:
            return message

        # Reuse the previous result if the payloads are the very same objects.
        header, *frames = message
        if len(frames) != len(self._last.frames) or any(map(operator.is_not, frames, self._last.frames, strict=True)):
            self._last = _packed_payloads(frames)
        _, sizes, prefix_bytes, coded, rests = self._last

        # Only the header and the prefixes can shrink.
        if len(header) + prefix_bytes < _MIN_COMPRESSIBLE_SHARE * size:
            return message

        index = zlib.compress(sizes + header, wbits=_RAW)
        start = _START.pack(MARK, len(frames), len(index), len(coded))
        packed = b"".join([start, index, coded, *rests])
        return [packed] if len(packed) < size else message


def is_packed(message: Sequence[Frame]) -> bool:
    """Return whether a message is a single frame that begins with `MARK`."""
    return len(message) == 1 and message[0][:1] == MARK


def unpack(packed: Frame) -> list[Frame]:
    """Decompress a packed frame, and return the header and the payload frames.

    Raises ProtocolError if it is corrupt or too large.
    """
    source = io.BytesIO(packed)
    _, num_frames, index_size, coded_size = _START.unpack(_read(source, _START.size))
    if num_frames >= Limits.frames:
        raise ProtocolError(f"a packed message has {num_frames} payload frames, but the limit is {Limits.frames - 1}")

    # A frame is its prefix, from the compressed stream, followed by its rest, which was sent uncompressed.
    index = _inflated(_read(source, index_size), MAX_PACKED_BYTES + num_frames * _SIZES.size)
    prefixes = _inflated(_read(source, coded_size), MAX_PACKED_BYTES)
    sizes = _SIZES.iter_unpack(_read(index, num_frames * _SIZES.size))
    frames = [memoryview(_read(prefixes, prefix) + _read(source, rest)) for prefix, rest in sizes]

    # After the sizes, the index holds the header. The other two sources must be used up.
    if prefixes.read(1) or source.read(1):
        raise ProtocolError("a packed message is longer than its frames")
    return [index.read(), *frames]


def _prefix_size(frame: memoryview) -> int:
    """Estimate the length of a frame's compressible prefix, by bisecting for the first sample that looks random.

    The result is a multiple of `_SAMPLE` up to `_MAX_PREFIX_BYTES`, and may exceed the frame's length.
    """

    def is_random(start: int) -> bool:
        """Return whether the `_SAMPLE` bytes from `start` on have too many distinct values to be part of a prefix."""
        return len(set(frame[start : start + _SAMPLE])) > _MAX_DISTINCT_BYTES

    if is_random(0):
        return 0
    starts = range(0, min(len(frame), _MAX_PREFIX_BYTES), _SAMPLE)
    return _SAMPLE * bisect.bisect_left(starts, True, key=is_random)


def _packed_payloads(frames: Sequence[Frame]) -> _Payloads:
    """Split each frame into its prefix and its rest, and compress all prefixes into one DEFLATE stream."""
    views = [memoryview(frame if frame_bytes(frame) else b"").cast("B") for frame in frames]
    prefixes = [_coded_prefix(view) for view in views]
    lengths = [length for length, _ in prefixes]
    rests = [view[length:] for view, length in zip(views, lengths, strict=True)]
    sizes = b"".join(map(_SIZES.pack, lengths, map(len, rests), strict=True))
    coded = b"".join(blocks for _, blocks in prefixes) + _LAST_BLOCK
    return _Payloads(frames, sizes, sum(lengths), coded, rests)


def _coded_prefix(frame: memoryview) -> tuple[int, bytes]:
    """Compress a frame's prefix, and return its original size and its DEFLATE blocks, or `(0, b"")` if it has none.

    A table is compressed whole, with a search for repetitions. Other prefixes get only Huffman coding, since that
    search would gain nothing on scales.
    """
    if _is_table(frame):
        size = len(frame)
        coder = zlib.compressobj(level=4, wbits=_RAW)
    elif size := min(_prefix_size(frame), len(frame)):
        coder = zlib.compressobj(wbits=-13, memLevel=6, strategy=zlib.Z_HUFFMAN_ONLY)  # Small, so fast to create.
    else:
        return 0, b""

    # A sync flush ends on a byte boundary without a final block, so the blocks of several frames can be joined.
    return size, coder.compress(frame[:size]) + coder.flush(zlib.Z_SYNC_FLUSH)


def _is_table(frame: memoryview) -> bool:
    """Return whether a frame looks like an array of small 64-bit integers.

    At least 90 % of the sampled integers must have a top byte of 0 or 255, and the frame at most `_MAX_TABLE_BYTES`
    bytes.
    """
    if not 0 < len(frame) <= _MAX_TABLE_BYTES or len(frame) % 8:
        return False

    # Byte 7 is the top byte of a little-endian integer. The stride samples up to 64 integers.
    stride = 8 * (1 + len(frame) // 512)
    top_bytes = bytes(frame[7::stride])
    return top_bytes.count(0) + top_bytes.count(255) >= 0.9 * len(top_bytes)


def _inflated(data: bytes, limit: int) -> io.BytesIO:
    """Decompress a raw DEFLATE stream, and return the result as a file object.

    Raises ProtocolError if it is corrupt or truncated, or expands to more than `limit` bytes.
    """
    decoder = zlib.decompressobj(_RAW)
    try:
        inflated = decoder.decompress(data, limit)
    except zlib.error as error:
        raise ProtocolError(f"a packed message is corrupt: {error}") from error
    if not decoder.eof:
        raise ProtocolError(f"a packed message is truncated, or holds more than {limit} bytes")
    return io.BytesIO(inflated)


def _read(source: io.BytesIO, size: int) -> bytes:
    """Read exactly `size` bytes, or raise ProtocolError."""
    if len(data := source.read(size)) < size:
        raise ProtocolError("a packed message is truncated")
    return data
