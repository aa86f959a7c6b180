"""The interface of transports, and a wrapper that limits a transport's bandwidth.

`network/zmq` carries real jobs, `network/shared` adds shared memory to it, and `tests/simulator/transport.py`
carries simulated jobs.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Protocol

from kvstore.network.wire import frame_bytes
from kvstore.shared_types import Frame


class Transport(Protocol):
    """Carries messages (lists of frames) between processes, in order per pair, and each whole or not at all.

    A transport has one node id. A peer that connected to it is addressed by that peer's node id. A peer that it
    connected to is addressed by the name given to `connect`. Only one thread may use it, except for `wake`.
    """

    node: str

    def bind(self, endpoint: str) -> str:
        """Listen on `endpoint`, and return the actual endpoint, with the port that was chosen.

        Raises AddressError, which names the address and the setting to change.
        """

    def connect(self, name: str, endpoint: str) -> None:
        """Connect to `endpoint` under `name`, replacing any connection of that name.

        It returns at once, even if nothing listens there yet.
        """

    def reconnect(self, name: str) -> None:
        """Drop the connection to `name`, with all messages that have not arrived, and open a new one."""

    def broken(self) -> list[str]:
        """Return the names whose connections have broken since the last call. They reconnect automatically."""

    def send(self, to: str, frames: Sequence[Frame]) -> bool:
        """Queue a message without blocking or copying large frames. Return False if there is no connection to `to`."""

    def receive(self, timeout: float) -> list[tuple[str, list[Frame]]]:
        """Return the (sender, frames) of the messages that have arrived.

        This waits up to `timeout` seconds for a first message or a `wake`.
        """

    def wake(self) -> None:
        """Make a waiting `receive` return. May be called from any thread."""

    def close(self, flush: float = 0.0, to: str | None = None) -> None:
        """Close the transport, giving queued messages up to `flush` seconds to be sent. It never hangs.

        With `to`, it waits only for the messages to that name.
        """


Arrived = tuple[str, list[Frame]]
"""A received message: its sender and its frames."""


class WrappingTransport:
    """The base class of transports that wrap another one. It delegates `node`, `bind`, `broken` and `wake`."""

    def __init__(self, inner: Transport) -> None:
        """Keep `inner`, and take over its node id and its `broken` and `wake` methods."""
        self.node = inner.node
        self._inner = inner

        # Bind the methods here, so that a stack of wrappers adds no calls.
        self.broken = inner.broken
        self.wake = inner.wake

    def bind(self, endpoint: str) -> str:
        return self._inner.bind(endpoint)


class PacedTransport(WrappingTransport):
    """A `Transport` wrapper that simulates a link of `rate` bytes per second in each direction.

    A message is sent, or delivered, when its last byte would have passed. Order is kept. The messages of the peer
    `exempt` are not delayed: on a real link, heartbeats have a connection of their own.
    """

    def __init__(
        self, inner: Transport, rate: float, clock: Callable[[], float] = time.monotonic, exempt: str = ""
    ) -> None:
        """Wrap `inner`, with both directions of the simulated link idle and no delayed messages."""
        super().__init__(inner)
        self._exempt = exempt
        self._rate = rate
        self._clock = clock

        # The delayed messages of each direction, each after the time at which it is due. The earliest is first.
        self._out: deque[tuple[float, str, Sequence[Frame]]] = deque()
        self._in: deque[tuple[float, Arrived]] = deque()
        self._out_free = self._in_free = clock()  # When each direction of the link is next idle.

    def connect(self, name: str, endpoint: str) -> None:
        """Connect, after immediately sending the delayed messages for the earlier endpoint of that name."""
        self._flush(name)
        self._inner.connect(name, endpoint)

    def reconnect(self, name: str) -> None:
        """Discard the delayed messages to `name`, and reconnect."""
        self._out = deque(entry for entry in self._out if entry[1] != name)
        self._inner.reconnect(name)

    def send(self, to: str, frames: Sequence[Frame]) -> bool:
        """Queue a message until the simulated link has carried it. `receive` sends it when it is due.

        The result is always True, since reachability is known only then. A message to `exempt` is sent at once, with
        the inner result.
        """
        if to == self._exempt:
            return self._inner.send(to, frames)
        self._out_free = self._completion_time(self._out_free, frames)
        self._out.append((self._out_free, to, frames))
        return True

    def receive(self, timeout: float) -> list[Arrived]:
        """Send the outgoing messages that are due, and return the incoming ones that have passed the link.

        This waits up to `timeout` seconds, or until the next delayed message is due, and so may return nothing early.
        """
        self._send_due()

        # Wait no longer than until the first delayed message of either direction is due.
        now = self._clock()
        wake_at = min([now + timeout, *(queue[0][0] for queue in (self._out, self._in) if queue)])

        # A message that arrives now starts to pass the simulated link, behind the earlier ones.
        delivered: list[Arrived] = []
        for sender, frames in self._inner.receive(max(0.0, wake_at - now)):
            if sender == self._exempt:
                delivered.append((sender, frames))
                continue
            self._in_free = self._completion_time(self._in_free, frames)
            self._in.append((self._in_free, (sender, frames)))

        # More messages may have become due during the wait.
        self._send_due()
        while self._in and self._in[0][0] <= self._clock():
            delivered.append(self._in.popleft()[1])
        return delivered

    def close(self, flush: float = 0.0, to: str | None = None) -> None:
        """Send all delayed messages immediately, and close the inner transport."""
        self._flush(None)
        self._inner.close(flush, to)

    def _flush(self, name: str | None) -> None:
        """Immediately send the delayed messages to `name`, or to all peers for None."""
        waiting = self._out
        self._out = deque()
        for due, to, frames in waiting:
            if name in (None, to):
                self._inner.send(to, frames)
            else:
                self._out.append((due, to, frames))

    def _completion_time(self, free: float, frames: Sequence[Frame]) -> float:
        """Return the time at which `frames` will have passed a direction of the link that is busy until `free`."""
        return max(free, self._clock()) + sum(map(frame_bytes, frames)) / self._rate

    def _send_due(self) -> None:
        """Send the delayed outgoing messages that are due."""
        while self._out and self._out[0][0] <= self._clock():
            _, to, frames = self._out.popleft()
            self._inner.send(to, frames)
