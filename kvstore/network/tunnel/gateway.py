"""The accepting end of streams, which authenticates connections and leads each stream to its route's target."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from kvstore.config import Throttle
from kvstore.network.addresses import SCHEDULER_ROUTE
from kvstore.network.tunnel.client import Address
from kvstore.network.tunnel.protocol import HELLO_BYTES, MAGIC, MAX_SEGMENT, Hello, HelloVerdict
from kvstore.network.tunnel.pump import Pump
from kvstore.network.tunnel.shares import SAMPLE, Shares
from kvstore.network.tunnel.sockets import accepted, connect, receive_exactly, spawn

MAX_HANDSHAKES = 512
"""Beyond this many unauthenticated connections, the oldest is closed, so that idle ones cannot keep workers out."""
_HANDSHAKE = 10.0
"""The timeout in seconds for reading a greeting, and for connecting to a route's target."""
_ZEROMQ = b"\xff"
"""The first byte of ZeroMQ's greeting."""
_REJECTIONS = {
    HelloVerdict.WRONG_SECRET: "does not have this job's secret",
    HelloVerdict.WRONG_VERSION: "runs another version",
}


@dataclass
class _AcceptedStream:
    """A stream that the gateway has accepted, and the numbers of all connections that it has had."""

    pump: Pump
    route: str
    connections: set[int] = field(default_factory=set)

    @property
    def carries_values(self) -> bool:
        """Whether the stream is open and leads to a server, whose route a launcher names by its port number."""
        return self.route.isdecimal() and not self.pump.closed.is_set()


class Gateway:
    """Accepts the connections of streams on one port, and connects each stream to a local target.

    `routes` has the target of each name: a local address, or a socket that serves one stream.
    """

    def __init__(self, secret: str, new_pump: Callable[[socket.socket], Pump]) -> None:
        """Start with no routes or streams, and without listening.

        `new_pump` creates the `Pump`, which moves a stream's bytes, for the local socket of each new stream.
        """
        self.routes: dict[str, Address | socket.socket] = {}
        self._secret = secret
        self._new_pump = new_pump
        self._streams: dict[bytes, _AcceptedStream] = {}
        self._starting = asyncio.Lock()
        self._handshakes: dict[asyncio.Task[None] | None, None] = {}  # The oldest comes first.
        self._rejections = Throttle(10.0)

    async def serve(self, listener: socket.socket) -> None:
        """Accept and handle the connections to `listener` forever, and start dividing the link among the streams."""
        spawn(self._share_link())
        async for connection in accepted(listener):
            spawn(self._handle(connection))

    async def _share_link(self) -> None:
        """Every `SAMPLE` seconds, give each distant stream to a server its share of the link, in both directions.

        So streams get shares only at a launcher's gateway. Other gateways see just a part of their link.
        """
        incoming = Shares[bytes](time.monotonic())
        outgoing = Shares[bytes](time.monotonic())

        while True:
            await asyncio.sleep(SAMPLE)
            live = {key: entry.pump.stream for key, entry in self._streams.items() if entry.carries_values}
            far = {key: stream for key, stream in live.items() if stream.sender.link.is_far}

            # Tell each peer how fast it may send, and pace this end. A stream that is not far gets 0, which means no
            # limit.
            now = time.monotonic()
            received = {key: stream.receiver.received_bytes for key, stream in far.items()}
            peer_shares = incoming.update(received, now)
            acknowledged = {key: stream.sender.acknowledged_bytes for key, stream in far.items()}
            own_shares = outgoing.update(acknowledged, now)
            for key, stream in live.items():
                stream.peer_share = peer_shares.get(key, 0)
                stream.sender.pacer.share = own_shares.get(key, 0)

    async def _handle(self, connection: socket.socket) -> None:
        """Read a new connection's greeting, and add the connection to its stream, or else send the refusing verdict.

        A plain ZeroMQ connection is passed through to the scheduler. Wrong secrets and versions are logged.
        """
        with connection, contextlib.suppress(OSError):
            greeting = await self._read_greeting(connection)
            if greeting == _ZEROMQ:
                await self._pass_through(connection, greeting)
                return

            # Each of these two steps may give a refusing verdict instead of its result.
            hello = Hello.decode(greeting, self._secret)
            pump_or_verdict = await self._stream_of(hello) if isinstance(hello, Hello) else hello
            if isinstance(pump_or_verdict, Pump):
                connection.send(HelloVerdict.ACCEPTED.encode())

                # `detach` keeps the `with` block from closing it.
                pump_or_verdict.add(socket.socket(fileno=connection.detach()))
                return

            # Log only refusals of peers that speak this protocol.
            if pump_or_verdict in _REJECTIONS and greeting.startswith(MAGIC):
                peer = connection.getpeername()[0]
                self._rejections.log("rejected a connection from %s: it %s", peer, _REJECTIONS[pump_or_verdict])
            connection.send(pump_or_verdict.encode())

    async def _read_greeting(self, connection: socket.socket) -> bytes:
        """Return a connection's hello bytes, or only the first byte if that is ZeroMQ's. Raises OSError on a timeout.

        If too many handshakes are pending, the oldest is cancelled.
        """
        task = asyncio.current_task()
        self._handshakes[task] = None
        if len(self._handshakes) > MAX_HANDSHAKES and (oldest := next(iter(self._handshakes))):
            del self._handshakes[oldest]
            oldest.cancel()

        try:
            async with asyncio.timeout(_HANDSHAKE):
                first = await receive_exactly(connection, 1)
                return first if first == _ZEROMQ else first + await receive_exactly(connection, HELLO_BYTES - 1)
        finally:
            self._handshakes.pop(task, None)

    async def _stream_of(self, hello: Hello) -> Pump | HelloVerdict:
        """Return the pump of the stream that a hello belongs to, starting the stream on its first connection.

        The connection's number is recorded, so that its replay is refused. A hello that `resumes` never starts a
        stream. Closed streams are forgotten first.

        Return a refusing verdict instead if the route cannot be opened, the stream is unknown, or the hello is a
        replay.
        """
        async with self._starting:  # The first two connections of a stream may arrive together.
            # Forget closed streams. A hello that resumes a stream must never start it again.
            self._streams = {key: entry for key, entry in self._streams.items() if not entry.pump.closed.is_set()}
            if hello.stream not in self._streams and not hello.resumes:
                if (local := await self._open_route(hello.route)) is None:
                    return HelloVerdict.NO_ROUTE
                self._streams[hello.stream] = _AcceptedStream(self._new_pump(local), hello.route)
                self._streams[hello.stream].pump.stream.is_gateway = True

        # A connection number that was used before marks a replayed hello.
        stream = self._streams.get(hello.stream)
        if stream is None or hello.connection in stream.connections:
            return HelloVerdict.UNKNOWN_STREAM
        stream.connections.add(hello.connection)
        return stream.pump

    async def _open_route(self, name: str) -> socket.socket | None:
        """Return a socket that is connected to the target of route `name`, or None if it is missing or unreachable.

        A route to a socket serves only one stream, and is removed.
        """
        target = self.routes.get(name)
        if isinstance(target, socket.socket):
            del self.routes[name]
            return target

        with contextlib.suppress(OSError):
            async with asyncio.timeout(_HANDSHAKE):
                return None if target is None else await connect(target)
        return None

    async def _pass_through(self, connection: socket.socket, greeting: bytes) -> None:
        """Relay a plain ZeroMQ connection to the scheduler, which authenticates it, until either side closes.

        This serves processes that know nothing of gateways.
        """
        if (scheduler := await self._open_route(SCHEDULER_ROUTE)) is None:
            return

        # Forward the byte that was already read, and then copy in both directions until one of them ends.
        with scheduler:
            scheduler.send(greeting)
            copies = [spawn(_copy(connection, scheduler)), spawn(_copy(scheduler, connection))]
            await asyncio.wait(copies, return_when=asyncio.FIRST_COMPLETED)
            for copy in copies:
                copy.cancel()
            await asyncio.wait(copies)


async def _copy(source: socket.socket, target: socket.socket) -> None:
    """Copy bytes from `source` to `target` until the source ends or either socket fails."""
    loop = asyncio.get_running_loop()
    with contextlib.suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := await loop.sock_recv(source, MAX_SEGMENT):
            await loop.sock_sendall(target, data)
