"""Process-wide setup for a server or a scheduler: signal handling, garbage collection and glibc's malloc.

libzmq allocates every incoming message. By default glibc maps new memory for a large message and unmaps it when it is
freed, and the resulting page faults cost more than copying the data. Keeping that memory avoids them, for a few
megabytes.
"""

from __future__ import annotations

import ctypes
import gc
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Any

SIGNAL_EXIT_BASE = 128
"""The exit code of a process that a signal ends before the job is over is this plus the signal, as in shells."""
FLUSH_SECONDS = 2.0
"""The time in seconds that an exiting process allows for its last messages to be sent."""

_MALLOC = {
    "MALLOC_MMAP_THRESHOLD_": (-3, 32 << 20),  # The maximum that older releases of glibc accept.
    "MALLOC_TRIM_THRESHOLD_": (-1, 512 << 20),
    "MALLOC_TOP_PAD_": (-2, 64 << 20),
    "MALLOC_ARENA_MAX": (-8, 1),
}
"""The malloc settings by environment variable, each as its parameter number for mallopt(3) and its value."""
MALLOC_ENVIRONMENT = {variable: str(value) for variable, (_, value) in _MALLOC.items()}
"""The malloc settings as environment variables, which apply to a child process from its first allocation."""


@contextmanager
def caught_signals(wake: Callable[[], object] = lambda: None) -> Iterator[list[int]]:
    """Catch SIGINT, SIGTERM and SIGHUP within the block, and yield the list to which their numbers are appended.

    `wake` is called after each signal. Outside the main thread nothing is caught. SIGHUP stays ignored if it was, as
    under nohup. SIGUSR1 and SIGUSR2 are made harmless, because `sbatch --signal` sends them to all processes of a job
    to warn the workers of its time limit. The previous handlers are restored at the end.
    """
    caught: list[int] = []

    def catch(number: int, frame: FrameType | None) -> None:
        """Append the signal's number to `caught`, and call `wake`."""
        caught.append(number)
        wake()

    old_handlers: dict[int, Any] = {}
    try:
        with suppress(ValueError):  # `signal.signal` raises this outside the main thread.
            for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
                if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:
                    old_handlers[number] = signal.signal(number, catch)
            for number in (signal.SIGUSR1, signal.SIGUSR2):
                if signal.getsignal(number) == signal.SIG_DFL:
                    old_handlers[number] = signal.signal(
                        number, lambda *_: None
                    )  # Not SIG_IGN, which workers would inherit.
        yield caught
    finally:
        for signal_number, handler in old_handlers.items():
            signal.signal(signal_number, handler)


@contextmanager
def imports_without_gc() -> Iterator[None]:
    """Pause garbage collection during the block's imports, and then exempt all existing objects from it.

    Imported modules live as long as the process, so scanning them for garbage is wasted time.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


def release_memory() -> None:
    """Return malloc's free memory to the system, such as the memory in which a flood of messages was queued.

    This calls glibc's `malloc_trim`, and does nothing with another C library. It runs no garbage collection.
    """
    with suppress(OSError, AttributeError):  # Only glibc has `malloc_trim`.
        ctypes.CDLL(None).malloc_trim(0)


def tune_malloc() -> bool:
    """Apply the `_MALLOC` settings to this process, and return whether glibc accepted all of them.

    Call this before any thread starts. Without glibc it does nothing and returns False.
    """
    if not sys.platform.startswith("linux"):
        return False
    try:
        mallopt = ctypes.CDLL(None).mallopt
    except OSError, AttributeError:  # The C library is not glibc.
        return False

    # Build a list, so that every setting is tried even after one is rejected.
    accepted = [mallopt(*setting) == 1 for setting in _MALLOC.values()]
    return all(accepted)
