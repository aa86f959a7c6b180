"""Joins the small payload frames of a message into one frame, and separates them again, without any I/O.

ZeroMQ handles each frame in Python, and writes small ones to the socket 8 kB at a time. For a thousand small keys that
takes longer than copying them.

    frame 0     MARK, the number of payloads, the size of each, then the message's header
    frame 1     the payloads, one after the other

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import itertools
import struct
from collections.abc import Sequence

from kvstore.network.wire import frame_bytes
from kvstore.shared_types import Frame

MARK = b"\0gradkv joined"
"""The prefix of a joined message. Other headers are msgpack maps or arrays, or begin with the mark of `packing`."""
MIN_JOINED_FRAMES = 8
"""The minimum number of payload frames that are worth joining."""
MAX_MEAN_FRAME_BYTES = 16 << 10
"""The maximum mean size of joined payloads, in bytes. Copying larger ones costs more than their frames do."""
_COUNT = struct.Struct("<I")


def joined(message: Sequence[Frame], longest_frame: int) -> Sequence[Frame]:
    """Join a message's payloads into one frame, and return two frames: the sizes with the header, and the payloads.

    The message is returned unchanged if its payloads are few or large, or if a frame would exceed `longest_frame`
    bytes.
    """
    if len(message) <= MIN_JOINED_FRAMES:
        return message

    header, *payloads = message
    sizes = list(map(frame_bytes, payloads))
    first = b"".join([MARK, struct.pack(f"<{1 + len(sizes)}I", len(sizes), *sizes), header])
    if sum(sizes) > min(MAX_MEAN_FRAME_BYTES * len(sizes), longest_frame) or len(first) > longest_frame:
        return message
    return [first, b"".join(payloads)]


def separated(message: list[Frame], most_frames: int) -> list[Frame]:
    """Undo `joined`, and return the header and views of the payloads. Any other message is returned unchanged.

    So is a joined message that is corrupt or has more than `most_frames` frames, which `Wire.decode` then refuses.
    """
    if len(message) != 2 or message[0][: len(MARK)] != MARK:
        return message

    # The first frame has the mark, the count and the sizes, and then the original header.
    first = message[0]
    data = memoryview(message[1])
    sizes_offset = len(MARK) + _COUNT.size
    try:
        (count,) = _COUNT.unpack_from(first, len(MARK))
        sizes = struct.unpack_from(f"<{min(count, most_frames)}I", first, sizes_offset)
    except struct.error:
        return message
    if count >= most_frames or sum(sizes) != len(data):
        return message

    spans = itertools.pairwise(itertools.accumulate(sizes, initial=0))
    return [first[sizes_offset + count * _COUNT.size :], *(data[begin:end] for begin, end in spans)]
