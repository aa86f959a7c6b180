"""Helpers for TCP connections: Linux's statistics, options for near and far links, and reasons for failed connects."""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import struct
import sys
from typing import NamedTuple

from kvstore.network.bandwidth import FAR_ROUND_TRIP_SECONDS

HAS_TCP_INFO = sys.platform == "linux"
BUFFER = 128 << 10
"""Size in bytes of the send buffer of a connection to a nearby host: 1 ms of data at 1 Gbit/s."""
NEAR = 0.001
"""The round-trip time, in seconds, below which a host is nearby. On longer paths, `BUFFER` would limit the speed."""
_TCP_INFO = struct.Struct("=44xI4xI72xQ8xII")
"""Fields of Linux's struct tcp_info: last_data_sent, last_data_recv (ms), bytes_received, notsent_bytes, min_rtt (us).
"""


class TcpInfo(NamedTuple):
    """The kernel's statistics of one TCP connection.

    Attributes:
        since_sent: The seconds since data was last sent.
        since_received: The seconds since data was last received.
        received_bytes: The total bytes received.
        unsent_bytes: The bytes in the send buffer that have not been sent yet.
        round_trip: The shortest round-trip time so far, in seconds.
    """

    since_sent: float
    since_received: float
    received_bytes: int
    unsent_bytes: int
    round_trip: float


def tcp_info(connection: socket.socket) -> TcpInfo:
    """Read a connection's statistics from the kernel. Linux only. Raises OSError if the socket is not TCP."""
    raw = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)

    # If the kernel returns a shorter structure, the missing fields read as zero.
    sent_ms, received_ms, received_bytes, unsent_bytes, rtt_us = _TCP_INFO.unpack(raw.ljust(_TCP_INFO.size, b"\0"))
    return TcpInfo(sent_ms / 1e3, received_ms / 1e3, received_bytes, unsent_bytes, rtt_us / 1e6)


def connection_of(descriptor: int) -> socket.socket:
    """Return a socket object for a duplicate of one of ZeroMQ's descriptors. Raises OSError if it is gone.

    The caller closes it, which leaves ZeroMQ's descriptor open.
    """
    copy = os.dup(descriptor)
    try:
        return socket.socket(fileno=copy)
    except OSError:  # The descriptor was reused for another file.
        os.close(copy)
        raise


def cut(connection: socket.socket) -> None:
    """Shut a connection down, so that ZeroMQ closes it with a reset, which the other end sees at once."""
    # Lingering for 0 seconds makes the close send a reset.
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    connection.shutdown(socket.SHUT_RDWR)


def tune(descriptor: int) -> None:
    """Set the congestion control and the send buffer of a new connection, according to its round-trip time.

    Near means below `NEAR`, and far from `FAR_ROUND_TRIP_SECONDS` on. A connection in between is left as it is.

    A far connection uses BBR where the system allows it, since CUBIC treats every lost packet as congestion.

    A near one buffers little, so that all connections of a slow link advance equally. TCP gives a connection with more
    data in flight a larger share of the link, and the slowest connection decides when a round ends. BBR keeps shares
    uneven even with small buffers, so there it is replaced by CUBIC, Linux's default.

    This does nothing on other systems or within a host, and ignores errors.
    """
    if not HAS_TCP_INFO:
        return

    congestion = socket.IPPROTO_TCP, socket.TCP_CONGESTION
    with contextlib.suppress(OSError), connection_of(descriptor) as connection:  # It is gone, not TCP, or not allowed.
        round_trip = tcp_info(connection).round_trip
        if connection.getsockname()[0] == connection.getpeername()[0]:  # Within a host there is no link.
            return

        if round_trip < NEAR:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, BUFFER)
            if uses_bbr(connection):
                try:
                    connection.setsockopt(*congestion, b"cubic")
                except OSError:  # CUBIC may be restricted to root. Reno is always allowed.
                    connection.setsockopt(*congestion, b"reno")
        elif round_trip >= FAR_ROUND_TRIP_SECONDS:
            connection.setsockopt(*congestion, b"bbr")


def uses_bbr(connection: socket.socket) -> bool:
    """Return whether a connection's congestion control is BBR, or False if that cannot be read."""
    with contextlib.suppress(OSError, AttributeError):  # It is closed, or this is not Linux.
        return connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, len(b"bbr")) == b"bbr"
    return False


def likely_cause(error: OSError) -> str:
    """Return a user-facing explanation of the error with which a connection attempt failed."""
    if isinstance(error, socket.gaierror):
        return "the name does not resolve: check its spelling, or use an IP address"
    if isinstance(error, TimeoutError):
        return (
            "no response: the address is wrong or private, the link is down, a firewall drops packets to this port, "
            "or a router does not forward it"
        )

    if isinstance(error, ConnectionRefusedError):
        return "connection refused: the process is not running, the port is wrong, or a firewall rejects it"
    if isinstance(error, ConnectionError):
        return "the connection was closed: a tunnel, proxy or port mapping leads nowhere, or a firewall resets it"
    if error.errno in (errno.ENETUNREACH, errno.EHOSTUNREACH):
        return "no route to this address: it belongs to another private network, or a machine is offline"
    return str(error.strerror or error)
