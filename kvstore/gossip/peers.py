"""A gossip worker's connections to other workers, and how fast they are. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import count
from typing import NamedTuple

from kvstore.network.messages import Message
from kvstore.network.messages.gossip import Load, Loaded, Peer, Speed
from kvstore.runtime.state_machine import Action, Connect, Send
from kvstore.shared_types import Frame

MOST_CONNECTIONS = 128
"""This many connections stay open. A process may open some 1000 files, and a new connection costs a few round trips."""


class Peers:
    """One connection per endpoint; beyond `MOST_CONNECTIONS` the least recently used one is given up."""

    def __init__(self) -> None:
        self._names: dict[str, str] = {}  # by endpoint, the last one used at the end

    def send(self, peer: Peer, message: Message, frames: Sequence[Frame] = ()) -> list[Action]:
        """Send to a worker at the address where it listens, connecting first if need be."""
        name, actions = self._names.pop(peer.endpoint, ""), list[Action]()
        if not name:
            name = f"peer-{len(self._names)}"
            if len(self._names) == MOST_CONNECTIONS:  # a name that is connected again gives up its old connection
                name = self._names.pop(next(iter(self._names)))
            actions.append(Connect(name, peer.endpoint))
        self._names[peer.endpoint] = name
        return [*actions, Send(name, message, frames)]


class Repeats:
    """When to send again what got no answer. The pauses double: the answer may be large, or the other worker busy."""

    def __init__(self, now: float, pause: float) -> None:
        self._pause, self._next = pause, now + pause

    def due(self, now: float) -> bool:
        if now < self._next:
            return False
        self._pause *= 2
        self._next = now + self._pause
        return True


LARGEST_PROBE = 256 * 1024
"""A probe is as large as an exchange, so that latency counts equally in both, but it has at most this many bytes."""


class _Probe(NamedTuple):
    rank: int
    size: int
    sent: float
    ends: float


class Probes:
    """Collects the speeds to other workers, from exchanges and from probes, until the next `RoundEnd` reports them.

    A probe is a `Load` message full of zeros, timed until the peer answers `Loaded`. `bytes` counts what probes sent.
    """

    def __init__(self, peers: Peers) -> None:
        self.bytes = 0
        self._peers = peers
        self._sequences = count(1)
        self._open: dict[int, _Probe] = {}
        self._found: dict[int, float] = {}

    def load(self, rank: int, peer: Peer, size: int, now: float, timeout: float) -> list[Action]:
        """Measure the speed of `size` bytes to a worker; no answer within `timeout` means that it is unreachable."""
        size = max(1, min(size, LARGEST_PROBE))
        self.bytes += size
        sequence = next(self._sequences)
        self._open[sequence] = _Probe(peer.rank, size, now, now + timeout)
        return self._peers.send(peer, Load(sequence=sequence, rank=rank), [bytes(size)])

    def loaded(self, message: Loaded, now: float) -> None:
        probe = self._open.pop(message.sequence, None)
        if probe is not None and probe.rank == message.rank:
            self.note(probe.rank, probe.size, now - probe.sent)

    def note(self, rank: int, size: int, seconds: float) -> None:
        if size:
            self._found[rank] = size / max(seconds, 1e-6)

    def unreachable(self, rank: int) -> None:
        self._found[rank] = 0.0

    def tick(self, now: float) -> None:
        for sequence, probe in list(self._open.items()):
            if now >= probe.ends:
                del self._open[sequence]
                self.unreachable(probe.rank)

    def take(self) -> list[Speed]:
        """Return the speeds found since the last call, in bytes per second; 0 means unreachable."""
        found, self._found = self._found, {}
        return [Speed(rank, speed) for rank, speed in found.items()]
