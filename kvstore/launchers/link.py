"""A launcher's connection to its scheduler: it reports exits, and asks for the roster."""

from __future__ import annotations

import secrets

from kvstore.config import Config
from kvstore.network.messages import AskStatus, Exited, LauncherHeartbeat, Status
from kvstore.network.wire import Wire
from kvstore.runtime.state_machine import SCHEDULER

STARTER = "ff" * 8
"""This link's node id. An exiting scheduler sends it a last status, since an exit code cannot say who was lost."""
LAST = 1  # the `sequence` of that status; answers have 0


class SchedulerLink:
    """A launcher's connection to the scheduler."""

    last_status: Status | None = None
    """The status that the scheduler sent at the end of its job, once `report` or `ask` has received it."""

    def __init__(self, endpoint: str, job: str, config: Config, first: bool = True) -> None:
        """`endpoint`: as the scheduler reported it. `config`: the settings of that job.

        `first`: this supervisor runs the scheduler. Those of other machines need node ids of their own.
        """
        from kvstore.network.zmq import ZmqTransport

        self._transport = ZmqTransport(config, STARTER if first else secrets.token_hex(8))
        self._wire = Wire(job)
        self._transport.connect(SCHEDULER, endpoint)

    def report(self, message: Exited) -> None:
        """Send `message`, which waits until the scheduler can be reached. Never blocks."""
        self._receive(0.0)  # late answers must not pass for those to the next question
        self._transport.send(SCHEDULER, self._wire.encode(message))

    def beat(self, message: LauncherHeartbeat) -> None:
        self._transport.send(SCHEDULER, self._wire.encode(message))

    def ask(self, seconds: float) -> Status | None:
        """Return what the scheduler knows of the job; None if it does not answer within so many seconds."""
        self._receive(0.0)  # as in `report`
        self._transport.send(SCHEDULER, self._wire.encode(AskStatus(sequence=0)))
        return self.last_status or self._receive(seconds)

    def close(self) -> None:
        """Close at once: when a launch is over, nobody is left to read."""
        self._transport.close()

    def _receive(self, seconds: float) -> Status | None:
        answers = [self._wire.decode(frames)[0] for _, frames in self._transport.receive(seconds)]
        status = next((answer for answer in reversed(answers) if isinstance(answer, Status)), None)
        if status is not None and status.sequence == LAST:
            self.last_status = status
        return status
