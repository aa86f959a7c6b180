"""The program that ssh starts on a host. It runs `remote_join.py` for each `SshTask`, and sends the output as frames.

It exits when the launcher hangs up or its heartbeats stop, and its workers end with it.
"""

from __future__ import annotations

import json
import os
import select
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import IO

from kvstore import __version__
from kvstore.server.launch.ssh.frames import ERR, EXIT, MAX_FRAME_DATA_BYTES, OUT, OutputFrame
from kvstore.server.launch.ssh.login import READY, SSH_FAILED, SshTask
from kvstore.server.process import caught_signals

SIGNAL_LAG = 0.5
"""Seconds by which the SIGTERM of a host's shutdown may reach this process later than sshd."""
_SENDING = threading.Lock()
"""The lock that keeps the frames of different threads from interleaving on stdout."""


def main() -> None:
    """Report readiness, and start a `join` for each task on stdin, until the launcher hangs up or falls silent.

    If this process has caught a signal by then, it waits for the workers' grace period before returning.
    """
    # A signal to all processes of the host is meant for each `join`, whose last output must still pass through here.
    with caught_signals() as caught:
        _send(f"{READY}{__version__}\n".encode())

        # Heartbeats are empty lines. They begin after the first task, so there is no timeout before it.
        joins: list[threading.Thread] = []
        task = None
        unread = b""
        while data := _receive(task.silence_limit if task else None):
            *lines, unread = (unread + data).split(b"\n")
            for line in filter(None, lines):
                task = SshTask(**json.loads(line))
                joins.append(_in_thread(_run_join, task))

        # The launcher is gone. Wait briefly, in case the signal of a shutdown is still to arrive.
        _wait(joins, SIGNAL_LAG)
        if caught and task:  # The shutdown has ended sshd too, but the workers may be saving.
            _wait(joins, task.grace)


def _receive(seconds: float | None) -> bytes:
    """Return the launcher's next bytes from stdin, or b"" if it has hung up or is silent for `seconds`."""
    with suppress(OSError):
        if select.select([0], [], [], seconds)[0]:
            return os.read(0, 1 << 16)
    return b""


def _send(data: bytes) -> None:
    """Write `data` to the launcher on stdout, from any thread.

    If the connection is gone, the data is dropped, so that a worker can still print.
    """
    with _SENDING, suppress(OSError):
        while data:
            data = data[os.write(1, data) :]


def _run_join(task: SshTask) -> None:
    """Run `remote_join.py` for `task` until it exits, and send its output and its exit code as frames.

    It starts a subprocess, writes the task to its stdin, and blocks until it exits. If the process cannot be started,
    an error message and exit code 1 are sent instead.
    """
    try:
        process = subprocess.Popen(
            [sys.executable, "-m", "kvstore.server.launch.ssh.remote_join"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
    except OSError as error:
        _send(OutputFrame(task.rank, ERR, f"gradkv: cannot start a process: {error}\n".encode()).encode())
        _send(OutputFrame(task.rank, EXIT, b"1").encode())
        return

    assert process.stdin is not None
    copiers = [_in_thread(_copy, process.stdout, task.rank, OUT), _in_thread(_copy, process.stderr, task.rank, ERR)]
    with suppress(OSError):  # The process may have exited already.
        process.stdin.write(task.encode())
        process.stdin.flush()

    # Send the exit code only after all of the output.
    for copier in copiers:
        copier.join()
    _send(OutputFrame(task.rank, EXIT, b"%d" % process.wait()).encode())
    with suppress(OSError):
        process.stdin.close()  # Only here, since `remote_join` takes it for the launcher's end.


def _copy(stream: IO[bytes], rank: int, kind: int) -> None:
    """Send all data from `stream` to the launcher as frames of this `rank` and `kind`, and close the stream."""
    with stream:
        while data := os.read(stream.fileno(), MAX_FRAME_DATA_BYTES):
            _send(OutputFrame(rank, kind, data).encode())


def _in_thread(function: Callable[..., None], *arguments: object) -> threading.Thread:
    """Start `function(*arguments)` on a daemon thread, and return the thread.

    Output may block on a slow reader, and the main thread must read the heartbeats meanwhile.
    """
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


def _wait(threads: list[threading.Thread], seconds: float) -> None:
    """Wait for all `threads` to end, for at most `seconds` in total."""
    deadline = time.monotonic() + seconds
    for thread in threads:
        thread.join(max(deadline - time.monotonic(), 0.0))


if __name__ == "__main__":
    main()
    os._exit(SSH_FAILED)
