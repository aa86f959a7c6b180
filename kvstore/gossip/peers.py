"""Manages a gossip worker's connections to other workers, measures their speeds, and reports outages.

A worker reports a peer that answers nothing (`PeerConnections.tick`). Only the coordinator can distinguish that from a
peer that is dead or hangs. It forwards the report to all workers, since their calls may be waiting for those two.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from kvstore.config import Config
from kvstore.gossip.deadlines import repeat_pause, stall_limit
from kvstore.gossip.transfers import Outflow, Transfers
from kvstore.network.messages import Message, Probe
from kvstore.network.messages.gossip import Exchange, Load, Peer, Speed, Unreachable
from kvstore.runtime.state_machine import SCHEDULER, Action, Connect, Send
from kvstore.shared_types import Frame

MAX_PEER_CONNECTIONS = 128
"""The maximum number of connections to peers that stay open.

A process may open about 1000 files, and a new connection costs a few round trips.
"""
CHECK_EVERY = 5.0
"""The seconds between two checks for workers that do not answer. A short `KVSTORE_TIMEOUT` reduces it."""


class PeerConnections:
    """A gossip worker's pool of outgoing connections, one per endpoint, which also detects silent peers.

    Beyond `MAX_PEER_CONNECTIONS`, the least recently used connection is closed.
    """

    def __init__(self, config: Config) -> None:
        """Create an empty pool, and the tracker of its transfers. Connections are opened on first use."""
        self.transfers = Transfers(config)

        # The name of each endpoint's connection, with the most recently used last.
        self._names: dict[str, str] = {}
        self.nearest: int | None = None
        """The rank that won the race for the first model."""
        self._silent: dict[str, tuple[Peer, int]] = {}
        """By connection name, the worker that owes an answer, and how many checks have found it silent."""

        # A peer is reported at its third check, so within a quarter of the timeout.
        self._check_every = min(CHECK_EVERY, config.timeout / 12)
        self._checked_at = -math.inf

    def send(self, peer: Peer, message: Message) -> list[Action]:
        """Return the actions that send `message` to `peer`, connecting to its endpoint first if necessary.

        The peer then counts as owing an answer, so `tick` probes it if it stays silent.
        """
        name, actions = self._connect(peer)
        return [*actions, Send(name, message)]

    def transfer(self, peer: Peer, head: Exchange | Load, payload: Frame, now: float) -> tuple[Outflow, list[Action]]:
        """Start sending `payload` to `peer` in segments, whose progress is tracked. Return its `Outflow` and actions.

        This connects first if necessary. `head` is the message that announces the payload.
        """
        name, actions = self._connect(peer)
        outflow, sends = self.transfers.send(name, peer.rank, head, [payload], now)
        return outflow, actions + sends

    def answered(self, sender: str) -> None:
        """Record that a message has arrived over the connection `sender`, so that its peer is not silent."""
        self._silent.pop(sender, None)

    def lost(self, ranks: Sequence[int]) -> None:
        """Stop expecting answers from the workers `ranks`, which are gone.

        Their connections stay open, and their transfers are not cancelled.
        """
        self._silent = {name: (peer, checks) for name, (peer, checks) in self._silent.items() if peer.rank not in ranks}

    def tick(self, rank: int, now: float) -> list[Action]:
        """Periodically probe the peers that owe an answer, and report to the coordinator those that stay silent.

        A peer is probed from its second check on, and reported from its third. The probe asks for any answer, since a
        `Fetch` may rightly wait for long. `rank` is this worker's.
        """
        if now < self._checked_at + self._check_every:
            return []

        self._checked_at = now
        self._silent = {name: (peer, checks + 1) for name, (peer, checks) in self._silent.items()}

        actions: list[Action] = []
        for name, (peer, checks) in self._silent.items():
            if checks > 1:
                actions.append(Send(name, Probe()))
            if checks > 2:
                actions.append(Send(SCHEDULER, Unreachable(rank=rank, peer=peer, checks=checks)))
        return actions

    def _connect(self, peer: Peer) -> tuple[str, list[Action]]:
        """Return the name of the connection to `peer`, and the action that opens it if it is new.

        The connection becomes the most recently used, and the peer counts as silent until it answers.
        """
        # Popping the endpoint and inserting it again moves it to the end of the order of use.
        name = self._names.pop(peer.endpoint, "")
        actions = list[Action]()
        if not name:
            name = f"peer-{len(self._names)}"
            if len(self._names) == MAX_PEER_CONNECTIONS:  # Reusing a name closes its old connection.
                name = self._names.pop(next(iter(self._names)))
            actions.append(Connect(name, peer.endpoint))

        self._names[peer.endpoint] = name

        # Keep the count of checks if the same peer already owes an answer on this connection.
        if name not in self._silent or self._silent[name][0] != peer:
            self._silent[name] = peer, 0
        return name, actions


class RetryTimer:
    """A timer for repeating an unanswered request. The pauses double, since the other worker may be busy."""

    def __init__(self, now: float, pause: float) -> None:
        """Start the timer at `now`. The first repeat is due after `pause` seconds."""
        self._first = self._pause = pause
        self._since = now

    def due(self, now: float, progressed_at: float = -math.inf) -> bool:
        """Return whether to repeat the request now, and if so, start a pause twice as long.

        Progress at a later time than the last request restarts the timer with the first pause.
        """
        if progressed_at > self._since:
            self._since = progressed_at
            self._pause = self._first

        if now < self._since + self._pause:
            return False

        self._since = now
        self._pause = 2 * self._pause
        return True


MAX_PROBE_BYTES = 256 * 1024
"""The maximum size of a probe in bytes. Below that, it is as large as an exchange, so that latency counts equally."""


@dataclass
class _Probe:
    """A speed probe in flight: its transfer, and the timer for asking about it again."""

    outflow: Outflow
    repeats: RetryTimer


class Probes:
    """Collects the speeds to other workers, from exchanges and from probes, until the next `RoundEnd` reports them.

    A probe is a `Load` message full of zeros, which is timed until the receipt for its last byte arrives.
    """

    def __init__(self, config: Config, peers: PeerConnections) -> None:
        self._config = config
        self._peers = peers
        self._open: _Probe | None = None  # The probe in flight. There is at most one.
        self._found: dict[int, float] = {}  # The speeds by rank, in bytes per second, that have not been reported yet.

    def start_probe(self, rank: int, peer: Peer, size: int, now: float) -> list[Action]:
        """Start a probe of `size` bytes, at most `MAX_PROBE_BYTES`, from this worker `rank` to `peer`.

        Return the actions.

        Nothing is sent if another probe is in flight, since the two would share a slow link.
        """
        self._collect()
        if self._open is not None:
            return []

        size = max(1, min(size, MAX_PROBE_BYTES))
        outflow, actions = self._peers.transfer(peer, Load(rank=rank), bytes(size), now)
        self._open = _Probe(outflow, RetryTimer(now, repeat_pause(self._config, size, None)))
        return actions

    def note(self, outflow: Outflow) -> None:
        """Record the speed of the transfer `outflow`, if it is complete and not empty.

        It is the size over the duration, and replaces any unreported speed to that rank.
        """
        if outflow.seconds is not None and outflow.head.size:
            self._found[outflow.rank] = outflow.head.size / max(outflow.seconds, 1e-6)

    def unreachable(self, rank: int) -> None:
        """Record a speed of 0 to `rank`, which reports it as unreachable."""
        self._found[rank] = 0.0

    def tick(self, now: float) -> list[Action]:
        """Ask about a probe that makes no progress. If it has stalled, cancel it and record its peer as unreachable.

        A completed probe's speed is recorded first. The result has the messages that ask about the probe, or cancel it.
        """
        self._collect()
        if self._open is None:
            return []

        # Any data to or from that peer counts as progress, not only the probe's.
        outflow = self._open.outflow
        transfers = self._peers.transfers
        progressed_at = max(outflow.began, transfers.progressed_at(outflow.rank))
        if now < progressed_at + stall_limit(self._config, outflow.head.size, None):
            return transfers.ask(outflow, now) if self._open.repeats.due(now, outflow.active_at) else []

        # The probe has stalled.
        self._open = None
        self.unreachable(outflow.rank)
        return transfers.cancel(outflow)

    def take(self) -> list[Speed]:
        """Return and clear the speeds found since the last call, in bytes per second. 0 means unreachable."""
        self._collect()
        speeds = self._found
        self._found = {}
        return [Speed(rank, speed) for rank, speed in speeds.items()]

    def _collect(self) -> None:
        """If the probe in flight has completed, record its speed and forget it."""
        if self._open is not None and self._open.outflow.seconds is not None:
            self.note(self._open.outflow)
            self._open = None


class Outage:
    """The latest confirmed report that one worker cannot reach another.

    Only its time and a text for the user are kept. Nothing is logged or sent here.

    The report is repeated while the outage lasts, and is forgotten soon afterwards.
    """

    def __init__(self) -> None:
        self.noted_at = -math.inf
        self._text = ""

    def note(self, report: Unreachable, now: float) -> None:
        """Record a confirmed report, with its time and an explanation for the user. It replaces the previous one."""
        self.noted_at = now
        address = report.peer.endpoint.partition("|")[0]  # The rest is for workers on the same host.
        self._text = (
            f"worker {report.rank} cannot connect to worker {report.peer.rank} at {address}, although "
            "both reach the coordinator. Gossip workers must be able to connect to each other: check the routes and "
            "firewalls between them, or set DMLC_NODE_HOST to an address that the other workers can reach"
        )

    def text(self, now: float) -> str:
        """Return the outage's cause and remedy, or '' if none was reported within three `CHECK_EVERY` intervals."""
        return self._text if now < self.noted_at + 3 * CHECK_EVERY else ""
