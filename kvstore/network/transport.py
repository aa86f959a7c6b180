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
    """Messages (lists of frames) between processes, in order per pair of processes, each whole or not at all.

    A transport has one node id. Peers that connected to us are addressed by their node id; peers we connected to,
    by the name given to `connect`. It belongs to one thread, but for `wake`.
    """

    node: str

    def bind(self, endpoint: str) -> str:
        """Listen; return the real endpoint (port chosen). Raises AddressError naming the address and what to set."""

    def connect(self, name: str, endpoint: str) -> None:
        """Connect, in place of an earlier connection of that name; succeeds at once, even if nobody listens yet."""

    def reconnect(self, name: str) -> None:
        """Drop the connection to a name, with all that was sent and has not arrived, and open it anew."""

    def broken(self) -> list[str]:
        """Names whose connections broke since this was last asked; they are opened again by themselves."""

    def send(self, to: str, frames: Sequence[Frame]) -> bool:
        """Queue a message without copying large frames; False if no connection to `to` stands. Never blocks."""

    def receive(self, timeout: float) -> list[tuple[str, list[Frame]]]:
        """Return what has arrived, waiting up to `timeout` seconds for a first message or a `wake`."""

    def wake(self) -> None:
        """Make a waiting `receive` return. May be called from any thread."""

    def close(self, flush: float = 0.0, to: str | None = None) -> None:
        """Close; give queued messages `flush` seconds to leave, or only those to a name. Never hangs."""


Arrived = tuple[str, list[Frame]]


class WrappingTransport:
    """Base class of transports that wrap another one."""

    def __init__(self, inner: Transport) -> None:
        self.node = inner.node
        self._inner = inner
        self.broken, self.wake = inner.broken, inner.wake  # bound here, so that a stack of wrappers adds no calls

    def bind(self, endpoint: str) -> str:
        return self._inner.bind(endpoint)


class PacedTransport(WrappingTransport):
    """Lets at most `rate` bytes per second out, and as many in; see `kvstore.network.transport.Transport`.

    A message leaves, or is handed over, when its last byte would have passed. Order is kept. The messages of the peer
    `exempt` do not queue behind others: on a real link, heartbeats have a connection of their own.
    """

    def __init__(
        self, inner: Transport, rate: float, clock: Callable[[], float] = time.monotonic, exempt: str = ""
    ) -> None:
        super().__init__(inner)
        self._exempt = exempt
        self._rate = rate
        self._clock = clock
        self._out: deque[tuple[float, str, Sequence[Frame]]] = deque()
        self._in: deque[tuple[float, Arrived]] = deque()
        self._out_free = self._in_free = clock()  # when each direction of the link is next idle

    def connect(self, name: str, endpoint: str) -> None:
        """Connect; what was sent to an earlier endpoint of that name leaves at once."""
        self._flush(name)
        self._inner.connect(name, endpoint)

    def reconnect(self, name: str) -> None:
        self._out = deque(entry for entry in self._out if entry[1] != name)
        self._inner.reconnect(name)

    def send(self, to: str, frames: Sequence[Frame]) -> bool:
        """Queue a message. Always returns True, since only the sending later shows whether `to` can be reached."""
        if to == self._exempt:
            return self._inner.send(to, frames)
        self._out_free = self._passed(self._out_free, frames)
        self._out.append((self._out_free, to, frames))
        return True

    def receive(self, timeout: float) -> list[Arrived]:
        """Return what has passed by now, after waiting up to `timeout` seconds; less if something else is due."""
        self._let_out()
        now = self._clock()
        soonest = min([now + timeout, *(queue[0][0] for queue in (self._out, self._in) if queue)])
        passed: list[Arrived] = []
        for sender, frames in self._inner.receive(max(0.0, soonest - now)):
            if sender == self._exempt:
                passed.append((sender, frames))
                continue
            self._in_free = self._passed(self._in_free, frames)
            self._in.append((self._in_free, (sender, frames)))
        self._let_out()
        while self._in and self._in[0][0] <= self._clock():
            passed.append(self._in.popleft()[1])
        return passed

    def close(self, flush: float = 0.0, to: str | None = None) -> None:
        self._flush(None)
        self._inner.close(flush, to)

    def _flush(self, name: str | None) -> None:
        waiting = self._out
        self._out = deque()
        for due, to, frames in waiting:
            if name in (None, to):
                self._inner.send(to, frames)
            else:
                self._out.append((due, to, frames))

    def _passed(self, free: float, frames: Sequence[Frame]) -> float:
        return max(free, self._clock()) + sum(map(frame_bytes, frames)) / self._rate

    def _let_out(self) -> None:
        while self._out and self._out[0][0] <= self._clock():
            _, to, frames = self._out.popleft()
            self._inner.send(to, frames)
