"""What a server and a scheduler set up for their process: signals that end it in good order, and glibc's malloc.

libzmq allocates every incoming message. By default glibc maps a large one afresh and gives it back when freed: the page
faults cost more than copying the data. Keeping the memory costs some megabytes and saves them.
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

STOPPED = 128  # added to the number of the signal that ended a process before the job was over, as shells do
FLUSH = 2.0  # seconds for the last messages to leave at the end

_MALLOC = {
    "MALLOC_MMAP_THRESHOLD_": (-3, 32 << 20),  # the most that older releases of glibc accept
    "MALLOC_TRIM_THRESHOLD_": (-1, 512 << 20),
    "MALLOC_TOP_PAD_": (-2, 64 << 20),
    "MALLOC_ARENA_MAX": (-8, 1),
}
"""Each setting's variable, its number for mallopt(3), and its value."""
MALLOC_ENVIRONMENT = {variable: str(value) for variable, (_, value) in _MALLOC.items()}
"""The same for the environment of a child process, where it holds from the first allocation."""


@contextmanager
def caught_signals(wake: Callable[[], object] = lambda: None) -> Iterator[list[int]]:
    """Put signals that ask this process to end into the list instead, and call `wake` after each.

    Outside the main thread nothing is caught. SIGHUP stays ignored where it was (nohup). SIGUSR1 and SIGUSR2 do
    nothing: `sbatch --signal` sends them to all processes of a job, to warn the workers of its time limit.
    """
    caught: list[int] = []

    def catch(number: int, frame: FrameType | None) -> None:
        caught.append(number)
        wake()

    before: dict[int, Any] = {}
    try:
        with suppress(ValueError):  # not the main thread
            for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
                if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:
                    before[number] = signal.signal(number, catch)
            for number in (signal.SIGUSR1, signal.SIGUSR2):
                if signal.getsignal(number) == signal.SIG_DFL:
                    before[number] = signal.signal(number, lambda *_: None)  # workers would inherit SIG_IGN
        yield caught
    finally:
        for known, handler in before.items():
            signal.signal(known, handler)


@contextmanager
def lasting_imports() -> Iterator[None]:
    """Hide the block's imports, and all before them, from the garbage collector: it would search them in vain."""
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


def release_memory() -> None:
    """Give the system back what malloc has kept, such as the memory in which a flood of messages waited to be read."""
    with suppress(OSError, AttributeError):  # another C library
        ctypes.CDLL(None).malloc_trim(0)


def tune_malloc() -> bool:
    """Apply the settings to this process; call before any thread starts. Returns True if glibc took them."""
    if not sys.platform.startswith("linux"):
        return False
    try:
        mallopt = ctypes.CDLL(None).mallopt
    except (OSError, AttributeError):  # another C library
        return False
    taken = [mallopt(*setting) == 1 for setting in _MALLOC.values()]  # each of them, also after a refusal
    return all(taken)
