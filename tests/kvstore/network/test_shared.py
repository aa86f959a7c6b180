"""Large frames go through shared memory where both ends agree, and else as ever."""

from __future__ import annotations

import gc
import os
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any

import msgspec
import numpy as np
import pytest

from kvstore.config import Config, TransportName
from kvstore.network import shared as shared_transport
from kvstore.network.addresses import advertise
from kvstore.network.shared import INLINE, SHARED_FROM, Placed, RegionOffer, SharedTransport
from kvstore.network.zmq import ZmqTransport
from kvstore.shared_types import Frame, Role

HEADER = msgspec.msgpack.encode({"type": "Push"})
CONFIG = Config(role=Role.SERVER, root_uri="127.0.0.1")
LARGE = bytes(range(256)) * (SHARED_FROM // 256)
pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs memfd_create")


class Spy(ZmqTransport):
    """Keeps what it sends and receives."""

    def __init__(self, config: Config) -> None:
        super().__init__(config)
        self.sent: list[list[Frame]] = []

    def send(self, to: str, frames: Any) -> bool:
        self.sent.append(list(frames))
        return super().send(to, frames)


class End:
    """A transport, what it sends below, and what has arrived."""

    def __init__(self, config: Config) -> None:
        self.below = Spy(config)
        self.transport = SharedTransport(self.below, config)
        self.arrived: list[tuple[str, list[Frame]]] = []

    def pump(self) -> None:
        self.arrived += self.transport.receive(0.01)

    def take(self) -> tuple[str, list[Frame]]:
        return self.arrived.pop(0)


Link = Callable[..., tuple[End, End]]


@pytest.fixture
def link() -> Iterator[Link]:
    """Makes a server and a worker connected to it; they have agreed where they can."""
    ends: list[End] = []

    def build(transport: TransportName = TransportName.AUTO) -> tuple[End, End]:
        server, worker = End(CONFIG), End(msgspec.structs.replace(CONFIG, transport=transport))
        ends.extend((worker, server))
        bound = [server.transport.bind(endpoint) for endpoint in ("tcp://127.0.0.1:0", "ipc://*")]
        worker.transport.connect("server", advertise(CONFIG, bound))
        assert worker.transport.send("server", [b"hello"])
        until(lambda: bool(server.arrived), server, worker)
        assert server.transport.send(server.arrived[0][0], [b"welcome"])
        until(lambda: bool(worker.arrived), server, worker)
        assert worker.transport.send("server", [b"and back"])  # by now all that was offered has been answered
        until(lambda: len(server.arrived) == 2, server, worker)
        server.take(), worker.take()
        return server, worker

    yield build
    for end in ends:
        end.transport.close()


def until(condition: Callable[[], bool], *ends: End) -> None:
    deadline = time.monotonic() + 20
    while not condition():
        assert time.monotonic() < deadline
        for end in ends:
            end.pump()


def exchanged(server: End, worker: End, frames: list[Frame]) -> tuple[str, list[bytes]]:
    """Send a message to the server; return its sender and what arrived."""
    before = len(server.arrived)
    assert worker.transport.send("server", frames)
    until(lambda: len(server.arrived) > before, server, worker)
    sender, found = server.arrived[-1]
    return sender, [bytes(frame) for frame in found]


def test_large_frames_are_not_in_the_message(link: Link) -> None:
    server, worker = link()
    message: list[Frame] = [HEADER, LARGE, b"small", LARGE[::-1]]
    sender, found = exchanged(server, worker, message)
    assert found == message
    assert [len(frame) for frame in worker.below.sent[-1][1:]] == [5]
    assert server.transport.send(sender, message)
    until(lambda: bool(worker.arrived), server, worker)
    assert worker.take() == ("server", message)
    assert sum(len(frame) for frame in server.below.sent[-1]) < 100


def test_what_is_shared_may_be_overwritten_at_once(link: Link) -> None:
    server, worker = link()
    gradient = bytearray(LARGE)
    assert worker.transport.send("server", [HEADER, memoryview(gradient)])
    gradient[:] = bytes(len(gradient))
    until(lambda: len(server.arrived) == 2, server, worker)
    assert bytes(server.arrived[-1][1][1]) == LARGE


def test_arrays_of_the_transport_are_sent_without_a_copy(link: Link) -> None:
    server, worker = link()
    (sender, _), value = server.take(), server.transport.empty(SHARED_FROM, np.dtype(np.float32))
    value[:] = np.arange(SHARED_FROM)
    assert server.transport.send(sender, [HEADER, value.view(np.uint8).data])
    value[0] = 7  # nobody does that; here it shows that there is one memory
    until(lambda: bool(worker.arrived), server, worker)
    found = np.frombuffer(worker.take()[1][1], np.float32)
    assert found[0] == 7 and np.array_equal(found[1:], np.arange(1, SHARED_FROM))


def test_small_arrays_and_those_of_a_transport_without_readers_are_ordinary() -> None:
    end = End(CONFIG)
    for size in (10, SHARED_FROM):
        array = end.transport.empty(size, np.dtype(np.float16))
        assert (array.size, array.dtype.name, array.flags.owndata) == (size, "float16", True)
    end.transport.close()


@pytest.mark.parametrize("how", ["tcp", "another namespace", "no such files"])
def test_without_shared_memory_all_is_in_the_message(how: str, link: Link, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*arguments: object) -> None:
        raise PermissionError("not yours")

    if how == "another namespace":
        monkeypatch.setattr(shared_transport, "SharedView", fail)
    if how == "no such files":
        monkeypatch.setattr("kvstore.network.region.create_memfd", fail)
    server, worker = link(TransportName.TCP if how == "tcp" else TransportName.AUTO)
    sender, found = exchanged(server, worker, [HEADER, LARGE])
    assert found == [HEADER, LARGE] == worker.below.sent[-1]
    assert server.transport.send(sender, [HEADER, LARGE])
    assert server.below.sent[-1] == [HEADER, LARGE]


def test_a_message_for_nobody_takes_no_memory(link: Link, monkeypatch: pytest.MonkeyPatch) -> None:
    server, _ = link()
    sender, _ = server.take()
    monkeypatch.setattr(server.below, "send", lambda to, frames: False)
    for _ in range(5):
        assert not server.transport.send(sender, [HEADER, LARGE])
    monkeypatch.undo()
    assert server.transport.send(sender, [HEADER, LARGE])
    assert msgspec.msgpack.decode(server.below.sent[-1][0], type=Placed).places == [(0, len(LARGE))]


def test_a_process_that_connects_anew_shares_memory_again(link: Link) -> None:
    server, worker = link()
    endpoint = f"ipc://{server.below._folders[0]}/socket"
    worker.transport.connect("server", endpoint)
    until(lambda: "server" in worker.transport._rows, server, worker)
    assert exchanged(server, worker, [HEADER, LARGE])[1] == [HEADER, LARGE]
    assert len(worker.below.sent[-1]) == 1


def test_slots_of_lost_messages_come_free(link: Link, monkeypatch: pytest.MonkeyPatch) -> None:
    """They stayed taken: each lost connection cost up to the credit of a worker, and of a server too."""
    server, worker = link()
    sender, _ = server.take()
    for end, to in ((worker, "server"), (server, sender)):
        monkeypatch.setattr(end.below, "send", lambda to, frames: True)
        for _ in range(12):
            assert end.transport.send(to, [HEADER, LARGE])
        monkeypatch.undo()
        assert in_use(end) == 12
    worker.transport.reconnect("server")
    assert exchanged(server, worker, [HEADER, LARGE])[1] == [HEADER, LARGE]
    until(lambda: "server" in worker.transport._rows and sender in server.transport._rows, server, worker)
    server.arrived.clear()
    assert in_use(worker) == in_use(server) == 0


def in_use(end: End) -> int:
    gc.collect()
    assert end.transport._region is not None
    return int(np.count_nonzero(end.transport._region._table))


def test_what_comes_late_from_a_lost_connection_is_left_to_be_repeated(
    link: Link, monkeypatch: pytest.MonkeyPatch
) -> None:
    """ZeroMQ hands it over as from a peer with a random name; its slot may hold something else by then."""
    server, worker = link()
    receive, before = server.below.receive, len(server.arrived)
    monkeypatch.setattr(server.below, "receive", lambda timeout: [("00aa", frames) for _, frames in receive(timeout)])
    assert worker.transport.send("server", [HEADER, LARGE])
    assert worker.transport.send("server", [b"small"])
    until(lambda: len(server.arrived) > before, server, worker)
    assert server.arrived[before:] == [("00aa", [b"small"])]


def nonsense() -> dict[str, list[Frame]]:
    encode = msgspec.msgpack.encode
    header = msgspec.Raw(b"\x80")
    return {
        "no such type": [encode(["Sesame"])],
        "an array that is none": [b"\x93"],
        "a slot that does not exist": [encode(Placed(header, [(99_999, 1)]))],
        "more bytes than a slot has": [encode(Placed(header, [(0, 1 << 40)]))],
        "a header nested too deeply": [b"\x93\xa6Placed" + b"\x91" * 1_000_000 + b"\x90\x90"],
        "more frames than a message may have": [encode(Placed(header, [(0, 1)] * CONFIG.limits.frames))],
        "a frame that is missing": [encode(Placed(header, [(INLINE, 1)]))],
        "a frame too many": [encode(Placed(header, [])), b"left over"],
        "a row that does not exist": [encode(["Accept", 0])],
    }


@pytest.mark.parametrize("what", sorted(nonsense()))
def test_nonsense_is_handed_on_as_it_came(what: str, link: Link) -> None:
    server, worker = link()
    message = nonsense()[what]
    worker.below.send("server", message)
    until(lambda: len(server.arrived) == 2, server, worker)
    assert [bytes(frame) for frame in server.arrived[-1][1]] == message


def test_an_offer_of_our_own_region_is_not_accepted(link: Link) -> None:
    server, worker = link()
    region = server.transport._region
    assert region is not None
    sent, offer = len(server.below.sent), msgspec.msgpack.encode(RegionOffer(region.process, region.file, region.token))
    assert exchanged(server, worker, [offer])[1] == [offer]
    assert len(server.below.sent) == sent


def test_an_offer_of_something_else_is_not_accepted(link: Link) -> None:
    server, worker = link()
    sent = len(server.below.sent)
    worker.below.send("server", [msgspec.msgpack.encode(RegionOffer(os.getpid(), 0, "0" * 16))])
    assert exchanged(server, worker, [HEADER])[1] == [HEADER]
    assert len(server.below.sent) == sent


def test_a_connection_can_be_opened_anew_again_and_again(link: Link) -> None:
    server, worker = link()
    for _ in range(3):
        worker.transport.reconnect("server")
        sender, found = exchanged(server, worker, [HEADER, LARGE])
        assert found == [HEADER, LARGE]
        exchanged(server, worker, [HEADER])  # by now all that was offered has been answered
        assert server.transport.send(sender, [HEADER, LARGE])
        until(lambda: bool(worker.arrived), server, worker)
        assert worker.take() == ("server", [HEADER, LARGE])


def test_accepting_what_was_never_offered_is_passed_on_to_be_refused(link):
    frames = [msgspec.msgpack.encode(["Accept", 1])]
    assert exchanged(*link(TransportName.TCP), frames)[1] == frames
