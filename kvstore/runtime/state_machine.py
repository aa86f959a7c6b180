"""The interface of the state machines that hold all protocol logic, and the actions that they return.

A state machine has no sockets, threads or clocks. It takes a message and the time, and returns the messages to send.
`kvstore.runtime.loop` runs one over a transport. `tests/simulator` runs a whole cluster of them in one process, on
simulated time.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Protocol

import msgspec

from kvstore.network.messages import Message
from kvstore.shared_types import Frame

SCHEDULER = "scheduler"  # The scheduler's address, as workers and servers see it.


@cache
def server_address(rank: int) -> str:
    """Return the address by which workers know a server: 'server-0', 'server-1', and so on."""
    return f"server-{rank}"


class Send(msgspec.Struct, frozen=True):  # One is made per message, and a frozen dataclass takes ten times as long.
    """The action of sending `message` and its payload frames to an address. The frames must not change afterwards."""

    to: str
    message: Message
    frames: Sequence[Frame] = ()


@dataclass(frozen=True)
class Connect:
    """The action of opening a connection to `endpoint`, which then has the address `to`."""

    to: str
    endpoint: str


@dataclass(frozen=True)
class Reconnect:
    """The action of dropping the connection `to`, with everything that is queued for it, and opening it again."""

    to: str


@dataclass(frozen=True)
class Adopt:
    """The action of adopting a job's id, after which only messages of this job are read and written."""

    job: str


Action = Send | Connect | Reconnect | Adopt


class StateMachine(Protocol):
    """The protocol logic of one process of the job, without I/O.

    An address is a name that was given in `Connect`, or the node id of a process that has connected.
    """

    @property
    def finished(self) -> bool:
        """Whether the process may end. The loop that runs the state machine stops then."""

    def receive(self, sender: str, message: Message, frames: Sequence[Frame], now: float) -> Iterable[Action]:
        """Handle a message, and return the actions to take. Raise KVStoreError to refuse it.

        Nobody writes to `frames` later, so they may be stored.
        """

    def unreachable(self, to: str, now: float) -> Iterable[Action]:
        """React to a lost connection: one that we opened broke, or a message to that address could not be sent."""

    def tick(self, now: float) -> Iterable[Action]:
        """Check deadlines, repeat messages and send heartbeats. This is called several times per heartbeat."""
