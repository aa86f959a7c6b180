"""Tracks a transport's outgoing links: the endpoint to which ZeroMQ connects for each, and whether it works.

A link is direct, or goes through a tunnel to a gateway. A server that offers both is reached directly at first. If the
round trip turns out to be long and the gateway answers, the link moves to the tunnel, which has several connections.
"""

from __future__ import annotations

import contextlib
import errno
import socket
import threading
import time
from dataclasses import dataclass, field

from msgspec import structs

from kvstore.config import Config
from kvstore.errors import AddressError
from kvstore.network import tcp
from kvstore.network.addresses import (
    GATEWAY,
    SERVER_ROUTE,
    choose_endpoint,
    join_tcp,
    own_gateway,
    parse_ports,
    split_gateway,
    split_tcp,
)
from kvstore.network.bandwidth import FAR_ROUND_TRIP_SECONDS
from kvstore.network.security import INSPECT_EVERY, secret_for
from kvstore.network.tunnel import LinkStatus, Tunnel
from kvstore.timings import parse_timings

_DIAGNOSE_AFTER = 2.0
"""The seconds without a connection after which the cause is diagnosed, and the timeout of that probe."""
_NO_HANDSHAKE = "it accepts connections but does not answer: it is stopped, has another secret, or is another program"


@dataclass(eq=False)
class _Link:
    """The state of one outgoing link.

    Attributes:
        endpoint: The chosen endpoint. It is not chosen again on reconnects: an ipc socket disappears with its process,
            and DNS may be down later.
        gateway: The peer's own gateway, or '' once the link has moved there or is found to be near.
        trial: A stream that tests that gateway.
        descriptor: The file descriptor of ZeroMQ's connection, or None while there is none.
        heard_until: The monotonic time before which the connection cannot count as silent.
        is_up: Whether the connection has completed its handshake.
        down_since: The monotonic time at which the link was created or last went down.
        cause: The diagnosed reason why no connection can be made, or ''.
        diagnosis: The thread that looks for that reason.
    """

    endpoint: str
    gateway: str = ""
    trial: socket.socket | None = None
    descriptor: int | None = None
    heard_until: float = 0.0
    is_up: bool = False
    down_since: float = field(default_factory=time.monotonic)
    cause: str = ""
    diagnosis: threading.Thread | None = None


class Links:
    """The outgoing links of one transport by name, and its tunnel, which is started when it is first needed."""

    def __init__(self, config: Config, may_move: bool) -> None:
        """Start with no links, no listener and no tunnel.

        With `may_move`, far links may move to a tunnel. The owner must then resend what the old connection lost.
        """
        self.listener: socket.socket | None = None
        """The listening socket of this process's gateway, until the first connection arrives and `start_gateway` runs.
        """
        self._config = config
        self._may_move = may_move
        self._timings = parse_timings(config.timings)
        self._links: dict[str, _Link] = {}
        self._tunnel: Tunnel | None = None
        self._forwarded: dict[str, str] = {}  # The loopback endpoint that forwards to each gateway endpoint.
        self._target = ("", 0)  # The host and port to which this process's gateway relays its streams.
        self._next_inspection = 0.0

    def open(self, name: str, advertised: str) -> None:
        """Choose the endpoint for the link `name` from the peer's `advertised` ones, replacing any link of that name.

        A TCP link also remembers the peer's own gateway, if links may move. The old link's trial stream is closed.

        Nothing is connected yet. Raises AddressError if no endpoint is usable.
        """
        endpoint = choose_endpoint(advertised, self._config)
        may_move = self._may_move and endpoint.startswith("tcp://")
        if name in self._links:
            _end_trial(self._links[name])
        self._links[name] = _Link(endpoint, own_gateway(advertised) if may_move else "")

    def destination(self, name: str) -> tuple[str, str]:
        """Mark a link as down, and return the endpoint and the secret for its next ZeroMQ connection.

        For a gateway, the endpoint is a loopback port that the tunnel forwards. Raises ConfigError as `secret_for`
        does.
        """
        endpoint = self._links[name].endpoint
        self.disconnected(name)
        if not endpoint.startswith(GATEWAY):
            return endpoint, secret_for(endpoint, self._config)

        # The tunnel opens one loopback port for each gateway endpoint, and reconnects reuse it.
        if endpoint not in self._forwarded:
            local_port = self._relay().forward(*split_gateway(endpoint))
            self._forwarded[endpoint] = join_tcp("127.0.0.1", str(local_port))
        return self._forwarded[endpoint], self._config.secret

    def connected(self, name: str, descriptor: int) -> None:
        """Record the file descriptor of a link's new connection, and set its TCP options with `tcp.tune`."""
        self._links[name].descriptor = descriptor
        tcp.tune(descriptor)

    def authenticated(self, name: str) -> None:
        """Mark a link as up after its handshake, and clear its diagnosed problem."""
        link = self._links[name]
        link.is_up = True
        link.cause = ""

    def disconnected(self, name: str) -> None:
        """Mark a link as down, noting the time if it was up, and forget its connection."""
        link = self._links[name]
        if link.is_up:
            link.down_since = time.monotonic()
        link.descriptor = None
        link.is_up = False

    def inspect(self) -> list[str]:
        """Cut silent direct connections, and return the names of the links that have just moved to a tunnel.

        The caller must reconnect those links. A connection is silent if no byte has arrived for half of `dead_after`.
        ZeroMQ's own heartbeat timeout waits for a whole frame, and so would cut a slow link. This works only on Linux,
        and limits its own rate.
        """
        if (now := time.monotonic()) < self._next_inspection or not tcp.HAS_TCP_INFO:
            return []
        self._next_inspection = now + min(INSPECT_EVERY, self._config.dead_after / 8)

        moved = []
        for name, link in self._links.items():
            if link.descriptor is None or not link.endpoint.startswith("tcp://"):
                continue

            # A connection that was heard recently needs a look only if its link may still move to a gateway.
            if now < link.heard_until and not link.gateway:
                continue

            with contextlib.suppress(OSError), tcp.connection_of(link.descriptor) as connection:
                host, port = connection.getpeername()[:2]

                # The connection may have been closed, and its descriptor reused.
                if join_tcp(host, str(port)) != link.endpoint:
                    continue

                # Cut a silent connection. A live one may take the next step of its move to the gateway.
                info = tcp.tcp_info(connection)
                link.heard_until = now - info.since_received + self._config.dead_after / 2
                if now > link.heard_until:
                    tcp.cut(connection)
                elif link.gateway and link.is_up and self._move_if_far(link, info.round_trip):
                    moved.append(name)
        return moved

    def status(self, name: str) -> LinkStatus:
        """Return whether a link is connected, and any `problem`, which names the link's address.

        A connected link has a problem if it cannot move to its tunnel. If a direct TCP link has been down for
        `_DIAGNOSE_AFTER` seconds, this starts a thread that looks for the cause.
        """
        link = self._links[name]
        if link.endpoint.startswith(GATEWAY):
            return self._tunnel_status(link.endpoint)
        if link.is_up:
            problem = self._tunnel_status(link.gateway).problem if link.trial else ""
            return LinkStatus(connected=True, connections=1, problem=problem)

        # The diagnosis blocks, so it runs in a thread, and a later call reports its result.
        is_overdue = time.monotonic() - link.down_since > _DIAGNOSE_AFTER and link.endpoint.startswith("tcp://")
        if is_overdue and not link.cause and not (link.diagnosis and link.diagnosis.is_alive()):
            link.diagnosis = threading.Thread(target=_diagnose, args=(link,), name="kvstore-diagnosis", daemon=True)
            link.diagnosis.start()
        return LinkStatus(problem=link.cause and f"{link.endpoint.removeprefix('tcp://')}: {link.cause}")

    def listen(self, bound: str) -> int:
        """Open the listening socket of a gateway to this process's `bound` TCP endpoint, and return its port.

        It takes the first free port of `gateway_port`, or any port by default, on the host of `bound`. The socket is
        kept in `listener`, and nothing is relayed until `start_gateway`.

        Raises AddressError if every port of `gateway_port` is in use, and ParameterError if that setting is malformed.
        """
        host, port = split_tcp(bound)
        family = socket.AF_INET6 if ":" in host else socket.AF_INET

        # A wildcard address cannot be connected to, so the gateway reaches this process through loopback.
        self._target = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host), int(port)

        for gateway_port in parse_ports(self._config.gateway_port or "0", "gateway_port"):
            try:
                self.listener = socket.create_server((host, gateway_port), family=family, backlog=socket.SOMAXCONN)
                return int(self.listener.getsockname()[1])
            except OSError as error:
                if error.errno not in (errno.EADDRINUSE, errno.EACCES):
                    raise
        raise AddressError(
            f"cannot listen on {host} at KVSTORE_GATEWAY_PORT={self._config.gateway_port}: in use or not permitted. "
            "Give a range with a free port for each server of this machine, such as 9200-9210.",
            address=host,
        )

    def start_gateway(self) -> None:
        """Hand the listening socket to the tunnel, which from then on relays its streams to this process's endpoint.

        The tunnel is started if necessary. This process's own handle of the socket is closed, and `listener` becomes
        None.
        """
        assert self.listener is not None
        with self.listener:
            self._relay().route(SERVER_ROUTE, self._target)
            self._relay().serve(self.listener)
        self.listener = None

    def close(self, flush: float) -> None:
        """Close the trial streams, the listener and the tunnel, whose queued data gets `flush` seconds to be sent."""
        for link in self._links.values():
            _end_trial(link)
        if self.listener is not None:
            self.listener.close()
        if self._tunnel is not None:
            self._tunnel.close(flush)

    def _relay(self) -> Tunnel:
        """Return the tunnel, starting it on first use."""
        self._tunnel = self._tunnel or Tunnel(self._config.secret, self._config.dead_after, self._config.proxy)
        return self._tunnel

    def _tunnel_status(self, endpoint: str) -> LinkStatus:
        """Return the status of the tunnel to a gateway endpoint, with the gateway's address in front of any problem.

        The tunnel is started if it is not running yet.
        """
        status = self._relay().status(*split_gateway(endpoint))
        problem = status.problem and f"{endpoint.removeprefix(GATEWAY).rpartition('/')[0]}: {status.problem}"
        return structs.replace(status, problem=problem)

    def _move_if_far(self, link: _Link, round_trip: float) -> bool:
        """Advance a direct link's move to its peer's gateway, and return True once the link has moved.

        The first call opens a trial stream if `round_trip` is far, and otherwise gives up the gateway. A later call
        switches the link's endpoint once the tunnel is connected.
        """
        if link.trial is None:
            if self._timings.round_trip_of(round_trip) >= FAR_ROUND_TRIP_SECONDS:
                link.trial = self._relay().open(*split_gateway(link.gateway))
            else:
                link.gateway = ""
            return False

        # The trial stream is open, and the link stays direct until the tunnel has connected.
        if not self._tunnel_status(link.gateway).connected:
            return False
        _end_trial(link)
        link.endpoint = link.gateway
        link.gateway = ""
        return True


def _end_trial(link: _Link) -> None:
    """Close the stream that tests a link's gateway, if there is one."""
    if link.trial is not None:
        link.trial.close()
        link.trial = None


def _diagnose(link: _Link) -> None:
    """Probe a link's TCP endpoint, and store in `link.cause` why no connection can be made, which ZeroMQ never says.

    The cause comes from the error of a plain TCP connection. If that connects, the cause is a missing handshake, after
    a wait for ZeroMQ to reconnect. It is '' if the link is up by then. This blocks for several seconds, and runs in its
    own thread.
    """
    host, port = split_tcp(link.endpoint)
    try:
        socket.create_connection((host, int(port)), _DIAGNOSE_AFTER).close()

        # The link may just have come back, and ZeroMQ needs a few round trips.
        time.sleep(2 * _DIAGNOSE_AFTER)
        cause = _NO_HANDSHAKE
    except OSError as error:
        cause = tcp.likely_cause(error)
    link.cause = "" if link.is_up else cause
