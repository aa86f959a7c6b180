"""A transport's links: slow and silent ones, those through a gateway, and what is said of unreachable ones."""

import contextlib
import errno
import json
import socket
import threading
import time
from unittest.mock import Mock

import pytest
from msgspec import structs

from kvstore.config import Config
from kvstore.errors import AddressError
from kvstore.network import links
from kvstore.network.addresses import SERVER_ROUTE, join_gateway, join_tcp, split_tcp
from kvstore.network.zmq import ZmqTransport
from tests.kvstore.network.proxy import Proxy

pytestmark = pytest.mark.slow
CONFIG = Config(secret="0123456789abcdef", heartbeat=0.2, dead_after=4.0)
PATIENCE = 60.0


class Pair:
    """A server with a gateway, and a worker that reconnects as a session does."""

    def __init__(self, stack, round_trip=0.0):
        config = structs.replace(CONFIG, timings=json.dumps({"round_trip": round_trip}))
        self.server = stack.enter_context(contextlib.closing(ZmqTransport(config)))
        self.worker = stack.enter_context(contextlib.closing(ZmqTransport(config, watch=True)))
        self.endpoint = self.server.bind("tcp://127.0.0.1:0")
        self.gateway_port = self.server.offer_gateway(self.endpoint)
        self.at_server, self.at_worker, self.breaks = [], [], 0

    def until(self, condition):
        deadline = time.monotonic() + PATIENCE
        while not condition():
            assert time.monotonic() < deadline
            self.at_server += [bytes(frames[-1]) for _, frames in self.server.receive(0.01)]
            self.at_worker += [bytes(frames[-1]) for _, frames in self.worker.receive(0.01)]
            for name in self.worker.broken():
                self.breaks += 1
                self.worker.reconnect(name)

    def exchange(self, up=b"question", down=b"answer"):
        self.at_server, self.at_worker = [], []
        assert self.worker.send("s", [b"header", up])
        self.until(lambda: self.at_server or self.breaks)
        assert self.server.send(self.worker.node, [b"header", down])
        self.until(lambda: self.at_worker or self.breaks)
        assert (self.breaks, self.at_server, self.at_worker) == (0, [up], [down])


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


def proxy_to(stack, port, rate=None):
    return stack.enter_context(Proxy(("127.0.0.1", int(port)), rate))


@pytest.mark.real_clock
@pytest.mark.parametrize("direction", ["up", "down"])
@pytest.mark.parametrize("through_gateway", [False, True])
def test_a_frame_that_takes_longer_than_dead_after_is_not_cut(stack, direction, through_gateway):
    pair, rate = Pair(stack), 100_000
    proxy = proxy_to(stack, pair.gateway_port if through_gateway else split_tcp(pair.endpoint)[1], rate)
    host, port = proxy.address
    pair.worker.connect("s", join_gateway(host, port, SERVER_ROUTE) if through_gateway else join_tcp(host, str(port)))
    pair.exchange(**{direction: bytes(int(1.25 * CONFIG.dead_after * rate))})


def test_a_direct_connection_that_carries_nothing_is_replaced(stack):
    pair = Pair(stack)
    proxy = proxy_to(stack, split_tcp(pair.endpoint)[1])
    pair.worker.connect("s", join_tcp("127.0.0.1", str(proxy.address[1])))
    pair.exchange()
    proxy.swallow()
    pair.until(lambda: pair.breaks)
    pair.at_server, pair.at_worker = [], []

    # ZeroMQ reconnects too, and its connection can displace ours at the server. So repeat, as a session does.
    def is_answered():
        pair.worker.send("s", [b"header", b"question"])
        if b"question" in pair.at_server:
            pair.server.send(pair.worker.node, [b"header", b"answer"])
        return b"answer" in pair.at_worker

    pair.until(is_answered)


@pytest.mark.parametrize("far", [False, True])
def test_a_link_moves_to_the_servers_gateway_only_if_it_is_far(stack, far):
    pair = Pair(stack, round_trip=0.005 if far else 0.004)
    proxy = proxy_to(stack, pair.gateway_port)
    pair.worker.connect("s", f"{pair.endpoint}|{join_gateway(*proxy.address, SERVER_ROUTE)}")
    pair.until(lambda: not pair.worker._links._links["s"].gateway)
    assert pair.breaks == far
    pair.breaks = 0
    pair.exchange()
    assert (proxy.connections >= 2, pair.server._links._tunnel is not None) == (far, far)


def test_a_far_link_stays_direct_and_says_why_if_the_gateway_is_unreachable(stack):
    pair, closed = Pair(stack, round_trip=0.1), stack.enter_context(socket.socket())
    closed.bind(("127.0.0.1", 0))
    pair.worker.connect("s", f"{pair.endpoint}|{join_gateway(*closed.getsockname(), SERVER_ROUTE)}")
    pair.until(lambda: f"127.0.0.1:{closed.getsockname()[1]}: connection refused" in pair.worker.link("s").problem)
    assert pair.worker.link("s").connected
    pair.exchange()


@pytest.mark.parametrize(("listens", "cause"), [(False, "connection refused"), (True, "it accepts connections but")])
def test_an_unreachable_peer_is_described_with_address_and_cause(stack, monkeypatch, listens, cause):
    monkeypatch.setattr(links, "_DIAGNOSE_AFTER", 0.5)
    pair, peer = Pair(stack), stack.enter_context(socket.socket())
    peer.bind(("127.0.0.1", 0))
    if listens:
        peer.listen()
    address = f"127.0.0.1:{peer.getsockname()[1]}"
    pair.worker.connect("s", f"tcp://{address}")
    pair.until(lambda: pair.worker.link("s").problem)
    assert pair.worker.link("s").problem.startswith(f"{address}: {cause}")


def test_connection_events_and_heartbeats_do_not_end_the_wait_for_a_message(stack):
    pair = Pair(stack)
    pair.worker.connect("s", pair.endpoint)
    timer = threading.Timer(0.5, pair.worker.send, ("s", [b"late"]))
    timer.start()
    arrived = pair.server.receive(PATIENCE)
    timer.join()
    assert arrived == [(pair.worker.node, [b"late"])]


def test_a_gateway_port_that_is_in_use_is_named(stack):
    taken = stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
    server = stack.enter_context(contextlib.closing(ZmqTransport(Config(gateway_port=str(taken)))))
    with pytest.raises(AddressError, match=f"KVSTORE_GATEWAY_PORT={taken}: in use"):
        server.offer_gateway(server.bind("tcp://127.0.0.1:0"))


def test_a_lack_of_descriptors_is_not_reported_as_a_gateway_port_in_use(stack, monkeypatch):
    monkeypatch.setattr(socket, "create_server", Mock(side_effect=OSError(errno.EMFILE, "Too many open files")))
    with pytest.raises(OSError, match="Too many open files"):
        Pair(stack)
