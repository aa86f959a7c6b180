"""A gossip worker's connections to other workers, and how fast they are. Pure."""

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

MOST_CONNECTIONS = 128
"""This many connections stay open. A process may open some 1000 files, and a new connection costs a few round trips."""
CHECK_EVERY = 5.0
"""Seconds between two checks for workers that do not answer; less with a short `KVSTORE_TIMEOUT`."""


class Peers:
    """One connection per endpoint; beyond `MOST_CONNECTIONS` the least recently used one is given up."""

    def __init__(self, config: Config) -> None:
        self.transfers = Transfers(config)
        self._names: dict[str, str] = {}  # by endpoint, the last one used at the end
        self.nearest: int | None = None
        """The rank that won the race for the first model."""
        self._silent: dict[str, tuple[Peer, int]] = {}
        """By connection: a worker that owes an answer, and how many checks have found that."""
        self._check_every = min(CHECK_EVERY, config.timeout / 12)
        self._checked_at = -math.inf

    def send(self, peer: Peer, message: Message, frames: Sequence[Frame] = ()) -> list[Action]:
        """Send to a worker at the address where it listens, connecting first if need be."""
        name, actions = self._connect(peer)
        return [*actions, Send(name, message, frames)]

    def transfer(self, peer: Peer, head: Exchange | Load, payload: Frame, now: float) -> tuple[Outflow, list[Action]]:
        """Like `send`, for a payload whose progress has to be seen."""
        name, actions = self._connect(peer)
        outflow, sends = self.transfers.send(name, peer.rank, head, [payload], now)
        return outflow, actions + sends

    def answered(self, sender: str) -> None:
        self._silent.pop(sender, None)

    def lost(self, ranks: Sequence[int]) -> None:
        self._silent = {name: (peer, checks) for name, (peer, checks) in self._silent.items() if peer.rank not in ranks}

    def tick(self, rank: int, now: float) -> list[Action]:
        """Ask silent workers for any answer, since a `Fetch` may rightly wait for long. Report those that give none."""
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
        name = self._names.pop(peer.endpoint, "")
        actions = list[Action]()
        if not name:
            name = f"peer-{len(self._names)}"
            if len(self._names) == MOST_CONNECTIONS:  # a name that is connected again gives up its old connection
                name = self._names.pop(next(iter(self._names)))
            actions.append(Connect(name, peer.endpoint))
        self._names[peer.endpoint] = name
        if name not in self._silent or self._silent[name][0] != peer:
            self._silent[name] = peer, 0
        return name, actions


class Repeats:
    """When to ask again after no answer. The pauses double, since the other worker may be busy."""

    def __init__(self, now: float, pause: float) -> None:
        self._first = self._pause = pause
        self._since = now

    def due(self, now: float, progressed_at: float = -math.inf) -> bool:
        """Return whether to ask now. Progress begins the first pause again."""
        if progressed_at > self._since:
            self._since, self._pause = progressed_at, self._first
        if now < self._since + self._pause:
            return False
        self._since, self._pause = now, 2 * self._pause
        return True


LARGEST_PROBE = 256 * 1024
"""A probe is as large as an exchange, so that latency counts equally in both, but it has at most this many bytes."""


@dataclass
class _Probe:
    outflow: Outflow
    repeats: Repeats


class Probes:
    """Collects the speeds to other workers, from exchanges and from probes, until the next `RoundEnd` reports them.

    A probe is a `Load` message full of zeros, timed until the receipt for its last byte.
    """

    def __init__(self, config: Config, peers: Peers) -> None:
        self._config = config
        self._peers = peers
        self._open: _Probe | None = None
        self._found: dict[int, float] = {}

    def load(self, rank: int, peer: Peer, size: int, now: float) -> list[Action]:
        """Measure the speed of `size` bytes to a worker, unless a probe is in flight: they would share a slow link."""
        self._collect()
        if self._open is not None:
            return []
        size = max(1, min(size, LARGEST_PROBE))
        outflow, actions = self._peers.transfer(peer, Load(rank=rank), bytes(size), now)
        self._open = _Probe(outflow, Repeats(now, repeat_pause(self._config, size, None)))
        return actions

    def note(self, outflow: Outflow) -> None:
        """Note the speed of a transfer, if it is complete."""
        if outflow.seconds is not None and outflow.head.size:
            self._found[outflow.rank] = outflow.head.size / max(outflow.seconds, 1e-6)

    def unreachable(self, rank: int) -> None:
        self._found[rank] = 0.0

    def tick(self, now: float) -> list[Action]:
        """Ask about a probe that does not advance. If it stalls, its receiver is unreachable."""
        self._collect()
        if self._open is None:
            return []
        outflow = self._open.outflow
        transfers = self._peers.transfers
        progressed_at = max(outflow.began, transfers.progressed_at(outflow.rank))
        if now < progressed_at + stall_limit(self._config, outflow.head.size, None):
            return transfers.ask(outflow, now) if self._open.repeats.due(now, outflow.active_at) else []
        self._open = None
        self.unreachable(outflow.rank)
        return transfers.cancel(outflow)

    def take(self) -> list[Speed]:
        """Return the speeds found since the last call, in bytes per second; 0 means unreachable."""
        self._collect()
        found = self._found
        self._found = {}
        return [Speed(rank, speed) for rank, speed in found.items()]

    def _collect(self) -> None:
        if self._open is not None and self._open.outflow.seconds is not None:
            self.note(self._open.outflow)
            self._open = None
