"""Output of many processes on one terminal: whole lines, each under the name of who wrote it."""

from __future__ import annotations

import errno
import os
import re
import select
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from kvstore.shared_types import Role

LONGEST = 1 << 16
"""Bytes of a line; a longer one is shown in pieces of this size, each under its own prefix."""

REDRAW = 1.0  # seconds between two shown states of a line that redraws itself by carriage returns (progress bars)
REDRAW_IN_FILE = 30.0  # the same where each state takes a line

_PATIENCE = 0.25  # seconds a slow reader gets at a time
_ERASE, _NO_WRAP, _WRAP = b"\x1b[K", b"\x1b[?7l", b"\x1b[?7h"  # the first erases the rest of the line
_UP = b"\x1b[A"
_MOVE_DOWN = re.compile(rb"(\r(?: +|[^\r\n]*\x1b\[A))[\r\n]*\n")
"""tqdm reaches a nested bar by newlines, and returns by `_UP`. After an erased or nested bar, they end no line."""
_UNFINISHED = rb"(?P<bar>\r[^\r\n]* \d\d?%\|[^\r\n]*\] *)(?P<down>[\r\n]{0,99}\n)"
"""Newlines after an unfinished bar either close it or lead to a nested bar. Only the output after them tells which."""
_BEFORE_NESTED = re.compile(_UNFINISHED + rb"(?=\r[^\r\n]*?\r?(?P<up>(?:\x1b\[A)+))")
_UNDECIDED = re.compile(_UNFINISHED + rb"(?:\r(?:(?!\x1b\[A)[^\r\n]){0,4096}\r?(?:\x1b\[?)?)?\Z")
_COLOURS = (36, 33, 32, 35, 34, 96, 93, 92, 95, 94)


def name(role: Role, rank: int) -> str:
    """Return 'worker 0', 'server 1' or, as there is only one, 'scheduler'."""
    return str(role) if role is Role.SCHEDULER else f"{role} {rank}"


class Process(NamedTuple):
    """One process of a launch. It prints as its `name`."""

    role: Role
    rank: int

    def __str__(self) -> str:
        return name(self.role, self.rank)


def counted(count: int, what: str) -> str:
    """Return '1 worker', '2 workers'."""
    return f"{count} {what}" + ("" if count == 1 else "s")


def prefix(process: Process, *, colour: bool) -> bytes:
    """Return 'worker 0 | ', on terminals in a colour of its own."""
    text, (role, rank) = f"{process} | ", process
    if not colour:
        return text.encode()
    code = 90 if role is Role.SCHEDULER else _COLOURS[(rank + 5 * (role is Role.SERVER)) % len(_COLOURS)]
    return f"\x1b[{code}m{text}\x1b[0m".encode()


@dataclass
class Lines:
    """Cuts one stream into prefixed lines. Bytes are passed on as they are, text or not.

    With `in_place`, for a terminal, a line that redraws itself is overwritten by whatever is shown next.
    """

    prefix: bytes
    in_place: bool = False
    _rest: bytes = b""
    _undecided: bytes = b""
    _drawn: float = float("-inf")

    def feed(self, data: bytes, now: float) -> bytes:
        """Return the lines that `data` completes, prefixed, each ending in a newline. `now`: seconds, monotonic."""
        text = _BEFORE_NESTED.sub(_without_moves, _MOVE_DOWN.sub(rb"\1\r", self._rest + self._undecided + data))
        end = match.end("bar") if (match := _UNDECIDED.search(text)) else len(text)
        self._undecided = text[end:]
        *complete, self._rest = text[:end].split(b"\n")
        shown = [piece for line in complete for piece in self._line(line)]
        while len(self._rest) > LONGEST:
            shown.append(self._rest[:LONGEST])
            self._rest = self._rest[LONGEST:]
        if not self.in_place:
            return self._prefixed(shown + self._redrawn(now))
        if shown:
            self._drawn = float("-inf")  # these lines overwrite the bar
        return self._prefixed(shown) + self._in_place(now)

    def flush(self) -> bytes:
        """Return the output that was held back. Its last line gets a newline if it has none."""
        rest = self._rest + self._undecided
        self._rest = b""
        self._undecided = b""
        return self._prefixed([piece for line in rest.split(b"\n") if line for piece in self._line(line)])

    def _line(self, line: bytes) -> list[bytes]:
        # Of a line that redraws itself, keep only the final state.
        line = _last_state(line)
        return [line[start : start + LONGEST] for start in range(0, len(line), LONGEST)] or [b""]

    def _in_place(self, now: float) -> bytes:
        """Return a bar's latest state, even if more of it may follow: the next one can be a long step away."""
        self._rest = self._rest[max(self._rest.rstrip(b"\r").rfind(b"\r"), 0) :]
        state = _last_state(self._rest)
        if b"\r" not in self._rest or not state.strip() or now - self._drawn < REDRAW:
            return b""
        self._drawn = now
        return _NO_WRAP + self.prefix + state + _ERASE + _WRAP + b"\r"

    def _redrawn(self, now: float) -> list[bytes]:
        # Carriage returns at the end stay with their text: they may be part of a line end.
        start = max(self._rest.rstrip(b"\r").rfind(b"\r"), 0)
        state = _last_state(self._rest[:start])
        self._rest = self._rest[start:]
        if not state.strip() or now - self._drawn < REDRAW_IN_FILE:
            return []
        self._drawn = now
        return [state]

    def _prefixed(self, lines: list[bytes]) -> bytes:
        return b"".join(_ERASE * self.in_place + self.prefix + line + b"\n" for line in lines)


def _without_moves(match: re.Match[bytes]) -> bytes:
    """Return a bar with those of its newlines that no `_UP` takes back."""
    return match["bar"] + b"\n" * (match["down"].count(b"\n") - match["up"].count(_UP))


def _last_state(line: bytes) -> bytes:
    return line.replace(_UP, b"\r").rstrip(b"\r").rpartition(b"\r")[2]


class Sink:
    """Writes to a file descriptor in pieces that cannot block, so that a reader who stopped reading stops nothing else.

    A file that cannot be written, as on a full disk, loses output until it can again. It is never `broken`.

    `broken`: nothing more is written. `interrupted`: asked while the reader is slow; true means not to wait for it.
    """

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self.broken = False
        self.interrupted: Callable[[], bool] = lambda: False
        self._lost = 0
        """Bytes that were dropped since the file last took any."""
        self._reason = ""

    @property
    def colour(self) -> bool:
        """Whether a terminal reads this, and nobody asked for plain text (NO_COLOR)."""
        return os.isatty(self.descriptor) and not os.environ.get("NO_COLOR")

    def write(self, data: bytes) -> None:
        """Write all, waiting for a slow reader; drop what is left if it is gone, or `interrupted`."""
        if self._lost and data:
            notice = f"\ngradkv: {self._lost} bytes of output are missing here: {self._reason}\n"
            if self._write(notice.encode()):
                self._lost += len(data)
                return
        if data:
            self._lost = self._write(data)

    def _write(self, data: bytes) -> int:
        """Return the number of bytes that a file has refused."""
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
        # A writable pipe takes PIPE_BUF bytes at once.
        while not select.select([], [self.descriptor], [], _PATIENCE)[1]:
            if self.interrupted():
                self.broken = True
                return False
        return True
