"""`Tunnel`: starts the relay process and gives it commands."""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import sys

import msgspec

from kvstore.errors import KVStoreError

type Address = tuple[str, int]
MAX_COMMAND = 1 << 16
"""The maximum size of a datagram on the relay's control socket, in bytes."""
_EXIT = 2.0
"""The seconds that the relay gets to exit after it has flushed."""


class LinkStatus(msgspec.Struct, frozen=True):
    """The state of a stream's link, as the relay reports it.

    Attributes:
        round_trip: The round-trip time in seconds, or 0 until it is known.
        problem: Tells the user why the link is not `connected`.
        is_rejected: Whether the peer has another secret or version.
    """

    connected: bool = False
    round_trip: float = 0.0
    connections: int = 0
    problem: str = ""
    is_rejected: bool = False


class RelaySettings(msgspec.Struct, tag=True):
    """The relay's first command, with the arguments of `Tunnel`. `parent` is the ID of the process that started it."""

    secret: str
    timeout: float
    proxy: str
    parent: int


class Serve(msgspec.Struct, tag=True):
    """The command to act as a gateway on the listening socket that is attached to it."""


class Route(msgspec.Struct, tag=True):
    """The command to connect streams for `name` to `address`, or to the attached socket.

    With neither, the route is removed, and such streams are refused.
    """

    name: str
    address: Address | None


class Dial(msgspec.Struct, tag=True):
    """The command to open a stream for the attached socket or, if that `listens`, for each of its connections."""

    gateway: Address
    name: str
    listens: bool


class Close(msgspec.Struct, tag=True):
    """The command to exit once all streams are flushed, or have made no progress for `flush` seconds."""

    flush: float


type Command = RelaySettings | Serve | Route | Dial | Close
type Report = tuple[Address, str, LinkStatus]
"""A report from the relay: a gateway, a route's name, and the state of the latest stream to that route."""


class Tunnel:
    """Starts and controls a relay process, which ends when this process does.

    Use it from one thread at a time. Only `close` waits for the network.

    Args:
        secret: Authenticates connections. It must be the same at both ends.
        timeout: The longest outage that a stream survives, in seconds.
        proxy: The URL of a SOCKS5 proxy through which gateways are dialed.

    Raises:
        KVStoreError: The process cannot be started.
    """

    def __init__(self, secret: str, timeout: float, proxy: str = "") -> None:
        """Start the relay process with a control socket, and send it its settings without waiting for an answer."""
        # Commands and reports are datagrams on this socket pair. The relay inherits the other end.
        self._control, relay_end = socket.socketpair(type=socket.SOCK_DGRAM)
        self._statuses: dict[tuple[Address, str], LinkStatus] = {}

        with relay_end:
            try:
                self._process = subprocess.Popen(
                    [sys.executable, "-P", "-m", "kvstore.network.tunnel.relay", str(relay_end.fileno())],
                    env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)},
                    pass_fds=[relay_end.fileno()],
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.DEVNULL,
                    start_new_session=True,  # After Ctrl-C, it must still deliver this process's last messages.
                )
            except OSError as error:
                self._control.close()
                raise KVStoreError(f"cannot start the process that relays data to other machines: {error}") from error

        self._command(RelaySettings(secret, timeout, proxy, os.getpid()))

    def serve(self, listener: socket.socket) -> None:
        """Make the relay a gateway on this listening socket, which the caller may close afterwards."""
        self._command(Serve(), listener)

    def route(self, name: str, address: Address | None) -> None:
        """Connect the streams that are opened to `name` to a local address. None removes the route.

        This sends a `Route` command to the relay, and does not wait for it to take effect.
        """
        self._command(Route(name, address))

    def accept(self, name: str) -> socket.socket:
        """Add a route for a single incoming stream to `name`, and return the socket that is its local end.

        It returns at once, without waiting for the stream.
        """
        return self._local_end(Route(name, None))

    def open(self, gateway: Address, name: str) -> socket.socket:
        """Return a socket that is the local end of a new stream to `name` at `gateway`.

        It connects in the background.
        """
        return self._local_end(Dial(gateway, name, listens=False))

    def forward(self, gateway: Address, name: str) -> int:
        """Listen on a new port of 127.0.0.1, and return it. Each connection becomes a stream to `name` at `gateway`.

        The listening socket is handed to the relay, which accepts the connections.
        """
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self._command(Dial(gateway, name, listens=True), listener)
            return int(listener.getsockname()[1])

    def status(self, gateway: Address, name: str) -> LinkStatus:
        """Return the last reported state of the latest stream to `name` at `gateway`, without blocking.

        This reads the reports that the relay has queued, and sends it no request. Without a report, the status is the
        disconnected default. If the relay has exited, `problem` says so.
        """
        if (code := self._process.poll()) is not None:
            return LinkStatus(problem=f"this process's relay (pid {self._process.pid}) has exited with code {code}")

        # Read all queued reports, keeping the latest of each route. `recv` raises OSError when none is left.
        with contextlib.suppress(OSError):
            while True:
                report = self._control.recv(MAX_COMMAND, socket.MSG_DONTWAIT)
                address, route, status = msgspec.msgpack.decode(report, type=Report)
                self._statuses[address, route] = status

        return self._statuses.get((gateway, name), LinkStatus())

    def close(self, flush: float = 0.0) -> None:
        """Stop the relay process, and wait for it. Bytes written to local ends get `flush` seconds to arrive.

        A relay that has not exited `_EXIT` seconds after that is killed.
        """
        self._command(Close(flush))
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(flush + _EXIT)
        self._process.kill()
        self._process.wait()
        self._control.close()

    def _local_end(self, command: Command) -> socket.socket:
        """Create a socket pair, send one end to the relay with `command`, and return the other end."""
        local_end, relay_end = socket.socketpair()
        with relay_end:
            self._command(command, relay_end)
        return local_end

    def _command(self, command: Command, *sockets: socket.socket) -> None:
        """Send a command and the descriptors of `sockets` to the relay, ignoring errors."""
        with contextlib.suppress(OSError):  # The relay has exited, which `status` reports.
            socket.send_fds(self._control, [msgspec.msgpack.encode(command)], [sock.fileno() for sock in sockets])
