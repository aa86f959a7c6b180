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

_WHOLE_PIPE = 1 << 20  # bytes; by default, no pipe holds more


@contextmanager
def piped_log_files() -> Iterator[None]:
    """Within the block, standard output and error are pipes if they were files. A program must not `exec` there."""
    files = [descriptor for descriptor in (1, 2) if _is_file(descriptor)]
    with ExitStack() as stack:
        if len(files) == 2 and os.path.sameopenfile(1, 2):
            stack.enter_context(_piped(files))  # one pipe keeps their lines in order
        else:
            for descriptor in files:
                stack.enter_context(_piped([descriptor]))
        yield


def _is_file(descriptor: int) -> bool:
    """Pipes, sockets and terminals have a reader, whose end is meant to end the job."""
    try:
        mode = os.fstat(descriptor).st_mode
    except OSError:
        return False
    return stat.S_ISREG(mode) or (stat.S_ISCHR(mode) and not os.isatty(descriptor))


@contextmanager
def _piped(descriptors: Sequence[int]) -> Iterator[None]:
    _flush()
    file, (reading, writing), (ended, end) = os.dup(descriptors[0]), os.pipe(), os.pipe()
    thread = threading.Thread(target=_copy, args=(reading, Sink(file), ended), name="log file", daemon=True)
    thread.start()
    for descriptor in descriptors:
        os.dup2(writing, descriptor)
    try:
        yield
    finally:
        _flush()
        for descriptor in descriptors:
            os.dup2(file, descriptor)
        os.write(end, b"\0")  # the pipe's own end may never come: a process that has left the job may hold it
        thread.join()
        for descriptor in (file, reading, writing, ended, end):
            os.close(descriptor)


def _copy(reading: int, sink: Sink, ended: int) -> None:
    ready: list[int] = []
    while ended not in ready:
        ready = select.select([reading, ended], [], [])[0]
        if reading in ready:
            sink.write(os.read(reading, _WHOLE_PIPE))


def _flush() -> None:
    for stream in filter(None, (sys.stdout, sys.stderr)):
        with suppress(OSError, ValueError):
            stream.flush()
