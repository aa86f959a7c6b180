"""Waits for messages on ZeroMQ sockets, and asks only the sockets on which something has happened.

`zmq.Poller` asks every socket twice per wait, with two system calls each. With a call per key, that was 65 system calls
for each key, and most of a round's time.

A socket's descriptor becomes readable when the socket has news. Any use of the socket may take that news away, so the
descriptor can be trusted only from a moment at which the socket has reported no message (ZMQ_FD in zmq_getsockopt(3)).
"""

from __future__ import annotations

import math
import select
import time

import zmq

from kvstore.network.zmq_monitor import Socket

_EVENTS = int(zmq.EVENTS)
_READABLE = int(zmq.POLLIN)


class Poller:
    """Polls sockets and plain descriptors for input. The owner reports each use of a socket with `used`."""

    def __init__(self) -> None:
        self._poll = select.poll()
        self._sockets: dict[int, Socket] = {}
        self._to_ask: dict[Socket, None] = {}
        """The sockets whose descriptors may not show that a message waits, in a stable order."""

    def register(self, source: Socket | int) -> None:
        if not isinstance(source, int):
            self._sockets[source.fileno()] = source
            self.used(source)
        self._poll.register(source, select.POLLIN)

    def unregister(self, source: Socket | int) -> None:
        """Call it before the source is closed."""
        self._poll.unregister(source)
        if not isinstance(source, int):
            del self._sockets[source.fileno()]
            self._to_ask.pop(source, None)

    def used(self, socket: Socket) -> None:
        """Note a send or another call of the socket. Receiving from one that `poll` has just returned needs no note."""
        self._to_ask[socket] = None

    def has_message(self, socket: Socket) -> bool:
        if socket.get(_EVENTS) & _READABLE:  # type: ignore[operator]
            self._to_ask[socket] = None
            return True
        self._to_ask.pop(socket, None)
        return False

    def poll(self, timeout: float) -> list[Socket | int]:
        """Return the sources that can be read, after waiting up to `timeout` seconds for one."""
        deadline = time.monotonic() + timeout
        ready: list[Socket | int] = [socket for socket in list(self._to_ask) if self.has_message(socket)]
        while True:
            for descriptor, _ in self._poll.poll(0 if ready else math.ceil(timeout * 1000)):
                socket = self._sockets.get(descriptor)
                if socket is None:
                    ready.append(descriptor)
                elif socket not in self._to_ask and self.has_message(socket):
                    ready.append(socket)
            if ready or (timeout := deadline - time.monotonic()) <= 0:
                return ready
