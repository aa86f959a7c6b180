"""An adapter's handle on its supervisor, a child process that runs the scheduler and servers of this machine.

The supervisor gets the job's settings in its environment and its `Share` as an argument. It sends an `Answer` when its
processes have started, and another for each rank that the adapter reports as replaced. It ends the job when the
adapter's process dies, unless SIGTERM has begun a grace period, in which the other workers may still be saving.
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


class Share(msgspec.Struct, frozen=True):
    """What one supervisor runs of a job whose workers belong to another launcher: the scheduler, and these servers."""

    scheduler: bool
    servers: tuple[int, ...]


class Answer(msgspec.Struct, frozen=True):
    """From the supervisor: the settings that it chose for the job's other processes, or why the job cannot run."""

    settings: dict[str, Any] = {}
    failure: Failure | None = None


class Supervised:
    """A running supervisor. `settings`: the scheduler's port, the checkpoint directory and what to resume from."""

    def __init__(self, settings: Mapping[str, Any], share: Share, timeout: float) -> None:
        """Start it, and wait up to `timeout` seconds until its processes have started.

        Raises:
            ConfigError, CheckpointError: the supervisor refused the settings or the checkpoint directory.
            JoinError: it did not start the job.
        """
        import multiprocessing  # which the importers of `Share` and `Answer` can do without

        self._timeout = timeout
        self._connection, theirs = multiprocessing.Pipe()
        with theirs:
            arguments = str(theirs.fileno()), msgspec.json.encode(share).decode()
            self._process = subprocess.Popen(
                [sys.executable, "-m", "kvstore.server.launch.external", *arguments],
                env={**os.environ, **environment_of(**settings)},
                stdin=subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
                start_new_session=True,  # Ctrl-C is for the workers
            )
        try:
            self.settings = self._receive().settings
        except BaseException:
            self.stop()
            raise

    @property
    def running(self) -> bool:
        return self._process.poll() is None

    def replace_worker(self, rank: int) -> bool:
        """Report that a new process takes the place of this worker. Returns False if the job cannot continue."""
        try:
            self._connection.send_bytes(str(rank).encode())
            self._receive()
        except (OSError, JoinError):
            return False
        return True

    def wait(self, timeout: float | None = None) -> bool:
        """Wait until the supervisor has ended, as it does when all workers have left. Returns whether it has."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(timeout)
            self._connection.close()
        return not self.running

    def begin_grace(self) -> None:
        """Pass SIGTERM on, so that the supervisor outlives this process until the other workers have saved."""
        self._process.terminate()

    def stop(self) -> None:
        """End the supervisor and its processes. The other machines of the job are notified at once."""
        if self.running:  # else its pid may be another process's by now
            guard.stop_now(self._process.pid)
        if not self.wait(STOP_TIMEOUT):
            self._process.kill()  # its guard kills the rest
            self.wait(STOP_TIMEOUT)

    def _receive(self) -> Answer:
        if not self._connection.poll(self._timeout):
            raise JoinError(
                f"the supervisor of the scheduler and servers did not respond within {self._timeout:g} s. If it is "
                "verifying a large checkpoint, raise KVSTORE_JOIN_TIMEOUT"
            )
        try:
            answer = msgspec.json.decode(self._connection.recv_bytes(), type=Answer)
        except (EOFError, OSError) as error:
            raise JoinError("the scheduler or a server did not start: see the messages above") from error
        if answer.failure is not None:
            raise answer.failure.to_error()
        return answer
