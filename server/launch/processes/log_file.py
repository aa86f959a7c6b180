"""Keeps a log file that cannot be written, as on a full disk, from ending a job.

A failed write raises in whatever process makes it, and a failed flush at exit changes Python's exit code to 120. So no
process of a job writes to such a file itself. They inherit a pipe in its place, which a thread copies to a `Sink`.
"""

from __future__ import annotations

import os
import select
import stat
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress

from kvstore.server.launch.processes.output import Sink

_WHOLE_PIPE = 1 << 20
"""The bytes to read from a pipe at once. By default, no pipe holds more."""


@contextmanager
def piped_log_files() -> Iterator[None]:
    """Within the block, replace stdout and stderr, if they are files, by pipes that a thread copies to them.

    The process must not call `exec` within the block.
    """
    files = [descriptor for descriptor in (1, 2) if _is_file(descriptor)]
    with ExitStack() as stack:
        if len(files) == 2 and os.path.sameopenfile(1, 2):
            stack.enter_context(_piped(files))  # One pipe keeps their lines in order.
        else:
            for descriptor in files:
                stack.enter_context(_piped([descriptor]))
        yield


def _is_file(descriptor: int) -> bool:
    """Return whether `descriptor` is a regular file, or a character device other than a terminal.

    Pipes, sockets and terminals do not count: they have a reader, whose exit is meant to end the job.
    """
    try:
        mode = os.fstat(descriptor).st_mode
    except OSError:
        return False
    return stat.S_ISREG(mode) or (stat.S_ISCHR(mode) and not os.isatty(descriptor))


@contextmanager
def _piped(descriptors: Sequence[int]) -> Iterator[None]:
    """Within the block, point `descriptors` at one pipe, which a thread copies to the file that they shared.

    At the end, the descriptors are restored and the remaining output is copied.
    """
    _flush()

    # Keep a descriptor of the file for the thread. The second pipe only tells the thread to stop.
    file = os.dup(descriptors[0])
    (reading, writing) = os.pipe()
    (stop_reading, stop_writing) = os.pipe()
    thread = threading.Thread(target=_copy, args=(reading, Sink(file), stop_reading), name="log file", daemon=True)
    thread.start()
    for descriptor in descriptors:
        os.dup2(writing, descriptor)

    try:
        yield
    finally:
        _flush()
        for descriptor in descriptors:
            os.dup2(file, descriptor)

        # Stop the thread explicitly. End of file may never come, since a process that has left the job may hold the
        # pipe.
        os.write(stop_writing, b"\0")
        thread.join()
        for descriptor in (file, reading, writing, stop_reading, stop_writing):
            os.close(descriptor)


def _copy(reading: int, sink: Sink, stop_reading: int) -> None:
    """Copy from the pipe `reading` to `sink` until the pipe `stop_reading` becomes readable. Runs on its own thread."""
    ready: list[int] = []
    while stop_reading not in ready:
        ready = select.select([reading, stop_reading], [], [])[0]
        if reading in ready:
            sink.write(os.read(reading, _WHOLE_PIPE))


def _flush() -> None:
    """Flush `sys.stdout` and `sys.stderr`, ignoring errors."""
    for stream in filter(None, (sys.stdout, sys.stderr)):
        with suppress(OSError, ValueError):
            stream.flush()
