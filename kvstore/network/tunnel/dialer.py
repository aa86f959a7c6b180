"""The end of a stream that opens its connections, directly or through a proxy, and replaces those that break."""

from __future__ import annotations

import asyncio
import itertools
import math
import secrets
import socket
import time
from collections.abc import Callable
from urllib.parse import urlsplit

from kvstore.network.tcp import likely_cause
from kvstore.network.tunnel.client import Address, LinkStatus, RelaySettings
from kvstore.network.tunnel.protocol import VERDICT_BYTES, Hello, HelloVerdict
from kvstore.network.tunnel.pump import Pump, until_tick
from kvstore.network.tunnel.sockets import connect, receive_exactly, spawn

_ATTEMPT = 10.0
"""The timeout of one connection attempt, in seconds. Attempts overlap, so a repaired link is noticed much sooner."""
_NO_RESPONSE = 3.0
"""The seconds after which the lack of any response is reported."""
REFUSALS = {
    None: "another program, or an older version of gradkv, listens at this port",
    HelloVerdict.WRONG_VERSION: "it runs another version of gradkv: install the same version on all machines",
    HelloVerdict.WRONG_SECRET: "it has a different secret: the token or KVSTORE_SECRET belongs to another job",
    HelloVerdict.NO_ROUTE: "the gateway is up, but this process of the job is not running",
    HelloVerdict.UNKNOWN_STREAM: "the connection was closed",
}
"""The explanation for each verdict that refuses a connection. None is an answer that is not a verdict."""
_REJECTIONS = (REFUSALS[HelloVerdict.WRONG_VERSION], REFUSALS[HelloVerdict.WRONG_SECRET])


class Dialer:
    """Keeps opening connections to a gateway for one stream, as many as the stream needs, until it ends."""

    def __init__(self, pump: Pump, gateway: Address, route: str, settings: RelaySettings) -> None:
        """Choose a random ID for the stream that `pump` carries to `route`. Nothing is dialed until `run`."""
        self._pump = pump
        self._gateway = gateway
        self._route = route
        self._settings = settings
        self._id = secrets.token_bytes(16)
        self._numbers = itertools.count()  # Numbers the connections, so that the gateway can refuse a replayed hello.
        self._was_accepted = False  # Whether the gateway has accepted any connection of this stream.
        self._attempts: set[asyncio.Task[None]] = set()
        self._problem = ""
        self._failed_at = self._dialed_at = -math.inf
        self._connected_at = time.monotonic()

    async def run(self, report: Callable[[LinkStatus], None]) -> None:
        """Start connection attempts and call `report` with the status on every tick, until the stream is closed.

        It then reports a disconnected status, and cancels the pending attempts.
        """
        while not self._pump.closed.is_set():
            now = time.monotonic()
            for _ in range(self._attempts_due(now)):
                attempt = spawn(self._attempt())
                self._dialed_at = now
                self._attempts.add(attempt)
                attempt.add_done_callback(self._attempts.discard)
            report(self._status(now))
            await asyncio.sleep(until_tick())

        report(LinkStatus(problem=self._problem))
        for attempt in self._attempts:
            attempt.cancel()

    def _attempts_due(self, now: float) -> int:
        """Return how many connection attempts to start now.

        Without a connection, that is one every half heartbeat. With one, it is as many as the stream lacks, but none
        for a heartbeat after a failure.
        """
        stream = self._pump.stream
        if not stream.is_connected(now):
            return int(now - self._dialed_at >= stream.heartbeat / 2)
        if now - self._failed_at < stream.heartbeat:
            return 0
        return stream.connections_to_open(now) - len(self._attempts)

    def _status(self, now: float) -> LinkStatus:
        """Return the link's current status.

        While connected, this clears the recorded problem. After `_NO_RESPONSE` seconds without a connection, it records
        a timeout as the problem, unless there is one already.
        """
        stream = self._pump.stream
        if stream.is_connected(now):
            self._connected_at = now
            self._problem = ""
            return LinkStatus(True, stream.sender.link.round_trip, len(stream.connections))

        if not self._problem and now - self._connected_at > _NO_RESPONSE:
            self._problem = self._cause(TimeoutError())

        # The round trip is known only once a handshake has been accepted.
        round_trip = stream.sender.link.round_trip if self._was_accepted else 0.0
        is_rejected = self._problem in _REJECTIONS
        return LinkStatus(False, round_trip, 0, self._problem, is_rejected)

    def _cause(self, error: OSError) -> str:
        """Return the likely cause of a connection error, as text for the user.

        Once a connection has been accepted, the address and the port are known to be right.
        """
        if self._was_accepted and isinstance(error, TimeoutError):
            return "no response: the link or the machine is down"
        if self._was_accepted and isinstance(error, ConnectionError):
            return "connection refused or closed: the process has ended, or a tunnel to it is down"
        return likely_cause(error)

    async def _attempt(self) -> None:
        """Open one connection and add it to the stream, or record why that has failed.

        If the gateway refuses a stream that it had accepted before, the stream is closed.
        """
        connection = None
        resumes = self._was_accepted
        try:
            async with asyncio.timeout(_ATTEMPT):
                connection = await self._connect()
                verdict = await self._greet(connection, resumes)

            if verdict is HelloVerdict.ACCEPTED:
                self._was_accepted = True
                self._pump.add(connection)
                connection = None  # The pump owns it from here on, so `finally` must not close it.
                return

            self._problem = REFUSALS[verdict]
            if resumes and verdict is not None:  # The other end of the stream is gone for good.
                self._pump.close()
        except OSError as error:
            self._problem = self._cause(error)
        finally:
            if connection is not None:
                connection.close()
        self._failed_at = time.monotonic()

    async def _greet(self, connection: socket.socket, resumes: bool) -> HelloVerdict | None:
        """Send the hello, and return the gateway's verdict, or None for a foreign answer.

        An accepted handshake also counts as a measurement of the round trip.
        """
        hello = Hello(self._id, next(self._numbers), resumes, self._route)
        start = time.monotonic()
        await asyncio.get_running_loop().sock_sendall(connection, hello.encode(self._settings.secret))
        verdict = HelloVerdict.decode(await receive_exactly(connection, VERDICT_BYTES))
        if verdict is HelloVerdict.ACCEPTED:
            self._pump.stream.sender.link.observe_round_trip(time.monotonic() - start)
        return verdict

    async def _connect(self) -> socket.socket:
        """Open a TCP connection to the gateway, through the SOCKS5 proxy if one is set. Raises OSError on failure."""
        if not self._settings.proxy:
            return await connect(self._gateway)

        # These are imported only when a proxy is used.
        from python_socks import ProxyConnectionError, ProxyError
        from python_socks.async_.asyncio import Proxy

        # With `rdns`, the proxy resolves the gateway's name.
        url = urlsplit(self._settings.proxy)._replace(scheme="socks5")
        proxy_name = f"the proxy at {url.hostname}:{url.port}"
        try:
            return await Proxy.from_url(url.geturl(), rdns=True).connect(*self._gateway)
        except ProxyConnectionError as error:
            raise OSError(f"{proxy_name} is unreachable: check that it is running") from error
        except ProxyError as error:
            raise OSError(
                f"{proxy_name} did not connect to this address: {error}. Check its USER:PASSWORD@, if it needs one"
            ) from error
