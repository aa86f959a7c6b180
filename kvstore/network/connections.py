"""The TCP connections under ZeroMQ's sockets: their events, Linux's statistics on them, and their send buffers."""

from __future__ import annotations

import contextlib
import os
import secrets
import socket as stdlib_socket
import struct
import sys
from typing import Any, TypeAlias

import zmq

Socket: TypeAlias = "zmq.Socket[bytes]"
HAS_TCP_INFO = sys.platform == "linux"
BUFFER = 128 << 10
"""Size in bytes of the send buffer of a connection to a nearby host: 1 ms of data at 1 Gbit/s."""
NEAR = 0.001
"""A host is nearby if a round trip takes fewer seconds than this. On longer paths, `BUFFER` would limit the speed."""
_SENT_AT, _HEARD_AT, _RECEIVED_AT, _WAITING_AT, _ROUND_TRIP_AT = 44, 52, 128, 144, 148
"""Where Linux's struct tcp_info has tcpi_last_data_sent and tcpi_last_data_recv, in milliseconds, tcpi_bytes_received,
tcpi_notsent_bytes, and tcpi_min_rtt, in microseconds."""


def watch(socket: Socket, events: int) -> Any:
    """Return a monitor socket for `events`. Its queue is unbounded, since a full one would block ZeroMQ's thread."""
    endpoint = f"inproc://events-{secrets.token_hex(8)}"
    socket.monitor(endpoint, events)
    monitor = socket.context.socket(zmq.PAIR)
    monitor.setsockopt(zmq.RCVHWM, 0)
    monitor.setsockopt(zmq.LINGER, 0)
    monitor.connect(endpoint)
    return monitor


def read_event(monitor: Any) -> tuple[int, int, str]:
    """Return which event, its value and the endpoint. pyzmq's own function would load asyncio into every process."""
    facts, endpoint = monitor.recv_multipart()
    event, value = struct.unpack("=hi", facts)
    return event, value, endpoint.decode()


def connection_of(descriptor: int) -> stdlib_socket.socket:
    """One of ZeroMQ's connections, as a socket of Python; OSError if it is gone."""
    copy = os.dup(descriptor)
    try:
        return stdlib_socket.socket(fileno=copy)
    except OSError:  # another file has the number by now
        os.close(copy)
        raise


def cut(connection: stdlib_socket.socket) -> None:
    """End a connection. ZeroMQ then closes it, which this option makes a reset: the other end is told at once."""
    connection.setsockopt(stdlib_socket.SOL_SOCKET, stdlib_socket.SO_LINGER, struct.pack("ii", 1, 0))
    connection.shutdown(stdlib_socket.SHUT_RDWR)


def stillness(connection: stdlib_socket.socket) -> tuple[float, float]:
    """Return the seconds since data was last sent (0 if none is waiting), and since data was last received.

    Raises OSError for other than TCP.
    """
    sent, heard, waiting = _facts(connection, _SENT_AT, _HEARD_AT, _WAITING_AT)
    return sent / 1000 if waiting else 0.0, heard / 1000


def received_bytes(connection: stdlib_socket.socket) -> int:
    """Return how many bytes the connection has received. Raises OSError for other than TCP."""
    facts = connection.getsockopt(stdlib_socket.IPPROTO_TCP, stdlib_socket.TCP_INFO, _RECEIVED_AT + 8)
    return int.from_bytes(facts[_RECEIVED_AT:], sys.byteorder)


def share_link(descriptor: int) -> None:
    """Let a new connection to a near machine buffer little, so that all connections of a slow link advance alike.

    TCP gives a connection that has more on its way a larger share of the link. Between servers and workers the one that
    gets least decides when a round ends, and other links are idle until then. The congestion control BBR keeps shares
    uneven even with small buffers, so it is replaced by CUBIC, Linux's default.
    """
    if not HAS_TCP_INFO:
        return
    with contextlib.suppress(OSError), connection_of(descriptor) as connection:  # gone already, or not TCP
        is_near = _facts(connection, _ROUND_TRIP_AT)[0] < NEAR * 1e6
        if not is_near or connection.getsockname()[0] == connection.getpeername()[0]:  # within a host there is no link
            return
        connection.setsockopt(stdlib_socket.SOL_SOCKET, stdlib_socket.SO_SNDBUF, BUFFER)
        congestion = stdlib_socket.IPPROTO_TCP, stdlib_socket.TCP_CONGESTION
        if connection.getsockopt(*congestion, len(b"bbr")) == b"bbr":
            try:
                connection.setsockopt(*congestion, b"cubic")
            except OSError:  # CUBIC may be restricted to root; Reno is always allowed
                connection.setsockopt(*congestion, b"reno")


def _facts(connection: stdlib_socket.socket, *places: int) -> list[int]:
    facts = connection.getsockopt(stdlib_socket.IPPROTO_TCP, stdlib_socket.TCP_INFO, max(places) + 4)
    return [struct.unpack_from("I", facts, place)[0] for place in places]
