"""Merges the output of many processes on one terminal, as whole lines that are prefixed with the writer's name."""

from __future__ import annotations

import errno
import os
import re
import select
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from kvstore.shared_types import Role

MAX_LINE_BYTES = 1 << 16
"""The maximum bytes of a line. A longer line is shown in pieces of this size, each with its own prefix."""

REDRAW = 1.0
"""The minimum seconds between two shown states of a progress bar, which redraws its line by carriage returns."""
REDRAW_IN_FILE = 30.0
"""The minimum seconds between two shown states of a progress bar outside a terminal, where each takes a line."""

_WRITE_POLL_SECONDS = 0.25
"""Seconds to wait for a slow reader before checking again for an interruption."""

# The escape sequences that erase the rest of the line, turn line wrapping off, and turn it on.
_ERASE = b"\x1b[K"
_NO_WRAP = b"\x1b[?7l"
_WRAP = b"\x1b[?7h"
_UP = b"\x1b[A"
_MOVE_DOWN = re.compile(rb"(\r(?: +|[^\r\n]*\x1b\[A))[\r\n]*\n")
"""Matches newlines after an erased or nested bar, which end no line.

tqdm moves down to a nested bar by newlines, and returns by `_UP`.
"""
_UNFINISHED = rb"(?P<bar>\r[^\r\n]* \d\d?%\|[^\r\n]*\] *)(?P<down>[\r\n]{0,99}\n)"
"""Matches an unfinished progress bar and the newlines after it.

Those either close the bar or lead to a nested bar, and only the output after them shows which.
"""
_BEFORE_NESTED = re.compile(_UNFINISHED + rb"(?=\r[^\r\n]*?\r?(?P<up>(?:\x1b\[A)+))")
"""Matches an unfinished bar whose newlines are followed by a nested bar."""
_UNDECIDED = re.compile(_UNFINISHED + rb"(?:\r(?:(?!\x1b\[A)[^\r\n]){0,4096}\r?(?:\x1b\[?)?)?\Z")
"""Matches an unfinished bar at the end of the output, where the meaning of its newlines is not yet known."""
_COLOURS = (36, 33, 32, 35, 34, 96, 93, 92, 95, 94)
"""The ANSI color codes that the prefixes of workers and servers take in turn."""


def name(role: Role, rank: int) -> str:
    """Return a process's name, such as 'worker 0' or 'server 1'. The scheduler's has no rank."""
    return str(role) if role is Role.SCHEDULER else f"{role} {rank}"


class ProcessSlot(NamedTuple):
    """The role and rank that identify one process of a launch. It prints as 'worker 0' or 'scheduler'."""

    role: Role
    rank: int

    def __str__(self) -> str:
        return name(self.role, self.rank)


def counted(count: int, what: str) -> str:
    """Return `count` with the noun `what` in the singular or plural, as in '1 worker' or '2 workers'."""
    return f"{count} {what}" + ("" if count == 1 else "s")


def prefix(process: ProcessSlot, *, colour: bool) -> bytes:
    """Return the prefix of a process's output lines, such as b'worker 0 | ', optionally in the process's colour."""
    text = f"{process} | "
    (role, rank) = process
    if not colour:
        return text.encode()

    # The scheduler is gray (90). Servers start halfway through the colors, so that they differ from workers.
    code = 90 if role is Role.SCHEDULER else _COLOURS[(rank + 5 * (role is Role.SERVER)) % len(_COLOURS)]
    return f"\x1b[{code}m{text}\x1b[0m".encode()


@dataclass
class LinePrefixer:
    """Splits one process's output stream into prefixed lines, and limits how often progress bars are shown.

    Bytes are passed on as they are, whether or not they are text. With `in_place`, which is for a terminal, a line that
    redraws itself is overwritten by the next output.
    """

    prefix: bytes
    in_place: bool = False
    _rest: bytes = b""
    """The incomplete last line."""
    _undecided: bytes = b""
    """The output after an unfinished bar, held back until it is known whether a nested bar follows."""
    _drawn: float = float("-inf")
    """The time at which a progress bar was last shown."""

    def feed(self, data: bytes, now: float) -> bytes:
        """Add `data` to the stream, and return the bytes to display: each completed line, with prefix and newline.

        The current state of a progress bar is appended if it is due. `now` is in monotonic seconds.
        """
        # Remove tqdm's moves between nested bars, and hold back newlines that may yet turn out to be such moves.
        text = _BEFORE_NESTED.sub(_without_moves, _MOVE_DOWN.sub(rb"\1\r", self._rest + self._undecided + data))
        decided_end = match.end("bar") if (match := _UNDECIDED.search(text)) else len(text)
        self._undecided = text[decided_end:]

        # Take the complete lines. An incomplete one is shown in pieces once it is too long.
        *complete_lines, self._rest = text[:decided_end].split(b"\n")
        shown = [piece for line in complete_lines for piece in self._line(line)]
        while len(self._rest) > MAX_LINE_BYTES:
            shown.append(self._rest[:MAX_LINE_BYTES])
            self._rest = self._rest[MAX_LINE_BYTES:]

        # A file gets the progress bar as a line of its own, and a terminal gets it in place.
        if not self.in_place:
            return self._prefixed(shown + self._redrawn(now))
        if shown:
            self._drawn = float("-inf")  # These lines overwrite the bar.
        return self._prefixed(shown) + self._in_place(now)

    def flush(self) -> bytes:
        """Return the output that was held back, as prefixed lines, and clear the buffers.

        Empty lines are dropped, a progress bar shows only its last state, and the last line gets a newline.
        """
        rest = self._rest + self._undecided
        self._rest = b""
        self._undecided = b""
        return self._prefixed([piece for line in rest.split(b"\n") if line for piece in self._line(line)])

    def _line(self, line: bytes) -> list[bytes]:
        """Return the final state of a line that may redraw itself, in pieces of at most `MAX_LINE_BYTES`."""
        line = _last_state(line)
        return [line[start : start + MAX_LINE_BYTES] for start in range(0, len(line), MAX_LINE_BYTES)] or [b""]

    def _in_place(self, now: float) -> bytes:
        """Return the bytes that draw a progress bar's latest state on a terminal, at most every `REDRAW` seconds.

        Return b"" if there is no bar or it is not due. Earlier states are discarded. The state is shown even if it may
        be incomplete, because the next one can be a long step away.
        """
        # Keep only the bar's latest state, which begins at the last carriage return that has text after it.
        self._rest = self._rest[max(self._rest.rstrip(b"\r").rfind(b"\r"), 0) :]
        state = _last_state(self._rest)
        if b"\r" not in self._rest or not state.strip() or now - self._drawn < REDRAW:
            return b""
        self._drawn = now
        return _NO_WRAP + self.prefix + state + _ERASE + _WRAP + b"\r"

    def _redrawn(self, now: float) -> list[bytes]:
        """Return a progress bar's last complete state as one line, at most every `REDRAW_IN_FILE` seconds.

        The list is empty if there is no bar or it is not due. Complete states are discarded either way.
        """
        # Carriage returns at the end stay with their text: they may be part of a line end.
        start = max(self._rest.rstrip(b"\r").rfind(b"\r"), 0)
        state = _last_state(self._rest[:start])
        self._rest = self._rest[start:]

        if not state.strip() or now - self._drawn < REDRAW_IN_FILE:
            return []
        self._drawn = now
        return [state]

    def _prefixed(self, lines: list[bytes]) -> bytes:
        """Join `lines` with a prefix and a newline each. With `in_place`, each first erases the terminal's line."""
        return b"".join(_ERASE * self.in_place + self.prefix + line + b"\n" for line in lines)


def _without_moves(match: re.Match[bytes]) -> bytes:
    """Return the bar of a `_BEFORE_NESTED` match, with only the newlines that no `_UP` cancels."""
    return match["bar"] + b"\n" * (match["down"].count(b"\n") - match["up"].count(_UP))


def _last_state(line: bytes) -> bytes:
    """Return the last non-empty text between the carriage returns or cursor-up sequences of `line`."""
    return line.replace(_UP, b"\r").rstrip(b"\r").rpartition(b"\r")[2]


class Sink:
    """An output file descriptor, written in pieces that cannot block, so that a stalled reader can be abandoned.

    A file that cannot be written, as on a full disk, loses output until it can be written again. It never becomes
    `broken`.

    Attributes:
        broken: Whether the reader is gone or was abandoned, so that nothing more is written.
        interrupted: Called while the reader is slow. It returns True to stop waiting for the reader.
    """

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self.broken = False
        self.interrupted: Callable[[], bool] = lambda: False
        self._lost = 0
        """The number of bytes that were dropped since the file last accepted any."""
        self._reason = ""  # Why the file has refused output.

    @property
    def colour(self) -> bool:
        """Whether the output is a terminal, and the user has not asked for plain text with NO_COLOR."""
        return os.isatty(self.descriptor) and not os.environ.get("NO_COLOR")

    def write(self, data: bytes) -> None:
        """Write all of `data`, waiting for a slow reader. Drop the rest if the reader is gone, or on `interrupted`.

        Write errors are not raised. Bytes that a file or a full disk refuses are dropped and counted.

        If a file has refused earlier output, a notice with the number of missing bytes is written first.
        """
        # If the notice cannot be written either, `data` is lost as well.
        if self._lost and data:
            notice = f"\ngradkv: {self._lost} bytes of output are missing here: {self._reason}\n"
            if self._write(notice.encode()):
                self._lost += len(data)
                return
        if data:
            self._lost = self._write(data)

    def _write(self, data: bytes) -> int:
        """Write `data` in pieces, and return the number of bytes that a file or a full disk has refused.

        Any other error marks the sink as `broken`, and the result is then 0.
        """
        view = memoryview(data)
        while view and not self.broken and self._writable():
            try:
                view = view[os.write(self.descriptor, view[: select.PIPE_BUF]) :]
            except BlockingIOError:
                continue
            except OSError as error:
                if error.errno == errno.ENOSPC or os.path.isfile(self.descriptor):  # noqa: PTH113 (no path)
                    self._reason = os.strerror(error.errno or errno.EIO)
                    return len(view)
                self.broken = True
        return 0

    def _writable(self) -> bool:
        """Block until the descriptor is writable. On `interrupted`, mark the sink as broken and return False."""
        # A writable pipe accepts PIPE_BUF bytes without blocking.
        while not select.select([], [self.descriptor], [], _WRITE_POLL_SECONDS)[1]:
            if self.interrupted():
                self.broken = True
                return False
        return True
