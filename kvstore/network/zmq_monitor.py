"""Monitors a ZeroMQ socket for connects, disconnects and failed handshakes."""

from __future__ import annotations

import secrets
import struct
from typing import Any, TypeAlias

import zmq

Socket: TypeAlias = "zmq.Socket[bytes]"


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
