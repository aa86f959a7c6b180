"""How the output and exit codes of a host's workers share ssh's standard output. Pure.

A frame is one line of text, so that it can be told from what a login script prints.
"""

from __future__ import annotations

import base64
import re
from typing import NamedTuple

OUT, ERR, EXIT = range(3)
LONGEST = 3000
"""Bytes of data in a frame. A pipe then takes the frame in one piece, so no other writer can split it."""
_FRAME = re.compile(rb"@gradkv (\d+) ([012]) ((?:[A-Za-z0-9+/]{4})*(?:[A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?)\r?$")


class Frame(NamedTuple):
    """`rank`: that of the `Task`. `data`: a piece of its output, or for `EXIT` the exit code of `join` in digits."""

    rank: int
    kind: int
    data: bytes

    def encode(self) -> bytes:
        return b"@gradkv %d %d %s\n" % (self.rank, self.kind, base64.b64encode(self.data))


def split_frame(line: bytes) -> tuple[bytes, Frame | None]:
    """Return the text with which a line begins, and the frame with which it ends, if any."""
    found = _FRAME.search(line)
    if not found:
        return line, None
    return line[: found.start()], Frame(int(found[1]), int(found[2]), base64.b64decode(found[3]))
