"""Transports over ZeroMQ."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator

import pytest

from kvstore.config import Config
from kvstore.network.zmq import ZmqTransport

PATIENCE = 20.0
CONFIG = Config()
type Make = Callable[..., ZmqTransport]


@pytest.fixture
def make() -> Iterator[Make]:
    """Makes transports and closes them."""
    made: list[ZmqTransport] = []

    def build(config: Config = CONFIG, node: str = "") -> ZmqTransport:
        made.append(ZmqTransport(config, node))
        return made[-1]

    yield build
    for transport in made:
        transport.close()


def until(transport: ZmqTransport, condition: Callable[[], bool]) -> None:
    end = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < end
        transport.receive(0.02)
