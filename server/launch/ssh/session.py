"""One ssh process: its start-up dialogue with `remote.py`, and the output and exit code of each task that it runs."""

from __future__ import annotations

import os
import queue
import re
import selectors
import signal
import subprocess
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import IO

from kvstore import __version__
from kvstore.server.launch.processes.output import LinePrefixer, ProcessSlot, Sink, prefix
from kvstore.server.launch.ssh.frames import ERR, EXIT, OUT, OutputFrame, split_frame
from kvstore.server.launch.ssh.login import HEARTBEAT, LOGGED_IN, READY, SSH_FAILED, SshTask

_GATEWAY_CLOSED = re.compile(r"connect_to 127\.0\.0\.1 port \d+: failed\.")
"""Matches the message that ssh prints after the job's end, when it cannot reach the gateway any more."""
_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_IGNORING_STOP_SIGNALS = ("/bin/sh", "-c", 'trap "" INT TERM HUP; exec "$@"', "sh")
"""A command prefix that runs the rest of the command line with the `_STOP_SIGNALS` ignored."""


class TaskOutput:
    """Copies a remote worker's stdout and stderr to the two `sinks`, with the prefix of `worker` if one is given."""

    def __init__(self, worker: ProcessSlot | None, sinks: Sequence[Sink]) -> None:
        """Create one `LinePrefixer` for each of the two sinks, with an empty prefix if `worker` is None."""
        self._sinks = sinks
        self._lines = [
            LinePrefixer(prefix(worker, colour=sink.colour) if worker else b"", sink.colour) for sink in sinks
        ]

    def rename(self, worker: ProcessSlot) -> None:
        """Change the lines' prefix to that of `worker`, unless they have no prefix."""
        for prefixer, sink in zip(self._lines, self._sinks, strict=True):
            if prefixer.prefix:
                prefixer.prefix = prefix(worker, colour=sink.colour)

    def write(self, kind: int, data: bytes) -> None:
        """Add `data` to the stream `kind` (`OUT` or `ERR`), and write the lines that it completes."""
        self._sinks[kind].write(self._lines[kind].feed(data, time.monotonic()))

    def flush(self) -> None:
        """Write the incomplete lines that have been held back."""
        for prefixer, sink in zip(self._lines, self._sinks, strict=True):
            sink.write(prefixer.flush())


class TaskChannel:
    """The launcher's end of one task in an ssh session, which receives the task's output and exit code.

    Attributes:
        code: The exit code of the task's `join` (negative for a signal), `SSH_FAILED` if the session ended first, or
            None while the task runs.
    """

    def __init__(self, output: TaskOutput) -> None:
        self.output = output
        self.code: int | None = None
        self._errors = b""  # The last 4096 bytes of stderr.

    @property
    def last_error(self) -> str:
        """The last non-blank line of the task's stderr, taken from its last 4096 bytes, or '' if there is none."""
        return self._errors.strip().rpartition(b"\n")[2].decode(errors="replace")

    def take(self, frame: OutputFrame) -> None:
        """Handle one of the task's frames: copy its output, or end the channel with its exit code.

        The last 4096 bytes of stderr are also kept, for `last_error`.
        """
        if frame.kind == EXIT:
            self.end(int(frame.data))
            return
        if frame.kind == ERR:
            self._errors = (self._errors + frame.data)[-4096:]
        self.output.write(frame.kind, frame.data)

    def end(self, code: int) -> None:
        """Record the task's exit code, and flush its output."""
        self.code = code
        self.output.flush()


class SshSession:
    """One ssh process, which runs `remote.py` on a host and carries the tasks of that host's workers.

    With `prompts`, ssh shares this process's terminal, and otherwise it has none. Only `hang_up` and SIGKILL end it, so
    a signal to all processes of the job leaves the workers their time to save.

    Attributes:
        is_logged_in: Whether the host has accepted the login.
        is_ready: Whether `remote.py` has started there.
        has_task: Whether `run` has been called.
        port: The forwarded port on the host, or 0 until ssh reports one.
        problem: Why no task can start, or "".
        errors: The latest lines of ssh's stderr.
    """

    def __init__(self, argv: Sequence[str], environment: Mapping[str, str], script: str, prompts: bool) -> None:
        """Start ssh with `argv`, and a thread that writes `script` to its stdin. Raises `OSError`."""
        self.prompts = prompts
        self.started = time.monotonic()
        self.is_logged_in = self.is_ready = self.has_task = False
        self.port = 0
        self.problem = ""
        self.errors: deque[str] = deque(maxlen=20)

        # The signals are blocked as well as ignored, because ssh installs handlers when it prompts or uses a
        # ControlMaster.
        old_mask = signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS)
        try:
            self.process = subprocess.Popen(
                [*_IGNORING_STOP_SIGNALS, *argv],
                env=environment,
                start_new_session=not prompts,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                bufsize=0,
            )
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, old_mask)

        # Input for ssh goes through this queue to the writing thread. An empty item hangs up.
        self._input: queue.SimpleQueue[bytes] = queue.SimpleQueue()
        self._channels: dict[int, TaskChannel] = {}  # The running tasks, by rank.
        self._streams: dict[IO[bytes], Callable[[], None]] = {}  # The handler of each open output stream.
        self._unread = {OUT: b"", ERR: b""}  # The incomplete last line of each stream.
        threading.Thread(target=self._write, args=(os.fsencode(script),), daemon=True).start()

    def show(self, selector: selectors.BaseSelector, output: TaskOutput, shown: set[bytes]) -> None:
        """Register the handlers for ssh's stdout and stderr with `selector`.

        Lines that belong to no task go to `output`. `shown` has the start-up lines of earlier attempts, which are not
        repeated; new ones are added to it.
        """
        for kind, stream in ((OUT, self.process.stdout), (ERR, self.process.stderr)):
            assert stream is not None
            os.set_blocking(stream.fileno(), False)
            self._streams[stream] = partial(self._copy, selector, stream, kind, output, shown)
            selector.register(stream, selectors.EVENT_READ, self._streams[stream])

    def run(self, task: SshTask, output: TaskOutput) -> TaskChannel:
        """Send `task` to the host, and return the channel that receives its output and exit code.

        The task is only queued for the writing thread, so this returns at once.

        The session must be ready, and no other task with this rank may be running.
        """
        self.has_task = True
        self._channels[task.rank] = TaskChannel(output)
        self._input.put(task.encode())
        return self._channels[task.rank]

    def hang_up(self) -> None:
        """Ask the writing thread to close ssh's input after the queued tasks, and return at once.

        That ends the remote processes and then ssh.
        """
        self._input.put(b"")

    def poll(self) -> int | None:
        """Return ssh's exit code, or None while it runs.

        Once ssh has exited, this also copies the remaining output and ends all channels with `SSH_FAILED`.
        """
        code = self.process.poll()
        if code is not None:
            self.hang_up()
            for copy in list(self._streams.values()):
                copy()
            while self._channels:
                self._channels.popitem()[1].end(SSH_FAILED)
        return code

    def _write(self, script: bytes) -> None:
        """Write `script` and then each queued task to ssh's stdin, until `hang_up`. Runs on its own thread.

        After the first task, an empty line is sent as a heartbeat whenever `HEARTBEAT` seconds pass without input. The
        thread keeps the heartbeats going while the launcher waits for a slow reader.
        """
        assert self.process.stdin is not None
        with suppress(OSError), open(self.process.stdin.fileno(), "wb", closefd=False) as pipe:
            pipe.write(script)
            pipe.flush()
            data = self._input.get()
            while data:
                pipe.write(data)
                pipe.flush()
                try:
                    data = self._input.get(timeout=HEARTBEAT)
                except queue.Empty:
                    data = b"\n"
        self.process.stdin.close()

    def _copy(
        self, selector: selectors.BaseSelector, stream: IO[bytes], kind: int, output: TaskOutput, shown: set[bytes]
    ) -> None:
        """Read the available data from ssh's stdout or stderr (`kind`), and dispatch each complete line.

        Frames go to their task's channel, and status lines to `_parse`. Other text goes to `output`, unless it is a
        start-up line in `shown`. The stream is closed when it ends or ssh has exited.
        """
        has_exited = self.process.returncode is not None  # A ProxyCommand may still hold the pipe open.
        data = stream.read(1 << 20)  # This is None if there is no data yet.
        has_ended = has_exited or data == b""

        # At the end of the stream, an added newline completes the last line.
        *lines, self._unread[kind] = (self._unread[kind] + (data or b"") + b"\n" * has_ended).split(b"\n")

        for line in lines:
            leading_text, frame = split_frame(line)
            if frame and frame.rank in self._channels:
                self._channels[frame.rank].take(frame)
                if frame.kind == EXIT:
                    del self._channels[frame.rank]

            # The rest of the line comes from ssh or a login script, and not from a task.
            text = leading_text.decode(errors="replace")
            if not text.strip() or self._parse(text):
                continue
            if kind == ERR:
                self.errors.append(text)
            if self.has_task or leading_text not in shown:
                output.write(kind, leading_text + b"\n")
            if not self.has_task:
                shown.add(leading_text)

        if has_ended:
            selector.unregister(stream)
            del self._streams[stream]
            stream.close()

    def _parse(self, line: str) -> bool:
        """Update the session's state from a line that belongs to no task. Return whether to hide it from the user.

        The reports of the login, the version and the port are hidden, and so is `_GATEWAY_CLOSED`. A refusal to forward
        is shown. It sets `problem`, as does a different version.

        The line may report the login, the remote version, the forwarded port, or a refusal to forward.
        """
        if LOGGED_IN in line:  # It may follow the output of a login script.
            self.is_logged_in = True
            return True
        if READY in line:
            self.is_ready = True
            version = line.partition(READY)[2].strip()
            if version != __version__:
                self.problem = f"it has gradkv {version}, and this machine {__version__}. Install the same version"
            return True

        if match := re.match(r"Allocated port (\d+) for remote forward", line):
            self.port = self.port or int(match[1])  # The command line's forwarding precedes those of the configuration.
            return True
        if re.search(r"remote port forwarding failed for listen port 0\b", line):
            self.problem = (
                "its sshd refuses port forwarding. Set `AllowTcpForwarding yes` there, or pass --host ADDRESS, at "
                "which that host can reach this machine"
            )
        return bool(_GATEWAY_CLOSED.match(line))
