"""Defers Ctrl-C until a critical section is complete. Waits for other processes within it can still be interrupted.

with defer_interrupts():         # Ctrl-C is raised at the end of this block, of the outermost if there are several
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
from _signal import getsignal, signal  # The wrappers in `signal` make enums, which takes longer than some pulls.
from collections.abc import Callable, Iterator
from signal import SIGINT
from types import FrameType, TracebackType
from typing import Any


class _Held:
    """A context manager that wraps the program's SIGINT handler, and defers its exception until the block ends.

    While `waiting` is set, inside `interruptible`, the exception is raised at once.
    """

    def __init__(self, handler: Callable[[int, FrameType | None], Any]) -> None:
        """Keep the program's `handler`, with no deferred error. Nothing is installed until the block is entered."""
        self.handler = handler
        self.waiting = False
        self.error: BaseException | None = None

    def __call__(self, number: int, frame: FrameType | None) -> None:
        """Run the program's handler, and keep its exception for later unless the block is `waiting`."""
        try:
            self.handler(number, frame)
        except BaseException as error:
            if self.waiting:
                raise
            self.error = error

    def __enter__(self) -> None:
        """Install this object as the SIGINT handler, and record it as the active block."""
        signal(SIGINT, self)
        _holds.append(self)

    def __exit__(self, *_: object) -> None:
        """Restore the program's handler, and raise the deferred exception if there is one."""
        _holds.clear()
        signal(SIGINT, self.handler)
        if self.error is not None:
            raise self.take_error()

    def take_error(self) -> BaseException:
        """Return the deferred error and forget it, because it would form a reference cycle with its traceback."""
        error = self.error
        self.error = None
        assert error is not None
        return error


_holds: list[_Held] = []  # This has at most one item: the main thread's outermost `defer_interrupts` block.


def defer_interrupts() -> contextlib.AbstractContextManager[None]:
    """Return a context that defers Ctrl-C until its end. It does nothing if nested, or outside the main thread.

    The context wraps the current SIGINT handler. It also does nothing if that handler is not a Python callable.
    """
    if _holds or threading.current_thread() is not threading.main_thread():
        return contextlib.nullcontext()
    handler = getsignal(SIGINT)
    return _Held(handler) if callable(handler) else contextlib.nullcontext()


@contextlib.contextmanager
def interruptible() -> Iterator[None]:
    """Let Ctrl-C interrupt this part of a `defer_interrupts` block. A deferred one is raised on entry.

    Outside such a block, or outside the main thread, this does nothing.
    """
    hold = _current()
    if hold is None:
        yield
        return

    was_waiting = hold.waiting
    try:
        hold.waiting = True
        if hold.error is not None:
            raise hold.take_error()
        yield
    finally:
        hold.waiting = was_waiting


def postpone(error: BaseException) -> None:
    """Defer a wait's exception until the `defer_interrupts` block ends. Outside such a block, raise it now."""
    hold = _current()
    if hold is None:
        raise error
    hold.error = error


def count_as_uncaught(interrupt: KeyboardInterrupt) -> None:
    """Store `interrupt` in `sys.last_value` as if uncaught, for a framework that turns Ctrl-C into `sys.exit`.

    Otherwise a store would close cleanly at exit and wait for its servers, which may be gone.
    """
    sys.last_value = interrupt  # The interpreter sets this for an uncaught exception, and `AtExit` reads it.


@functools.cache
def report_briefly() -> None:
    """Install an exception hook that prints one line for an uncaught Ctrl-C, in place of each worker's traceback.

    Only the first call has an effect. Other exceptions go to the previous `sys.excepthook`.
    """
    previous_hook = sys.excepthook

    def report(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        """Print where the script was interrupted for a KeyboardInterrupt, and pass other errors to the usual hook."""
        if kind is KeyboardInterrupt and (frames := traceback.extract_tb(trace)):
            script = getattr(sys.modules["__main__"], "__file__", "<string>")  # It is "<string>" under `python -c`.

            # Name the innermost line of the user's script, or else the innermost frame.
            place = next((frame for frame in reversed(frames) if frame.filename == script), frames[-1])
            sys.stderr.write(f"interrupted at {place.filename}, line {place.lineno}\n")
        else:
            previous_hook(kind, error, trace)

    sys.excepthook = report


def _current() -> _Held | None:
    """Return the active `defer_interrupts` block, or None if there is none or this is not the main thread."""
    return _holds[0] if _holds and threading.current_thread() is threading.main_thread() else None
