"""`Tunnel`: starts the relay process and gives it commands."""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import sys
from typing import TypeAlias

import msgspec

from kvstore.errors import KVStoreError

Address: TypeAlias = tuple[str, int]
MAX_COMMAND = 1 << 16
_EXIT = 2.0
"""Seconds that the relay gets to exit after it has flushed."""


class LinkStatus(msgspec.Struct, frozen=True):
    """The state of a link, for people. `round_trip` is in seconds, 0 until it is known.

    `problem` says why the link is not `connected`. `is_rejected`: the peer has another secret or version.
    """

    connected: bool = False
    round_trip: float = 0.0
    connections: int = 0
    problem: str = ""
    is_rejected: bool = False


class Settings(msgspec.Struct, tag=True):
    """The first command. See `Tunnel`; `parent` is its process id."""

    secret: str
    timeout: float
    proxy: str
    parent: int


class Serve(msgspec.Struct, tag=True):
    """Be a gateway on the listening socket that comes with this command."""


class Route(msgspec.Struct, tag=True):
    """Connect streams for `name` to `address`, or to the socket that comes with this command, or refuse them."""

    name: str
    address: Address | None


class Dial(msgspec.Struct, tag=True):
    """Open a stream for the socket that comes with this command or, if it `listens`, for each of its connections."""

    gateway: Address
    name: str
    listens: bool


class Close(msgspec.Struct, tag=True):
    """Exit when all streams are flushed, or have made no progress for `flush` seconds."""

    flush: float


Command: TypeAlias = Settings | Serve | Route | Dial | Close
Report: TypeAlias = tuple[Address, str, LinkStatus]
"""What the relay sends back: a gateway, a route's name, and the state of the latest stream to it."""


class Tunnel:
    """A relay process, which ends with this one. Use it from one thread at a time. Only `close` waits for the network.

    Args:
        secret: authenticates connections; it must be the same at both ends.
        timeout: the longest outage in seconds that a stream survives.
        proxy: the URL of a SOCKS5 proxy through which gateways are dialed.

    Raises:
        KVStoreError: the process cannot be started.
    """

    def __init__(self, secret: str, timeout: float, proxy: str = "") -> None:
        self._control, theirs = socket.socketpair(type=socket.SOCK_DGRAM)
        self._statuses: dict[tuple[Address, str], LinkStatus] = {}
        with theirs:
            try:
                self._process = subprocess.Popen(
                    [sys.executable, "-P", "-m", "kvstore.network.tunnel.relay", str(theirs.fileno())],
                    env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)},
                    pass_fds=[theirs.fileno()],
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.DEVNULL,
                    start_new_session=True,  # after a Ctrl-C it still has to deliver this process's last messages
                )
            except OSError as error:
                self._control.close()
                raise KVStoreError(f"cannot start the process that relays data to other machines: {error}") from error
        self._command(Settings(secret, timeout, proxy, os.getpid()))

    def serve(self, listener: socket.socket) -> None:
        """Be a gateway on a listening socket, which the caller may close afterwards."""
        self._command(Serve(), listener)

    def route(self, name: str, address: Address | None) -> None:
        """Connect the streams that are opened to `name` to a local address; None removes the route."""
        self._command(Route(name, address))

    def accept(self, name: str) -> socket.socket:
        """Return the local end of the one stream that will be opened to `name`."""
        return self._local_end(Route(name, None))

    def open(self, gateway: Address, name: str) -> socket.socket:
        """Return the local end of a stream to `name` at a gateway, which is dialed in the background."""
        return self._local_end(Dial(gateway, name, listens=False))

    def forward(self, gateway: Address, name: str) -> int:
        """Return a port on 127.0.0.1. Each connection to it becomes a stream to `name` at a gateway."""
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self._command(Dial(gateway, name, listens=True), listener)
            return int(listener.getsockname()[1])

    def status(self, gateway: Address, name: str) -> LinkStatus:
        """Return the state of the latest stream to `name` at a gateway."""
        if (code := self._process.poll()) is not None:
            return LinkStatus(problem=f"this process's relay (pid {self._process.pid}) has exited with code {code}")
        with contextlib.suppress(OSError):
            while True:
                report = self._control.recv(MAX_COMMAND, socket.MSG_DONTWAIT)
                address, route, status = msgspec.msgpack.decode(report, type=Report)
                self._statuses[address, route] = status
        return self._statuses.get((gateway, name), LinkStatus())

    def close(self, flush: float = 0.0) -> None:
        """End the relay. Bytes that were written to local ends get `flush` seconds to arrive."""
        self._command(Close(flush))
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(flush + _EXIT)
        self._process.kill()
        self._process.wait()
        self._control.close()

    def _local_end(self, command: Command) -> socket.socket:
        ours, theirs = socket.socketpair()
        with theirs:
            self._command(command, theirs)
        return ours

    def _command(self, command: Command, *sockets: socket.socket) -> None:
        with contextlib.suppress(OSError):  # the relay has exited, which `status` reports
            socket.send_fds(self._control, [msgspec.msgpack.encode(command)], [each.fileno() for each in sockets])
