"""A process that has registered with the scheduler: its identity, and the test of whether it is alive.

A process counts as dead when it has been silent for too long *and* no message can be sent to it. Silence alone proves
nothing: code that holds the GIL keeps a process from sending heartbeats, while ZeroMQ's own threads keep its connection
up. A broken connection alone proves nothing either, since networks recover. So a silent process gets a `Probe`, whose
only purpose is to find out whether it can be sent.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from kvstore.network.messages import Register


@dataclass(frozen=True)
class Identity:
    """The details by which users and launchers know a process. `wanted_rank` is the rank it requested, if any."""

    wanted_rank: int | None = None
    endpoint: str = ""
    host: str = ""
    pid: int = 0

    @classmethod
    def of(cls, register: Register) -> Identity:
        """Take the requested rank, address, host and process id from a `Register` message."""
        return cls(register.rank, register.endpoint, register.host, register.pid)

    def __str__(self) -> str:
        """Return 'host a, pid 7', with 'at tcp://...' for a process that listens."""
        text = f"host {self.host or '?'}, pid {self.pid}"
        if self.endpoint:
            text += f", at {self.endpoint}"
        return text


@dataclass(eq=False)
class RegisteredProcess:
    """The scheduler's record of one connected process. Times are in seconds on the scheduler's clock.

    Attributes:
        node: The id by which the transport knows the process.
        register: The message with which it registered.
        reachable: False once a message could not be sent. Any heartbeat makes it True again.
    """

    node: str
    register: Register
    last_seen: float
    reachable: bool = True
    probed_at: float = -math.inf

    def note_heartbeat(self, now: float) -> None:
        """Record `now` as the time of the last heartbeat, and mark the process as reachable again."""
        self.last_seen = now
        self.reachable = True

    def is_dead(self, now: float, silence_limit: float) -> bool:
        """Return whether the process is unreachable, and has also been silent for more than `silence_limit` seconds."""
        return not self.reachable and now - self.last_seen > silence_limit

    def needs_probe(self, now: float, heartbeat: float) -> bool:
        """Return whether to send a `Probe` now, and if so, record that one is sent.

        A reachable process is probed after two `heartbeat` intervals of silence, and at most once per interval.
        """
        due = self.reachable and now - self.last_seen > 2 * heartbeat and now - self.probed_at >= heartbeat
        if due:
            self.probed_at = now
        return due
