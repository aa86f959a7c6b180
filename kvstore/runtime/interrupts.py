"""Defers Ctrl-C until a critical section is complete. Waits for other processes within it can still be interrupted.

with held():                     # Ctrl-C is raised at the end of this block, of the outermost if there are several
    for chunk in chunks:
        with interruptible():    # here it is raised at once
            wait_for_room()
        send(encode(chunk))
"""

from __future__ import annotations

import contextlib
import functools
import sys
import threading
import traceback
from _signal import getsignal, signal  # the wrappers in `signal` make enums, which takes longer than some pulls
from collections.abc import Callable, Iterator
from signal import SIGINT
from types import FrameType, TracebackType
from typing import Any


class _Held:
    """Stands in for the program's handler of SIGINT. What that raises is kept until the block ends."""

    def __init__(self, handler: Callable[[int, FrameType | None], Any]) -> None:
        self.handler = handler
        self.waiting = False
        self.error: BaseException | None = None

    def __call__(self, number: int, frame: FrameType | None) -> None:
        try:
            self.handler(number, frame)
        except BaseException as error:
            if self.waiting:
                raise
            self.error = error

    def __enter__(self) -> None:
        signal(SIGINT, self)
        _holds.append(self)

    def __exit__(self, *_: object) -> None:
        _holds.clear()
        signal(SIGINT, self.handler)
        if self.error is not None:
            raise self.take_error()

    def take_error(self) -> BaseException:
        """Return the deferred error and forget it: kept here, it would form a cycle with its traceback."""
        error = self.error
        self.error = None
        assert error is not None
        return error


_holds: list[_Held] = []  # at most one: the main thread's outermost `held` block


def held() -> contextlib.AbstractContextManager[None]:
    """Defer Ctrl-C until the end of this block. Does nothing outside the main thread."""
    if _holds or threading.current_thread() is not threading.main_thread():
        return contextlib.nullcontext()
    handler = getsignal(SIGINT)
    return _Held(handler) if callable(handler) else contextlib.nullcontext()


@contextlib.contextmanager
def interruptible() -> Iterator[None]:
    """Let Ctrl-C interrupt this part of a `held` block. One that was already deferred is raised on entry."""
    hold = _current()
    if hold is None:
        yield
        return
    within = hold.waiting
    try:
        hold.waiting = True
        if hold.error is not None:
            raise hold.take_error()
        yield
    finally:
        hold.waiting = within


def postpone(error: BaseException) -> None:
    """Defer an exception that interrupted a wait until the `held` block ends. Outside such a block, raise it now."""
    hold = _current()
    if hold is None:
        raise error
    hold.error = error


def count_as_uncaught(interrupt: KeyboardInterrupt) -> None:
    """For a framework that turns Ctrl-C into `sys.exit`. A store would then wait for its servers, which may be gone."""
    sys.last_value = interrupt  # the interpreter sets it for an uncaught exception, and `AtExit` reads it


@functools.cache
def report_briefly() -> None:
    """Let a Ctrl-C that ends the program print one line, in place of a traceback from each worker of the job."""
    usual = sys.excepthook

    def report(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        if kind is KeyboardInterrupt and (frames := traceback.extract_tb(trace)):
            script = getattr(sys.modules["__main__"], "__file__", "<string>")  # the latter under python -c
            place = next((frame for frame in reversed(frames) if frame.filename == script), frames[-1])
            sys.stderr.write(f"interrupted at {place.filename}, line {place.lineno}\n")
        else:
            usual(kind, error, trace)

    sys.excepthook = report


def _current() -> _Held | None:
    return _holds[0] if _holds and threading.current_thread() is threading.main_thread() else None
