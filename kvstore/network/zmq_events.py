"""Waits for events on ZeroMQ sockets: messages, and the connects, disconnects and handshakes that a monitor reports.

`Poller` queries only the sockets on which something has happened. `zmq.Poller` queries every socket twice per wait,
with two system calls each. With one store call per key, that is 65 system calls for each key, and most of a round's
time.

A socket's descriptor becomes readable when the socket has a new event. Any use of the socket may consume that signal,
so the descriptor can be trusted only after the socket has reported that it has no message (ZMQ_FD in
zmq_getsockopt(3)).
"""

from __future__ import annotations

import math
import secrets
import select
import struct
import time
from typing import Any

import zmq

type Socket = "zmq.Socket[bytes]"
_EVENTS = int(zmq.EVENTS)
_READABLE = int(zmq.POLLIN)


def watch(socket: Socket, events: int) -> Any:
    """Start monitoring `socket` for `events`, and return the socket on which they arrive.

    Its queue is unbounded, since a full one would block ZeroMQ's thread.
    """
    endpoint = f"inproc://events-{secrets.token_hex(8)}"
    socket.monitor(endpoint, events)
    monitor = socket.context.socket(zmq.PAIR)
    monitor.setsockopt(zmq.RCVHWM, 0)
    monitor.setsockopt(zmq.LINGER, 0)
    monitor.connect(endpoint)
    return monitor


def read_event(monitor: Any) -> tuple[int, int, str]:
    """Receive one event from a monitor socket, and return its type, its value (such as a descriptor) and its endpoint.

    This blocks until there is an event.

    pyzmq's own function would import asyncio into every process.
    """
    # The first frame holds a 16-bit event type and a 32-bit value.
    header, endpoint = monitor.recv_multipart()
    event, value = struct.unpack("=hi", header)
    return event, value, endpoint.decode()


class Poller:
    """Polls ZeroMQ sockets and plain descriptors for input. The owner must report each use of a socket with `used`."""

    def __init__(self) -> None:
        """Create a poller with no sockets or descriptors registered."""
        self._poll = select.poll()
        self._sockets: dict[int, Socket] = {}  # The ZeroMQ socket of each registered descriptor.
        self._to_ask: dict[Socket, None] = {}
        """The sockets that must be queried directly, because their descriptors may not show a waiting message.

        It is a dict for its stable order.
        """

    def register(self, source: Socket | int) -> None:
        """Start polling a ZeroMQ socket or a file descriptor for input.

        A socket is also marked as `used`, so that the next `poll` queries it directly.
        """
        if not isinstance(source, int):
            self._sockets[source.fileno()] = source
            self.used(source)
        self._poll.register(source, select.POLLIN)

    def unregister(self, source: Socket | int) -> None:
        """Stop polling a ZeroMQ socket or a file descriptor. Call this before closing it."""
        self._poll.unregister(source)
        if not isinstance(source, int):
            del self._sockets[source.fileno()]
            self._to_ask.pop(source, None)

    def used(self, socket: Socket) -> None:
        """Record that a socket was used, as by a send, so that the next `poll` queries it directly.

        Receiving from a socket that `poll` has just returned needs no such call.
        """
        self._to_ask[socket] = None

    def has_message(self, socket: Socket) -> bool:
        """Query a socket for a waiting message. If it has one, the next `poll` queries it again."""
        if socket.get(_EVENTS) & _READABLE:  # type: ignore[operator]
            self._to_ask[socket] = None
            return True
        self._to_ask.pop(socket, None)
        return False

    def poll(self, timeout: float) -> list[Socket | int]:
        """Return the sockets and descriptors that can be read, waiting up to `timeout` seconds for one.

        The sockets that were `used`, or that had a message when last asked, are queried first. The others are queried
        only if their descriptors signal.
        """
        deadline = time.monotonic() + timeout
        ready: list[Socket | int] = [socket for socket in list(self._to_ask) if self.has_message(socket)]

        # A socket's descriptor also signals events other than messages, so wait again until something can be read.
        while True:
            wait_ms = 0 if ready else math.ceil(timeout * 1000)
            for descriptor, _ in self._poll.poll(wait_ms):
                socket = self._sockets.get(descriptor)
                if socket is None:
                    ready.append(descriptor)

                # A socket that is still in `_to_ask` is already in `ready`.
                elif socket not in self._to_ask and self.has_message(socket):
                    ready.append(socket)
            if ready or (timeout := deadline - time.monotonic()) <= 0:
                return ready
