"""An adapter's handle on its supervisor, a child process that runs the scheduler and servers of this machine.

The supervisor gets the job's settings in its environment and its `SupervisorShare` as an argument. It sends an
`SupervisorReply` when its processes have started, and another for each rank that the adapter reports as replaced. It
ends the job when the adapter's process dies, unless SIGTERM has begun a grace period, in which the other workers may
still be saving.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Mapping
from typing import Any

import msgspec

from kvstore.config import environment_of
from kvstore.errors import JoinError
from kvstore.launchers import guard
from kvstore.shared_types import Failure

STOP_TIMEOUT = 8.0
"""Seconds that a supervisor gets to stop its processes."""


class SupervisorShare(msgspec.Struct, frozen=True):
    """The processes that one supervisor runs in a job whose workers belong to another launcher.

    Attributes:
        scheduler: Whether it runs the scheduler.
        servers: The ranks of the servers that it runs.
    """

    scheduler: bool
    servers: tuple[int, ...]


class SupervisorReply(msgspec.Struct, frozen=True):
    """A supervisor's reply to its adapter: the settings that it has chosen for the job, or why the job cannot run."""

    settings: dict[str, Any] = {}
    failure: Failure | None = None


class SupervisorHandle:
    """An adapter's handle on a supervisor process, which runs this machine's scheduler and servers.

    `settings` has the supervisor's choices: the scheduler's port, the checkpoint directory and the checkpoint to resume
    from.
    """

    def __init__(self, settings: Mapping[str, Any], share: SupervisorShare, timeout: float) -> None:
        """Start the supervisor for `share`, and wait up to `timeout` seconds until its processes have started.

        `settings` are passed in its environment.

        Raises:
            ConfigError, CheckpointError: The supervisor has refused the settings or the checkpoint directory.
            JoinError: It did not start the job.
        """
        # The modules that import only `SupervisorShare` and `SupervisorReply` do not need this.
        import multiprocessing

        # The child inherits one end of the pipe, and this process closes its own copy of that end.
        self._timeout = timeout
        self._connection, child_end = multiprocessing.Pipe()
        with child_end:
            arguments = str(child_end.fileno()), msgspec.json.encode(share).decode()
            self._process = subprocess.Popen(
                [sys.executable, "-m", "kvstore.server.launch.external", *arguments],
                env={**os.environ, **environment_of(**settings)},
                stdin=subprocess.DEVNULL,
                pass_fds=[child_end.fileno()],
                start_new_session=True,  # Ctrl-C is for the workers.
            )

        try:
            self.settings = self._receive().settings
        except BaseException:
            self.stop()
            raise

    @property
    def running(self) -> bool:
        """Whether the supervisor process is still alive."""
        return self._process.poll() is None

    @property
    def has_failed(self) -> bool:
        """Whether the supervisor has exited because its job failed, and not because of a signal."""
        return 0 < (self._process.poll() or 0) < 128

    def replace_worker(self, rank: int) -> bool:
        """Tell the supervisor that a new process replaces worker `rank`, and wait for its reply.

        Returns whether the job can continue. A supervisor that has exited or does not answer gives False.
        """
        try:
            self._connection.send_bytes(str(rank).encode())
            self._receive()
        except OSError, JoinError:
            return False
        return True

    def wait(self, timeout: float | None = None) -> bool:
        """Wait up to `timeout` seconds for the supervisor to exit, and return whether it has.

        None waits without a limit. Once the supervisor has exited, the pipe to it is closed.

        It exits when all workers have left.
        """
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(timeout)
            self._connection.close()
        return not self.running

    def begin_grace(self) -> None:
        """Send the supervisor SIGTERM, so that it outlives this process until the other workers have saved."""
        self._process.terminate()

    def stop(self) -> None:
        """Stop the supervisor and its processes without a grace period, and kill it after `STOP_TIMEOUT` seconds.

        The other machines of the job are notified at once.
        """
        if self.running:  # Otherwise its pid may belong to another process by now.
            guard.stop_now(self._process.pid)
        if not self.wait(STOP_TIMEOUT):
            self._process.kill()  # Its guard kills the remaining processes.
            self.wait(STOP_TIMEOUT)

    def _receive(self) -> SupervisorReply:
        """Wait for the supervisor's next `SupervisorReply` and return it, or raise the failure that it carries.

        Raises `JoinError` if the supervisor has exited, or does not answer in time.
        """
        if not self._connection.poll(self._timeout):
            raise JoinError(
                f"the supervisor of the scheduler and servers did not respond within {self._timeout:g} s. If it is "
                "verifying a large checkpoint, raise KVSTORE_JOIN_TIMEOUT"
            )

        try:
            reply = msgspec.json.decode(self._connection.recv_bytes(), type=SupervisorReply)
        except (EOFError, OSError) as error:
            raise JoinError("the scheduler or a server did not start: see the messages above") from error

        if reply.failure is not None:
            raise reply.failure.to_error()
        return reply
