"""A process that has registered with the scheduler: who it is, and whether it is alive.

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
    """How people and launchers know a process. `wanted_rank`: the rank that it asked for, if any."""

    wanted_rank: int | None = None
    endpoint: str = ""
    host: str = ""
    pid: int = 0

    @classmethod
    def of(cls, register: Register) -> Identity:
        return cls(register.rank, register.endpoint, register.host, register.pid)

    def __str__(self) -> str:
        """Return 'host a, pid 7', with 'at tcp://...' for a process that listens."""
        text = f"host {self.host or '?'}, pid {self.pid}"
        if self.endpoint:
            text += f", at {self.endpoint}"
        return text


@dataclass(eq=False)
class Process:
    """One connected process. Times are the scheduler's own seconds.

    Attributes:
        node: the id under which the transport knows it.
        reachable: False once a message could not be sent; any heartbeat makes it True again.
    """

    node: str
    register: Register
    last_seen: float
    reachable: bool = True
    probed_at: float = -math.inf

    def note_heartbeat(self, now: float) -> None:
        self.last_seen = now
        self.reachable = True

    def is_dead(self, now: float, silence_limit: float) -> bool:
        return not self.reachable and now - self.last_seen > silence_limit

    def needs_probe(self, now: float, heartbeat: float) -> bool:
        """Return whether it was silent for two beats, so that a message should be tried; once per `heartbeat`."""
        due = self.reachable and now - self.last_seen > 2 * heartbeat and now - self.probed_at >= heartbeat
        if due:
            self.probed_at = now
        return due
