"""One ssh process: its start-up dialogue with `remote.py`, and its output."""

from __future__ import annotations

import os
import re
import selectors
import subprocess
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import IO

from kvstore import __version__
from kvstore.server.launch.output import Lines, Process, Sink, prefix
from kvstore.server.launch.ssh.login import HEARTBEAT, READY

_NEEDS_PROMPT = re.compile(r"Permission denied \(|Host key verification failed")
_GATEWAY_CLOSED = re.compile(rb"connect_to 127\.0\.0\.1 port \d+: failed\.\r?\n")  # ssh says this after the job's end
_IGNORING_INTERRUPTS = ("/bin/sh", "-c", 'trap "" INT; exec "$@"', "sh")


class Session:
    """An ssh process. Without `prompts` it has no terminal; with them it shares ours, but ignores Ctrl-C.

    Known before `send`: `is_ready`, the forwarded `port`, a `problem` that prevents the start, and whether ssh
    `needs_prompt`. `last_error` is the last line of standard error.
    """

    def __init__(self, argv: Sequence[str], environment: Mapping[str, str], script: str, prompts: bool) -> None:
        """Raises OSError."""
        self.prompts, self.started = prompts, time.monotonic()
        self.is_ready = self.needs_prompt = self.has_task = False
        self.port, self.problem, self.last_error = 0, "", ""
        self.process = subprocess.Popen(
            [*_IGNORING_INTERRUPTS, *argv] if prompts else argv, env=environment, start_new_session=not prompts,
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, bufsize=0,
        )  # fmt: skip
        self._task = b""
        self._has_news, self._hung_up = threading.Event(), False
        self._streams: dict[IO[bytes], Callable[[], None]] = {}
        self._prefixed: list[tuple[Lines, Sink]] = []
        self._unread: dict[IO[bytes], bytes] = {}
        threading.Thread(target=self._write, args=(os.fsencode(script),), daemon=True).start()

    def show(
        self, selector: selectors.BaseSelector, worker: Process | None, sinks: Sequence[Sink], shown: set[bytes]
    ) -> None:
        """Register functions that copy the output to `sinks`, with the prefix of `worker` if there is one.

        `shown`: the start-up lines of earlier attempts, which are not repeated.
        """
        for stream, sink in zip((self.process.stdout, self.process.stderr), sinks, strict=True):
            assert stream is not None
            lines = Lines(prefix(worker, colour=sink.colour) if worker else b"", sink.colour)
            if worker:
                self._prefixed.append((lines, sink))
            os.set_blocking(stream.fileno(), False)
            self._streams[stream] = partial(self._copy, selector, stream, lines, sink, shown)
            selector.register(stream, selectors.EVENT_READ, self._streams[stream])

    def rename(self, worker: Process) -> None:
        """Change the prefix of the output, if it has one."""
        for lines, sink in self._prefixed:
            lines.prefix = prefix(worker, colour=sink.colour)

    def send(self, task: bytes) -> None:
        self._task, self.has_task = task, True
        self._has_news.set()

    def hang_up(self) -> None:
        """Close ssh's input, which ends the remote processes and then ssh."""
        self._hung_up = True
        self._has_news.set()

    def poll(self) -> int | None:
        """Return the exit code, after copying the remaining output; None while ssh runs."""
        code = self.process.poll()
        if code is not None:
            self.hang_up()
            for copy in list(self._streams.values()):
                copy()
        return code

    def _write(self, script: bytes) -> None:
        """Feed ssh's input from a thread, so that heartbeats continue while the launcher waits for a slow reader."""
        assert self.process.stdin is not None
        with suppress(OSError), open(self.process.stdin.fileno(), "wb", closefd=False) as pipe:
            pipe.write(script)
            pipe.flush()
            self._has_news.wait()
            self._has_news.clear()
            data = self._task
            while not self._hung_up:
                pipe.write(data)
                pipe.flush()
                self._has_news.wait(HEARTBEAT)
                data = b"\n"
        self.process.stdin.close()

    def _copy(
        self, selector: selectors.BaseSelector, stream: IO[bytes], lines: Lines, sink: Sink, shown: set[bytes]
    ) -> None:
        if stream.closed:
            return
        has_exited = self.process.returncode is not None  # a ProxyCommand may still hold the pipe open
        read = stream.read(1 << 20)  # None if there is nothing yet
        has_ended, data = has_exited or read == b"", self._unread.pop(stream, b"") + (read or b"")
        if stream is self.process.stderr and (data := _GATEWAY_CLOSED.sub(b"", data)).strip():
            self.last_error = data.strip().rpartition(b"\n")[2].decode(errors="replace")
        if not self.has_task:
            *complete, self._unread[stream] = (data + b"\n" * has_ended).split(b"\n")
            news = [line for line in complete if not self._parse(line.decode(errors="replace")) and line not in shown]
            shown.update(news)
            data = b"".join(line + b"\n" for line in news if line.strip())
        sink.write(lines.feed(data, time.monotonic()) + (lines.flush() if has_ended else b""))
        if has_ended:
            selector.unregister(stream)
            del self._streams[stream]
            stream.close()

    def _parse(self, line: str) -> bool:
        """Take a line of the start-up; return whether it is only for the launcher."""
        if READY in line:  # it may follow the output of a login script
            self.is_ready, version = True, line.partition(READY)[2].strip()
            if version != __version__:
                self.problem = f"it has gradkv {version}, and this machine {__version__}. Install the same version"
            return True
        if found := re.match(r"Allocated port (\d+) for remote forward", line):
            self.port = self.port or int(found[1])  # the command line's forwarding precedes those of the configuration
            return True
        if re.search(r"remote port forwarding failed for listen port 0\b", line):
            self.problem = (
                "its sshd refuses port forwarding. Set `AllowTcpForwarding yes` there, or pass --host ADDRESS, at "
                "which that host can reach this machine"
            )
        self.needs_prompt |= bool(_NEEDS_PROMPT.search(line))
        return False
