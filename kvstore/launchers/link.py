"""A launcher's connection to its scheduler, over which it reports exits and asks for the roster."""

from __future__ import annotations

import secrets

from kvstore.config import Config
from kvstore.network.messages import AskStatus, Exited, LauncherHeartbeat, Status
from kvstore.network.wire import Wire
from kvstore.runtime.state_machine import SCHEDULER

STARTER = "ff" * 8
"""The node id of the link of the supervisor that runs the scheduler.

An exiting scheduler sends it a last status, since an exit code cannot say which processes were lost.
"""
LAST = 1
"""The `sequence` of that last status. Ordinary answers have 0."""


class SchedulerLink:
    """A launcher's connection to the scheduler."""

    last_status: Status | None = None
    """The status that the scheduler sent at the end of its job, once `report` or `ask` has received it."""

    def __init__(self, endpoint: str, job: str, config: Config, first: bool = True) -> None:
        """Connect to the scheduler at `endpoint`, as it has reported it, for the job with id `job` and `config`.

        The connection is made in the background, so this does not wait for the scheduler.

        `first` means that this supervisor runs the scheduler. The supervisors of other machines need node ids of their
        own.
        """
        from kvstore.network.zmq import ZmqTransport

        self._transport = ZmqTransport(config, STARTER if first else secrets.token_hex(8))
        self._wire = Wire(job)
        self._transport.connect(SCHEDULER, endpoint)

    def report(self, message: Exited) -> None:
        """Tell the scheduler that a process has exited. The message is queued if necessary; this never blocks.

        Answers that have arrived meanwhile are first discarded, except that the last status is stored in `last_status`.
        """
        self._receive(0.0)  # Late answers must not be taken for answers to the next request.
        self._transport.send(SCHEDULER, self._wire.encode(message))

    def beat(self, message: LauncherHeartbeat) -> None:
        """Send the launcher's heartbeat to the scheduler, which does not answer it."""
        self._transport.send(SCHEDULER, self._wire.encode(message))

    def ask(self, seconds: float) -> Status | None:
        """Request the scheduler's status, and return it, or None if it does not answer within `seconds`.

        Once the scheduler has sent its last status, that is returned without waiting.
        """
        self._receive(0.0)  # Discard late answers, as in `report`.
        self._transport.send(SCHEDULER, self._wire.encode(AskStatus(sequence=0)))
        return self.last_status or self._receive(seconds)

    def close(self) -> None:
        """Close the connection without flushing it: when a launch is over, nobody is left to read."""
        self._transport.close()

    def _receive(self, seconds: float) -> Status | None:
        """Wait up to `seconds` for messages, and return the newest `Status` among them, or None.

        The scheduler's last status is also stored in `last_status`.
        """
        answers = [self._wire.decode(frames)[0] for _, frames in self._transport.receive(seconds)]
        status = next((answer for answer in reversed(answers) if isinstance(answer, Status)), None)
        if status is not None and status.sequence == LAST:
            self.last_status = status
        return status
