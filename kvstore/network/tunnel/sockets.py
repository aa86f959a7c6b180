"""Coroutines on non-blocking sockets that the dialer, the gateway and the relay share."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Coroutine
from typing import Any

from kvstore.network.tunnel.client import Address

_ACCEPT_PAUSE = 0.1
"""The seconds to wait before accepting again after an error."""
_tasks: set[asyncio.Task[None]] = set()


def spawn(coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
    """Start a task, and keep it from being garbage-collected."""
    task = asyncio.create_task(coroutine)
    _tasks.add(task)
    task.add_done_callback(_tasks.discard)
    return task


async def connect(address: Address) -> socket.socket:
    """Return a non-blocking TCP connection to `address`, preferring IPv4. Raises OSError on failure.

    Only one of the host's addresses is tried, and there is no timeout.
    """
    loop = asyncio.get_running_loop()

    # A numeric address needs no lookup. Only a name is resolved in the event loop's thread pool.
    try:
        candidates = socket.getaddrinfo(*address, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    except socket.gaierror:
        candidates = await loop.getaddrinfo(*address, type=socket.SOCK_STREAM)
    family, kind, _, _, target = min(candidates, key=lambda entry: entry[0] != socket.AF_INET)

    connection = socket.socket(family, kind)
    try:
        connection.setblocking(False)
        await loop.sock_connect(connection, target)
    except BaseException:
        connection.close()
        raise
    return connection


async def accepted(listener: socket.socket) -> AsyncIterator[socket.socket]:
    """Yield each connection that a listening socket accepts, forever. After an error, pause and try again."""
    listener.setblocking(False)
    while True:
        try:
            yield (await asyncio.get_running_loop().sock_accept(listener))[0]
        except OSError:  # No file descriptor is free.
            await asyncio.sleep(_ACCEPT_PAUSE)


async def receive_exactly(connection: socket.socket, size: int) -> bytes:
    """Read and return exactly `size` bytes. Raises OSError, including if the connection ends first."""
    data = b""
    while len(data) < size:
        if not (more := await asyncio.get_running_loop().sock_recv(connection, size - len(data))):
            raise ConnectionResetError("the peer closed the connection")
        data += more
    return data
