"""The program that ssh starts on a host: runs `remote_join.py` for each `Task`, and sends their output as frames.

It exits when the launcher's heartbeats end or stop, and its workers end with it.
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
from kvstore.server.launch.ssh.frames import ERR, EXIT, LONGEST, OUT, Frame
from kvstore.server.launch.ssh.login import READY, SSH_FAILED, Task
from kvstore.server.process import caught_signals

SIGNAL_LAG = 0.5
"""Seconds by which the SIGTERM of a host's shutdown may reach this process later than sshd."""
_SENDING = threading.Lock()


def main() -> None:
    # A signal to all processes of the host is for each `join`, whose last output has yet to pass through here.
    with caught_signals() as caught:
        _send(f"{READY}{__version__}\n".encode())
        joins: list[threading.Thread] = []
        task = None
        unread = b""
        while data := _receive(task.silence_limit if task else None):
            *lines, unread = (unread + data).split(b"\n")
            for line in filter(None, lines):
                task = Task(**json.loads(line))
                joins.append(_in_thread(_run_join, task))
        _wait(joins, SIGNAL_LAG)
        if caught and task:  # the shutdown has ended sshd too, but the workers may be saving
            _wait(joins, task.grace)


def _receive(seconds: float | None) -> bytes:
    """Return the launcher's next bytes; none if it has hung up, or is silent for so long."""
    with suppress(OSError):
        if select.select([0], [], [], seconds)[0]:
            return os.read(0, 1 << 16)
    return b""


def _send(data: bytes) -> None:
    """Without a connection the data is dropped, so that a worker can still print."""
    with _SENDING, suppress(OSError):
        while data:
            data = data[os.write(1, data) :]


def _run_join(task: Task) -> None:
    try:
        process = subprocess.Popen(
            [sys.executable, "-m", "kvstore.server.launch.ssh.remote_join"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
    except OSError as error:
        _send(Frame(task.rank, ERR, f"gradkv: cannot start a process: {error}\n".encode()).encode())
        _send(Frame(task.rank, EXIT, b"1").encode())
        return
    assert process.stdin is not None
    copiers = [_in_thread(_copy, process.stdout, task.rank, OUT), _in_thread(_copy, process.stderr, task.rank, ERR)]
    with suppress(OSError):  # it has exited already
        process.stdin.write(task.encode())
        process.stdin.flush()
    for copier in copiers:
        copier.join()
    _send(Frame(task.rank, EXIT, b"%d" % process.wait()).encode())
    with suppress(OSError):
        process.stdin.close()  # only now, since `remote_join` takes that for the launcher's end


def _copy(stream: IO[bytes], rank: int, kind: int) -> None:
    with stream:
        while data := os.read(stream.fileno(), LONGEST):
            _send(Frame(rank, kind, data).encode())


def _in_thread(function: Callable[..., None], *arguments: object) -> threading.Thread:
    """Output may wait for a slow reader, and the heartbeats must be read meanwhile."""
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


def _wait(threads: list[threading.Thread], seconds: float) -> None:
    deadline = time.monotonic() + seconds
    for thread in threads:
        thread.join(max(deadline - time.monotonic(), 0.0))


if __name__ == "__main__":
    main()
    os._exit(SSH_FAILED)
