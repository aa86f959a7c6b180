"""Joins the small payload frames of a message into one. Pure.

ZeroMQ handles each frame in Python, and writes small ones to the socket 8 kB at a time. For a thousand small keys that
takes longer than to copy them.

    frame 0     MARK, the number of payloads, the size of each, then the message's header
    frame 1     the payloads, one after the other
"""

from __future__ import annotations

import itertools
import struct
from collections.abc import Sequence

from kvstore.network.wire import frame_bytes
from kvstore.shared_types import Frame

MARK = b"\0gradkv joined"
"""No other header begins with it: those are msgpack maps or arrays, or begin with the mark of `packing`."""
LEAST_FRAMES = 8
LARGEST_MEAN = 16 << 10
"""Of the payloads' bytes. Copying larger ones costs more than their frames do."""
_COUNT = struct.Struct("<I")


def joined(message: Sequence[Frame], longest_frame: int) -> Sequence[Frame]:
    """Return a header and its payloads as two frames, or unchanged if they are few or large."""
    if len(message) <= LEAST_FRAMES:
        return message
    header, *payloads = message
    sizes = list(map(frame_bytes, payloads))
    first = b"".join([MARK, struct.pack(f"<{1 + len(sizes)}I", len(sizes), *sizes), header])
    if sum(sizes) > min(LARGEST_MEAN * len(sizes), longest_frame) or len(first) > longest_frame:
        return message
    return [first, b"".join(payloads)]


def separated(message: list[Frame], most_frames: int) -> list[Frame]:
    """Undo `joined`. A corrupt message is returned as it came, to be refused where all messages are read."""
    if len(message) != 2 or message[0][: len(MARK)] != MARK:
        return message
    first = message[0]
    data = memoryview(message[1])
    start = len(MARK) + _COUNT.size
    try:
        (count,) = _COUNT.unpack_from(first, len(MARK))
        sizes = struct.unpack_from(f"<{min(count, most_frames)}I", first, start)
    except struct.error:
        return message
    if count >= most_frames or sum(sizes) != len(data):
        return message
    spans = itertools.pairwise(itertools.accumulate(sizes, initial=0))
    return [first[start + count * _COUNT.size :], *(data[begin:end] for begin, end in spans)]
