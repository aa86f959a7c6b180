"""Replaces a channel of collectives by streams if its ranks are far apart.

Each rank runs a gateway and dials all the others, so a pair connects if either rank can reach the other. Every decision
is based on data that the ranks have all-gathered over the first channel, so all ranks decide the same.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import os
import secrets
import socket
import time
from collections.abc import Sequence
from datetime import timedelta

import msgspec

from kvstore.bindings.torch.ddp.reduce.channel import BaseChannel, CollectiveChannel
from kvstore.bindings.torch.ddp.streams.channel import StreamChannel
from kvstore.config import ENVIRONMENT, Config, read_config
from kvstore.errors import AddressError, KVStoreError
from kvstore.network.addresses import advertised_host, host_fingerprint, join_tcp, parse_ports
from kvstore.network.nccl_interface import nccl_interface
from kvstore.network.tunnel import FAR_ROUND_TRIP_SECONDS, LinkStatus, Tunnel
from kvstore.timings import timings_in_environment

log = logging.getLogger("kvstore")

_DOUBTFUL_ROUND_TRIP = 0.1
"""Busy CPUs can explain a round trip below this many seconds. The shorter it is, the more often it is remeasured."""
_CONNECT_SECONDS = 10.0
"""How long the ranks try to connect their streams before they fall back to collectives."""
_POLL_SECONDS = 0.05
_FLUSH_SECONDS = 1.0
"""How long a closing tunnel gets to deliver the ends of its streams, which other ranks wait for.

The data has already arrived by then.
"""


class _GatewayOffer(msgspec.Struct):
    """The address of a rank's gateway, or the reason why it has none."""

    gateway: tuple[str, int] | None = None
    problem: str = ""


class _Progress(msgspec.Struct):
    """One rank's report while connecting: its streams' status by the rank dialed, and whether its time is up."""

    links: dict[int, LinkStatus]
    expired: bool


def fastest_channel(channel: CollectiveChannel, timeout: timedelta) -> BaseChannel:
    """Return a `StreamChannel` if some ranks are far apart and all can be connected, and otherwise `channel`.

    Ranks are far apart if they are on several machines, and the measured round trip stays at or above
    `FAR_ROUND_TRIP_SECONDS`. Each rank then starts a tunnel with a gateway, and dials the others.

    Every rank must call this. `timeout` is the process group's. Raises the errors of `exchange`, and ParameterError for
    an invalid environment variable.
    """
    round_trip = _effective_round_trip(channel.round_trip())
    if round_trip < FAR_ROUND_TRIP_SECONDS:
        return channel

    # On one machine, or if another measurement is fast, the ranks were merely busy.
    machines = channel.find_hosts(host_fingerprint())
    rechecks = range(int(_DOUBTFUL_ROUND_TRIP / round_trip))
    if len(machines) == 1 or any(
        _effective_round_trip(channel.round_trip()) < FAR_ROUND_TRIP_SECONDS for _ in rechecks
    ):
        return channel

    # All ranks use rank 0's secret. The stack closes the tunnel and the sockets, unless the streams are used.
    config = _settings()
    secret = channel.all_gather(secrets.token_hex(32), "the secret of the streams", str)[0]
    with contextlib.ExitStack() as unless_used:
        tunnel, offer = _start_gateway(secret, config)
        if tunnel is not None:
            unless_used.callback(tunnel.close)
        streams = _connect(channel, tunnel, offer, unless_used)
        if tunnel is None or streams is None:
            return channel
        unless_used.pop_all()

    def release() -> None:
        """Close the tunnel and the original channel, once the streams have been closed."""
        tunnel.close(_FLUSH_SECONDS)
        channel.close()

    return StreamChannel(
        rank=channel.rank,
        streams=streams,
        timeout=timeout.total_seconds(),
        linger=config.dead_after,
        release=release,
        ranks=channel.ranks,
    )


def _effective_round_trip(round_trip: float) -> float:
    """Return the round trip on which to base decisions, after any timings set in the environment are applied."""
    return timings_in_environment().round_trip_of(round_trip)


def _settings() -> Config:
    """Return a `Config` from the three environment variables that apply to streams. The others are for stores.

    They set `gateway_port`, `dead_after` and `heartbeat`. Invalid values, including those of the port range, raise.
    """
    variables = {ENVIRONMENT[name] for name in ("gateway_port", "dead_after", "heartbeat")}
    config = read_config({name: text for name, text in os.environ.items() if name in variables}, required=())
    parse_ports(config.gateway_port or "0", "gateway_port")
    return config


def _start_gateway(secret: str, config: Config) -> tuple[Tunnel | None, _GatewayOffer]:
    """Start this rank's tunnel and gateway. Return the tunnel, or None on failure, and the offer for the peers.

    A rank that cannot listen still gets a tunnel, so it can dial the others.
    """
    if not hasattr(socket, "send_fds"):
        return None, _GatewayOffer(problem="its operating system has no Unix sockets")
    try:
        tunnel = Tunnel(secret, config.dead_after)
    except KVStoreError as error:
        return None, _GatewayOffer(problem=str(error))

    try:
        with _listen(own_host(secret), config.gateway_port or "0") as listener:
            tunnel.serve(listener)
            return tunnel, _GatewayOffer(listener.getsockname()[:2])
    except AddressError as error:
        return tunnel, _GatewayOffer(problem=str(error))


def chosen_interface() -> str:
    """Return the first interface in GLOO_SOCKET_IFNAME, or else the one that is chosen for NCCL, or ''."""
    return os.environ.get("GLOO_SOCKET_IFNAME", "").partition(",")[0] or nccl_interface()


def own_host(secret: str) -> str:
    """Return this machine's address on gloo's or NCCL's interface, or else on the route to MASTER_ADDR.

    Without MASTER_ADDR, the route to this machine's own host name is used. Raises AddressError if there is no address.
    """
    interface = chosen_interface()
    master = os.environ.get("MASTER_ADDR", "")
    if not master and not interface:
        master = socket.gethostname()

    try:
        return advertised_host(Config(root_uri=master, interface=interface, secret=secret))
    except AddressError as error:  # Its message names variables that apply only to stores.
        if interface:
            raise AddressError(f"it has no address on interface {interface!r}") from error
        raise AddressError(f"it has no route to {master!r}") from error


def _listen(host: str, ports: str) -> socket.socket:
    """Return a socket that listens on the first free port of the range `ports`. Raises AddressError if none is."""
    for port in parse_ports(ports, "gateway_port"):
        try:
            return socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
        except OSError as error:
            problem = os.strerror(error.errno) if error.errno else str(error)
    raise AddressError(f"cannot listen on {join_tcp(host, ports)}: {problem}")


def _connect(
    channel: CollectiveChannel, tunnel: Tunnel | None, offer: _GatewayOffer, cleanup: contextlib.ExitStack
) -> dict[int, socket.socket] | None:
    """Connect a stream between each pair of ranks, and return this rank's sockets by peer. This is a collective.

    Each pair dials in both directions, and keeps the stream with the shorter round trip. Return None, so that
    collectives remain in use, if all links turn out to be short, or, with a warning, if a pair does not connect within
    `_CONNECT_SECONDS`. The sockets are registered with `cleanup`.
    """
    rank = channel.rank
    offers = list(channel.all_gather(offer, "the gateways of the streams", _GatewayOffer).values())
    peers = [peer for peer in range(channel.size) if peer != rank]
    gateways = {peer: gateway for peer in peers if (gateway := offers[peer].gateway)}

    # Dial in both directions. The sockets are keyed by (dialing rank, dialed rank).
    sockets: dict[tuple[int, int], socket.socket] = {}
    if tunnel is not None:
        sockets |= {(peer, rank): cleanup.enter_context(tunnel.accept(str(peer))) for peer in peers}
        sockets |= {
            (rank, peer): cleanup.enter_context(tunnel.open(gateway_address, str(rank)))
            for peer, gateway_address in gateways.items()
        }

    # All-gather the status of the streams, until every pair is connected or some rank's time is up.
    deadline = time.monotonic() + _CONNECT_SECONDS
    while True:
        progress = _Progress({}, expired=True)
        if tunnel is not None:
            statuses = {peer: tunnel.status(gateway_address, str(rank)) for peer, gateway_address in gateways.items()}
            progress = _Progress(statuses, expired=time.monotonic() > deadline)
        reports = channel.all_gather(progress, "connecting the streams", _Progress).values()
        links = [report.links for report in reports]

        chosen = {pair: _quickest(pair, links) for pair in itertools.combinations(range(channel.size), 2)}
        unconnected = [pair for pair, direction in chosen.items() if direction is None]
        if not unconnected:
            break
        if any(report.expired for report in reports):
            if rank == 0 or rank in unconnected[0]:
                _warn(unconnected[0], offers, links, channel.ranks)
            return None
        time.sleep(_POLL_SECONDS)

    # The streams have measured each link's own round trip, so check once more that some link is long.
    directions = [direction for direction in chosen.values() if direction is not None]
    if all(
        _effective_round_trip(links[dialer][dialed].round_trip) < FAR_ROUND_TRIP_SECONDS
        for dialer, dialed in directions
    ):
        return None  # The ranks were merely busy.

    # A direction is this rank and its peer in either order, so subtracting this rank from its sum gives the peer.
    streams = {sum(direction) - rank: sockets.pop(direction) for direction in directions if rank in direction}
    for unused in sockets.values():
        unused.close()
    return streams


def _quickest(pair: tuple[int, int], links: Sequence[dict[int, LinkStatus]]) -> tuple[int, int] | None:
    """Return the (dialing, dialed) ranks of the pair's connected stream with the shorter round trip, or None."""
    statuses = {(one, other): links[one].get(other, LinkStatus()) for one, other in itertools.permutations(pair)}
    connected = {direction: status.round_trip for direction, status in statuses.items() if status.connected}
    return min(connected, key=connected.__getitem__, default=None)


def _warn(
    pair: tuple[int, int], offers: Sequence[_GatewayOffer], links: Sequence[dict[int, LinkStatus]], ranks: Sequence[int]
) -> None:
    """Warn that a pair of ranks could not connect, with the cause for each direction and the settings to fix it."""
    causes = []
    for dialer, dialed in itertools.permutations(pair):
        gateway = offers[dialed].gateway
        if gateway is None:
            causes.append(f"Rank {ranks[dialed]} does not listen: {offers[dialed].problem}.")
        elif dialed in links[dialer]:
            problem = links[dialer][dialed].problem or "no response"
            causes.append(f"Rank {ranks[dialer]} cannot reach {join_tcp(gateway[0], str(gateway[1]))}: {problem}.")

    log.warning(
        "ranks %d and %d cannot open parallel connections, so gradients are sent by gloo, "
        "which is several times slower on a long link. %s Set GLOO_SOCKET_IFNAME to the interface that leads to the "
        "other machines, and KVSTORE_GATEWAY_PORT to a range of open ports, one for each rank of the machine",
        ranks[pair[0]],
        ranks[pair[1]],
        " ".join(causes),
    )
