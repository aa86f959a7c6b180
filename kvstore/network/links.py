"""The links from a transport to other processes: where ZeroMQ connects for each, and whether it works.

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
from kvstore.network.bandwidth import FAR
from kvstore.network.security import INSPECT_EVERY, secret_for
from kvstore.network.tunnel import LinkStatus, Tunnel
from kvstore.timings import parse_timings

_DIAGNOSE_AFTER = 2.0
"""Seconds without a connection after which its cause is looked for, and the time that this may take."""
_NO_HANDSHAKE = "it accepts connections but does not answer: it is stopped, has another secret, or is another program"


@dataclass(eq=False)
class _Link:
    """`endpoint` was chosen once: an ipc socket disappears with its process, and DNS may be down later.

    `gateway` is the peer's own, until the link has moved there or is found to be near; `trial` is a stream that tests
    it. `descriptor` is ZeroMQ's TCP connection, which cannot count as silent before `heard_until`.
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
    """The links of one transport by name, and its tunnel, which is started when first needed."""

    def __init__(self, config: Config, may_move: bool) -> None:
        """`may_move`: the transport's user repeats what a broken connection has lost, so links may change theirs."""
        self.listener: socket.socket | None = None
        """Where this process's gateway listens, until the first connection arrives and `start_gateway` is called."""
        self._config = config
        self._may_move = may_move
        self._timings = parse_timings(config.timings)
        self._links: dict[str, _Link] = {}
        self._tunnel: Tunnel | None = None
        self._forwarded: dict[str, str] = {}
        self._target = ("", 0)
        self._next_inspection = 0.0

    def open(self, name: str, advertised: str) -> None:
        """Raises AddressError as `choose_endpoint`."""
        endpoint = choose_endpoint(advertised, self._config)
        may_move = self._may_move and endpoint.startswith("tcp://")
        if name in self._links:
            _end_trial(self._links[name])
        self._links[name] = _Link(endpoint, own_gateway(advertised) if may_move else "")

    def destination(self, name: str) -> tuple[str, str]:
        """Return the endpoint for a new ZeroMQ connection, and its secret. Raises ConfigError as `secret_for`."""
        endpoint = self._links[name].endpoint
        self.disconnected(name)
        if not endpoint.startswith(GATEWAY):
            return endpoint, secret_for(endpoint, self._config)
        if endpoint not in self._forwarded:
            self._forwarded[endpoint] = join_tcp("127.0.0.1", str(self._relay().forward(*split_gateway(endpoint))))
        return self._forwarded[endpoint], self._config.secret

    def connected(self, name: str, descriptor: int) -> None:
        self._links[name].descriptor = descriptor
        tcp.tune(descriptor)

    def authenticated(self, name: str) -> None:
        link = self._links[name]
        link.is_up = True
        link.cause = ""

    def disconnected(self, name: str) -> None:
        link = self._links[name]
        if link.is_up:
            link.down_since = time.monotonic()
        link.descriptor = None
        link.is_up = False

    def inspect(self) -> list[str]:
        """Cut direct connections that are silent, and return the names of the links that have moved to a tunnel.

        Silence is judged by bytes. ZeroMQ's own heartbeat timeout waits for a whole frame, and so cuts a slow link.
        """
        if (now := time.monotonic()) < self._next_inspection or not tcp.HAS_TCP_INFO:
            return []
        self._next_inspection = now + min(INSPECT_EVERY, self._config.dead_after / 8)
        moved = []
        for name, link in self._links.items():
            if link.descriptor is None or not link.endpoint.startswith("tcp://"):
                continue
            if now < link.heard_until and not link.gateway:
                continue
            with contextlib.suppress(OSError), tcp.connection_of(link.descriptor) as connection:
                host, port = connection.getpeername()[:2]
                if join_tcp(host, str(port)) != link.endpoint:  # closed, and another one has the descriptor
                    continue
                info = tcp.tcp_info(connection)
                link.heard_until = now - info.since_received + self._config.dead_after / 2
                if now > link.heard_until:
                    tcp.cut(connection)
                elif link.gateway and link.is_up and self._move_if_far(link, info.round_trip):
                    moved.append(name)
        return moved

    def status(self, name: str) -> LinkStatus:
        """The `problem` of a link names its address. A connected link has one if it cannot move to its tunnel."""
        link = self._links[name]
        if link.endpoint.startswith(GATEWAY):
            return self._tunnel_status(link.endpoint)
        if link.is_up:
            problem = self._tunnel_status(link.gateway).problem if link.trial else ""
            return LinkStatus(connected=True, connections=1, problem=problem)
        is_overdue = time.monotonic() - link.down_since > _DIAGNOSE_AFTER and link.endpoint.startswith("tcp://")
        if is_overdue and not link.cause and not (link.diagnosis and link.diagnosis.is_alive()):
            link.diagnosis = threading.Thread(target=_diagnose, args=(link,), name="kvstore-diagnosis", daemon=True)
            link.diagnosis.start()
        return LinkStatus(problem=link.cause and f"{link.endpoint.removeprefix('tcp://')}: {link.cause}")

    def listen(self, bound: str) -> int:
        """Open the port of a gateway to the TCP endpoint that this process is `bound` to, and return it.

        Raises AddressError if every port of `gateway_port` is in use, and ParameterError if that is malformed.
        """
        host, port = split_tcp(bound)
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._target = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host), int(port)
        for candidate in parse_ports(self._config.gateway_port or "0", "gateway_port"):
            try:
                self.listener = socket.create_server((host, candidate), family=family, backlog=socket.SOMAXCONN)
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
        assert self.listener is not None
        with self.listener:
            self._relay().route(SERVER_ROUTE, self._target)
            self._relay().serve(self.listener)
        self.listener = None

    def close(self, flush: float) -> None:
        for link in self._links.values():
            _end_trial(link)
        if self.listener is not None:
            self.listener.close()
        if self._tunnel is not None:
            self._tunnel.close(flush)

    def _relay(self) -> Tunnel:
        self._tunnel = self._tunnel or Tunnel(self._config.secret, self._config.dead_after, self._config.proxy)
        return self._tunnel

    def _tunnel_status(self, endpoint: str) -> LinkStatus:
        status = self._relay().status(*split_gateway(endpoint))
        problem = status.problem and f"{endpoint.removeprefix(GATEWAY).rpartition('/')[0]}: {status.problem}"
        return structs.replace(status, problem=problem)

    def _move_if_far(self, link: _Link, round_trip: float) -> bool:
        if link.trial is None:
            if self._timings.round_trip_of(round_trip) >= FAR:
                link.trial = self._relay().open(*split_gateway(link.gateway))
            else:
                link.gateway = ""
            return False
        if not self._tunnel_status(link.gateway).connected:
            return False
        _end_trial(link)
        link.endpoint = link.gateway
        link.gateway = ""
        return True


def _end_trial(link: _Link) -> None:
    if link.trial is not None:
        link.trial.close()
        link.trial = None


def _diagnose(link: _Link) -> None:
    """Find out why a connection cannot be made, which ZeroMQ never says."""
    host, port = split_tcp(link.endpoint)
    try:
        socket.create_connection((host, int(port)), _DIAGNOSE_AFTER).close()
        time.sleep(2 * _DIAGNOSE_AFTER)  # the link may just have come back, and ZeroMQ needs a few round trips
        cause = _NO_HANDSHAKE
    except OSError as error:
        cause = tcp.likely_cause(error)
    link.cause = "" if link.is_up else cause
