"""Two transports in one simulated network."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from kvstore.shared_types import Frame
from tests.simulator.network import Faults, Network
from tests.simulator.transport import MemoryTransport


class Pair:
    """A server on memory://server and a client that knows it as 'server-0'."""

    def __init__(self, faults: Faults | None = None, seed: int = 0) -> None:
        self.network = Network(faults=faults or Faults(), seed=seed)
        self.server = MemoryTransport(self.network, "server")
        self.client = MemoryTransport(self.network, "client")
        self.server.bind("memory://server")
        self.client.connect("server-0", "memory://server")

    def connected(self) -> Pair:
        self.network.clock.advance(0.01)
        return self


def numbers(arrived: list[tuple[str, list[Frame]]]) -> list[int]:
    return [int(bytes(frames[0])) for _, frames in arrived]


def drain(transport: MemoryTransport, seconds: float) -> list[int]:
    until = transport._network.clock.now + seconds
    got: list[int] = []
    while arrived := transport.receive(until - transport._network.clock.now):
        got += numbers(arrived)
    return got


@pytest.fixture
def pair() -> Iterator[Pair]:
    yield Pair().connected()
