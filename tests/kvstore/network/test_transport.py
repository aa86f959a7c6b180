"""What every transport does: the same checks over ZeroMQ (tcp and ipc) and over memory."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from kvstore.config import Config
from kvstore.network.shared import SharedTransport
from kvstore.network.transport import PacedTransport, Transport
from kvstore.network.zmq import ZmqTransport
from kvstore.shared_types import Frame
from tests.simulator.network import Faults, Network, SimulatedClock
from tests.simulator.transport import MemoryTransport

Pair = tuple[Transport, Transport]


def zmq_pair(endpoint: str) -> Pair:
    listener, other = ZmqTransport(Config()), ZmqTransport(Config())
    other.connect("one", listener.bind(endpoint))
    return listener, other


def shared_pair() -> Pair:
    listener, other = (SharedTransport(ZmqTransport(Config()), Config()) for _ in range(2))
    other.connect("one", listener.bind("ipc://*"))
    return listener, other


def memory_pair() -> Pair:
    network = Network(SimulatedClock(0.0), Faults(), 0)
    listener, other = MemoryTransport(network, "a"), MemoryTransport(network, "b")
    other.connect("one", listener.bind("memory://*"))
    return listener, other


PAIRS: dict[str, Callable[[], Pair]] = {
    "tcp": lambda: zmq_pair("tcp://127.0.0.1:0"),
    "ipc": lambda: zmq_pair("ipc://*"),
    "shared": shared_pair,
    "memory": memory_pair,
}


@pytest.fixture(params=sorted(PAIRS))
def pair(request: pytest.FixtureRequest) -> Iterator[Pair]:
    listener, other = PAIRS[request.param]()
    yield listener, other
    other.close()
    listener.close()


def collect(transport: Transport, count: int) -> list[tuple[str, list[Frame]]]:
    found: list[tuple[str, list[Frame]]] = []
    deadline = time.monotonic() + 10
    while len(found) < count and time.monotonic() < deadline:
        found += transport.receive(0.5)
    return found


def test_whole_messages_in_order_both_ways(pair: Pair) -> None:
    listener, other = pair
    sent = [[b"header%d" % number, bytes([number]) * size] for number, size in enumerate((0, 1, 1 << 20, 3, 70_000))]
    for frames in sent:
        assert other.send("one", frames)
    received = collect(listener, len(sent))
    assert [[bytes(frame) for frame in frames] for _, frames in received] == sent
    assert len({sender for sender, _ in received}) == 1
    sender = received[0][0]
    for frames in reversed(sent):
        assert listener.send(sender, frames)
    back = collect(other, len(sent))
    assert [name for name, _ in back] == ["one"] * len(sent)
    assert [[bytes(frame) for frame in frames] for _, frames in back] == sent[::-1]


def test_an_unknown_peer_cannot_be_reached(pair: Pair) -> None:
    listener, _ = pair
    assert not listener.send("00112233445566aa", [b"x"])


@pytest.mark.real_clock
def test_receive_ends_without_messages_and_after_a_wake(pair: Pair) -> None:
    listener, _ = pair
    assert listener.receive(0.0) == []
    listener.wake()
    started = time.monotonic()
    assert listener.receive(5.0) == []
    assert time.monotonic() - started < 4.0


def test_close_twice(pair: Pair) -> None:
    listener, other = pair
    other.close()
    other.close()
    listener.close(flush=0.1)


def test_a_connection_to_a_process_that_ended_can_be_opened_anew(pair: Pair) -> None:
    """Its ipc socket is gone with it, which is no reason to fail: others find out that the process is lost."""
    listener, other = pair
    other.send("one", [b"hello"])
    collect(listener, 1)
    listener.close()
    other.reconnect("one")
    assert other.send("one", [b"are you there"])


@pytest.fixture
def ends() -> tuple[SimulatedClock, PacedTransport, MemoryTransport]:
    """A transport that lets 100 bytes a second pass, connected to one without a limit."""
    clock = SimulatedClock(1000.0)
    network = Network(clock, Faults(delay=(0.0, 0.0)))
    other = MemoryTransport(network, "other")
    other.bind("memory://other")
    paced = PacedTransport(MemoryTransport(network, "paced"), 100.0, clock)
    paced.connect("other", "memory://other")
    return clock, paced, other


def pump(clock: SimulatedClock, transport: Any, until: float) -> list[tuple[float, bytes]]:
    """What arrives, and when."""
    found: list[tuple[float, bytes]] = []
    while clock.now < until:
        found += [(clock.now, bytes(frames[0])) for _, frames in transport.receive(until - clock.now)]
    return found


def test_messages_leave_one_after_the_other(ends: tuple[SimulatedClock, PacedTransport, MemoryTransport]) -> None:
    clock, paced, other = ends
    assert paced.send("other", [b"a" * 50])
    assert paced.send("other", [b"b" * 100])
    found = []
    for tenth in range(1, 21):
        pump(clock, paced, 1000.0 + tenth / 10)
        found += [(tenth, bytes(frames[0])[:1]) for _, frames in other.receive(0.0)]
    assert found == [(5, b"a"), (15, b"b")]


def test_what_arrives_takes_as_long(ends: tuple[SimulatedClock, PacedTransport, MemoryTransport]) -> None:
    clock, paced, other = ends
    paced.send("other", [b"x"])
    pump(clock, paced, 1001.0)
    ((name, _),) = other.receive(1.0)
    start = clock.now
    for size in (100, 50):
        other.send(name, [b"y" * size])
    found = pump(clock, paced, start + 3.0)
    assert [(round(when - start, 3), len(text)) for when, text in found] == [(1.0, 100), (1.5, 50)]


def test_nothing_is_lost_at_the_end(ends: tuple[SimulatedClock, PacedTransport, MemoryTransport]) -> None:
    clock, paced, other = ends
    paced.send("other", [b"x" * 1000])
    pump(clock, paced, 1000.1)
    paced.close(flush=1.0)
    assert [frames for _, frames in other.receive(1.0)] == [[b"x" * 1000]]


def test_a_dropped_connection_takes_its_queue_along(
    ends: tuple[SimulatedClock, PacedTransport, MemoryTransport],
) -> None:
    clock, paced, other = ends
    paced.send("other", [b"x" * 100])
    paced.reconnect("other")
    pump(clock, paced, 1005.0)
    assert other.receive(0.0) == []


def test_connecting_to_another_peer_does_not_hurry_what_is_queued(ends):
    clock, paced, other = ends
    paced.send("other", [b"x" * 100])
    paced.connect("third", "memory://third")
    assert other.receive(0.0) == []
    pump(clock, paced, 1001.0)
    assert [frames for _, frames in other.receive(0.0)] == [[b"x" * 100]]
