"""Starts the supervisor's child processes, copies their output, detects their exits, and cleans up after them.

Every child leads a session of its own. So Ctrl-C reaches only the launcher, which passes it on, and a child's own
children can be terminated with it. `guard` terminates them all if the launcher itself is killed.
"""

from __future__ import annotations

import os
import selectors
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from kvstore.config import environment_of
from kvstore.errors import KVStoreError
from kvstore.launchers import guard
from kvstore.network.messages.launch import CommandState
from kvstore.runtime import command_file
from kvstore.server.launch.plan import LaunchPlan, new_job
from kvstore.server.launch.processes.output import LinePrefixer, ProcessSlot, Sink, prefix
from kvstore.server.tables import remark
from kvstore.shared_types import Role
from kvstore.terminal import ERASE_LINE

TICK = 0.1
"""Seconds between polls of the processes. Usually an exit is noticed sooner, because the process's output closes."""
LAST_OUTPUT = 1.0
"""Seconds to wait for the rest of the output, after the processes have been ended."""
MAX_TMPDIR_BYTES = 70
"""The maximum bytes of a TMPDIR in which the path of a server's socket still fits the system's limit of 107."""
WANTS_TORCHRUN = b"environment variable RANK expected, but not set"
"""PyTorch's error in a program that needs torchrun. We do not set torchrun's variables, because Hugging Face's Trainer
would then exchange all gradients itself."""


class ChildProcesses:
    """The child processes of one job on this machine, with their output pipes.

    Creating it also starts the guard process, and makes a temporary directory for the servers.

    Attributes:
        selector: `wait` calls the data of each key that is readable. The supervisor registers its own files too.
        wants_torchrun: Whether a child has printed `WANTS_TORCHRUN`.
    """

    def __init__(self, plan: LaunchPlan, out: Sink, err: Sink) -> None:
        """Start the guard process and create the servers' temporary directory, but start no child yet.

        Raises `KVStoreError` if either fails.
        """
        self._plan = plan
        self._out = out
        self._err = err
        self.selector = selectors.DefaultSelector()
        self.wants_torchrun = False
        self._latest: dict[ProcessSlot, subprocess.Popen[bytes]] = {}
        """The most recently started child of each role and rank."""
        self._all: list[subprocess.Popen[bytes]] = []
        """Every child that was started, including the replaced ones."""
        self._streams: dict[int, tuple[LinePrefixer, Sink]] = {}
        """The open output pipes by descriptor, each with its line buffer and its destination."""
        self._ready_pipes: dict[ProcessSlot, int] = {}
        """The pipes on which children have yet to report their endpoints."""
        self._commands: dict[int, command_file.CommandFile] = {}
        """The command file of the latest worker of each rank."""

        # The guard recognizes the job's processes by this mark.
        self._mark = plan.job
        if plan.share is not None:
            # Another launcher's workers carry the job id too, so only our own process groups may be ended.
            self._mark = new_job()

        try:
            # The directory is removed at the end, so that a killed server leaves nothing behind.
            self._server_tmpdir = _make_tmpdir()
            self._guard = guard.Guard(self._mark, self._server_tmpdir)
        except OSError as error:
            raise KVStoreError(f"cannot start the launcher's guard process: {error}") from error

    def start(self, process: ProcessSlot, root_port: int, on_endpoint: Callable[[str], None] | None = None) -> None:
        """Start `process`, whose scheduler listens at `root_port`. Raises `OSError` if it cannot be started.

        It returns once the child is spawned, without waiting for it to be ready.

        If `on_endpoint` is given, a later `wait` calls it with the endpoint at which the process listens.
        """
        if on_endpoint is None:
            self._spawn(process, root_port, [], [])
            return

        # The child writes its endpoint to a pipe, whose writing end only the child keeps open.
        read_end, write_end = os.pipe()
        self._ready_pipes[process] = read_end
        self.selector.register(read_end, selectors.EVENT_READ, partial(self._read_endpoint, process, on_endpoint))
        try:
            self._spawn(process, root_port, ["--ready-fd", str(write_end)], [write_end])
        finally:
            os.close(write_end)

    def wait(self, seconds: float) -> None:
        """Wait up to `seconds` for output or endpoints, and call the handler of each readable file.

        It polls once, and returns as soon as any file was readable. The handlers copy output to the sinks and pass on
        endpoints. Exits are not checked here.
        """
        for key, _ in self.selector.select(seconds):
            key.data()

    def exit_code(self, process: ProcessSlot) -> int | None:
        """Return the exit code of the latest child for `process` (negative for a signal), or None while it runs."""
        return exit_code(self._latest[process])

    def command_states(self) -> dict[int, CommandState]:
        """Return the state that each worker's latest command has written to its command file, by rank.

        The files are read on each call. A worker that has written nothing is `STARTING`.
        """
        return {rank: file.read() for rank, file in self._commands.items()}

    def group_runs(self, process: ProcessSlot) -> bool:
        """Return whether any process still runs in the process group of the latest child for `process`.

        Zombies do not count. Without /proc, the result is always False.
        """
        return guard.group_runs(self._latest[process].pid)

    def is_suspended(self, process: ProcessSlot) -> bool:
        """Return whether a signal has stopped `process`, and it has not continued since.

        It asks `waitid` without blocking. The result is False if the child has exited or the system has no `waitid`.
        """
        with suppress(AttributeError, ChildProcessError):  # The system has no `waitid`, or the child has exited.
            return os.waitid(os.P_PID, self._latest[process].pid, os.WSTOPPED | os.WNOHANG | os.WNOWAIT) is not None
        return False

    def send_signal(self, process: ProcessSlot, number: int) -> None:
        """Send a signal to the process group of the latest child for `process`, ignoring a group that is gone.

        SIGTERM is followed by SIGCONT, so that a suspended process handles it.
        """
        guard.send(-self._latest[process].pid, number)

    def stop_now(self, process: ProcessSlot) -> None:
        """Tell the scheduler or a server to exit without waiting for the workers.

        This sends SIGTERM and then SIGINT to the child alone, not to its group, and returns at once.
        """
        guard.stop_now(self._latest[process].pid)

    def ignore_endpoint(self, process: ProcessSlot) -> None:
        """Close the pipe on which `process` would report its endpoint, if it is still open."""
        read_end = self._ready_pipes.pop(process, None)
        if read_end is not None:
            self.selector.unregister(read_end)
            os.close(read_end)

    def strays(self, alive: Iterable[ProcessSlot]) -> set[int]:
        """Return the pids of the job's running processes, except those of the children that are `alive`.

        A process belongs to the job if it has the job's mark in its environment, or is in the process group of any
        child that was started. Descendants of the `alive` children are included.
        """
        known = {self._latest[process].pid for process in alive}
        return guard.survivors(self._mark, [child.pid for child in self._all]) - known

    def close(self, kill_after: float, hurries: Callable[[], bool]) -> None:
        """Terminate all processes of the job, copy the rest of their output, and release all resources.

        It blocks until they are gone, and prints the pids of any that survive. It also deletes the servers' temporary
        directory and dismisses the guard.

        Processes are killed after `kill_after` seconds, or as soon as `hurries` returns True (see `guard.end`).
        """
        for process in list(self._ready_pipes):
            self.ignore_endpoint(process)
        survivors = guard.end(self._mark, [child.pid for child in self._all], kill_after, self.wait, hurries)
        if survivors:
            say(self._err, f"could not terminate {', '.join(map(str, sorted(survivors)))}")

        # Copy the output that is still in the pipes, and then any unfinished lines.
        deadline = time.monotonic() + LAST_OUTPUT
        while self._streams and time.monotonic() < deadline:
            self.wait(TICK)
        for prefixer, sink in self._streams.values():
            sink.write(prefixer.flush())

        # Reap the children, which `exit_code` has avoided so far.
        for child in self._all:
            child.poll()
            for stream in (child.stdout, child.stderr):
                if stream is not None:
                    stream.close()
        shutil.rmtree(self._server_tmpdir, ignore_errors=True)
        self._guard.dismiss()
        self.selector.close()

    def _spawn(self, process: ProcessSlot, root_port: int, arguments: Sequence[str], descriptors: list[int]) -> None:
        """Start the child for `process` in a new session, and register it with the guard and the selector.

        `arguments` are appended to its command line, and it inherits the file `descriptors`. A worker gets a new
        command file. If the plan prefixes output, the child's stdout and stderr are pipes that `wait` reads.
        """
        plan = self._plan
        inherited = dict(os.environ)
        if process.role is Role.SERVER:
            inherited["TMPDIR"] = self._server_tmpdir
        environment = plan.environment(process, root_port, inherited)

        # The worker records in its command file whether it has started, finished or been refused.
        if process.role is Role.WORKER:
            path = Path(self._server_tmpdir, f"command-{len(self._all)}")
            self._commands[process.rank] = command_file.CommandFile(path)
            environment[command_file.VARIABLE] = str(path)
        if self._err.colour:  # We write to a terminal, but the child sees only a pipe.
            environment = environment_of(progress="bar") | environment

        # The scheduler inherits the dashboard's listening socket, so that the port survives its replacement.
        if process.role is Role.SCHEDULER and plan.page is not None:
            descriptors = [*descriptors, plan.page.listener.fileno()]
        output = None
        if plan.prefixed:
            output = subprocess.PIPE
        child = subprocess.Popen(
            [*plan.argv(process), *arguments],
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
            pass_fds=descriptors,
        )

        self._guard.watch(child.pid)
        self._latest[process] = child
        self._all.append(child)
        for stream, sink in ((child.stdout, self._out), (child.stderr, self._err)):
            if stream is not None:
                os.set_blocking(stream.fileno(), False)
                self._streams[stream.fileno()] = LinePrefixer(prefix(process, colour=sink.colour), sink.colour), sink
                self.selector.register(stream, selectors.EVENT_READ, partial(self._copy_output, stream.fileno()))

    def _read_endpoint(self, process: ProcessSlot, on_endpoint: Callable[[str], None]) -> None:
        """Read the endpoint that `process` has reported, close its pipe, and pass the endpoint to `on_endpoint`."""
        endpoint = os.read(self._ready_pipes[process], 4096).decode(errors="replace").strip()
        self.ignore_endpoint(process)
        if endpoint:  # Otherwise the process has exited, which the next poll detects.
            on_endpoint(endpoint)

    def _copy_output(self, descriptor: int) -> None:
        """Read a child's output pipe, and write the lines that are complete to its sink, with their prefix.

        At the end of the stream, write the rest and stop watching the pipe. PyTorch's error about a missing torchrun
        sets `wants_torchrun`.
        """
        prefixer, sink = self._streams[descriptor]
        try:
            data = os.read(descriptor, 1 << 16)
        except BlockingIOError:
            return

        if data:
            self.wants_torchrun |= WANTS_TORCHRUN in data
            sink.write(prefixer.feed(data, time.monotonic()))
        else:
            sink.write(prefixer.flush())
            self.selector.unregister(descriptor)
            del self._streams[descriptor]


def say(err: Sink, text: str) -> None:
    """Write a message of the supervisor to `err`, between the lines of its children.

    The message gets the command's name as a prefix, and a newline. On a color terminal, the current line is erased
    first.
    """
    start = ERASE_LINE if err.colour else ""  # A child's progress bar may be on this line.
    err.write(f"{start}{remark(text)}\n".encode(errors="replace"))


def exit_code(child: subprocess.Popen[bytes]) -> int | None:
    """Return the exit code, which is below 0 for a signal; None while the child runs.

    Where the system allows it, the child is not reaped. So its pid, which is also the id of its process group, cannot
    be reused before the launch is over.
    """
    if child.returncode is not None or not hasattr(os, "waitid"):
        return child.poll()

    # WNOWAIT reads the status without reaping the child.
    status = os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    if status is None:
        return None
    if status.si_code == os.CLD_EXITED:
        return status.si_status
    return -status.si_status


def _make_tmpdir() -> str:
    """Create a temporary directory and return its path. Use /tmp if TMPDIR is too long for a socket's path."""
    if len(tempfile.gettempdir().encode()) > MAX_TMPDIR_BYTES:
        return tempfile.mkdtemp(prefix="kv-", dir="/tmp")
    return tempfile.mkdtemp(prefix="kv-")
