"""The frames in which the output and exit codes of a host's workers share ssh's stdout.

A frame is one line of text, so that it can be distinguished from the output of a login script.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import base64
import re
from typing import NamedTuple

OUT, ERR, EXIT = range(3)
MAX_FRAME_DATA_BYTES = 3000
"""The maximum bytes of data in a frame. A pipe then takes it in one piece, so no other writer can split it."""
_FRAME = re.compile(rb"@gradkv (\d+) ([012]) ((?:[A-Za-z0-9+/]{4})*(?:[A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?)\r?$")
"""Matches a frame at the end of a line. Its groups are the rank, the kind, and the data in base64."""


class OutputFrame(NamedTuple):
    """A piece of a remote task's stdout or stderr, or its exit code.

    Attributes:
        rank: The rank of the `Task`.
        kind: `OUT`, `ERR` or `EXIT`.
        data: A piece of the output, or for `EXIT` the exit code of `join` in decimal digits.
    """

    rank: int
    kind: int
    data: bytes

    def encode(self) -> bytes:
        """Return the frame as the line '@gradkv RANK KIND DATA', with the data in base64."""
        return b"@gradkv %d %d %s\n" % (self.rank, self.kind, base64.b64encode(self.data))


def split_frame(line: bytes) -> tuple[bytes, OutputFrame | None]:
    """Split `line` into its leading text and the frame with which it ends, which is None if there is none."""
    match = _FRAME.search(line)
    if not match:
        return line, None
    return line[: match.start()], OutputFrame(int(match[1]), int(match[2]), base64.b64decode(match[3]))
