"""Connections to other workers, and their speeds."""

from __future__ import annotations

from kvstore.config import Config
from kvstore.gossip.peers import MAX_PEER_CONNECTIONS, MAX_PROBE_BYTES, PeerConnections, Probes, RetryTimer
from kvstore.network.messages.gossip import Fetch, Load, Peer, Receipt, Speed
from kvstore.runtime.state_machine import Connect, Send

CONFIG = Config()
PEER = Peer(3, "tcp://a:1")
MESSAGE = Fetch(rank=0)


def test_a_connection_is_opened_once() -> None:
    peers, peer = PeerConnections(CONFIG), Peer(3, "tcp://a:1")
    assert peers.send(peer, MESSAGE) == [Connect("peer-0", "tcp://a:1"), Send("peer-0", MESSAGE)]
    assert peers.send(peer, MESSAGE) == [Send("peer-0", MESSAGE)]


def test_beyond_a_number_the_longest_unused_is_given_up() -> None:
    peers = PeerConnections(CONFIG)
    many = [Peer(rank, f"tcp://a:{rank}") for rank in range(MAX_PEER_CONNECTIONS)]
    for peer in [*many, many[0]]:
        peers.send(peer, MESSAGE)
    new = Peer(9999, "tcp://new:1")
    assert peers.send(new, MESSAGE) == [Connect("peer-1", "tcp://new:1"), Send("peer-1", MESSAGE)]
    assert peers.send(many[0], MESSAGE) == [Send("peer-0", MESSAGE)]


def test_pauses_double_and_progress_begins_them_again() -> None:
    repeats = RetryTimer(0.0, 2.0)
    assert [now for now in range(10) if repeats.due(now)] == [2, 6]
    assert [now for now in range(10, 30) if repeats.due(now, progressed_at=min(now, 20))] == [22, 26]


def test_bytes_per_second_until_the_last_receipt() -> None:
    peers = PeerConnections(CONFIG)
    probes = Probes(CONFIG, peers)
    *_, send = probes.start_probe(0, PEER, 1000, 10.0)
    assert send == Send("peer-0", Load(rank=0, transfer=1, size=1000), [bytes(1000)])
    assert probes.start_probe(0, Peer(4, "tcp://a:2"), 1000, 10.0) == [], "one at a time"
    peers.transfers.receive_receipt("peer-0", Receipt(transfer=7, received=1000), 10.5)
    peers.transfers.receive_receipt("peer-1", Receipt(transfer=1, received=1000), 10.5)  # neither is the answer
    assert probes.take() == []
    peers.transfers.receive_receipt("peer-0", Receipt(transfer=1, received=1000), 12.0)
    assert probes.take() == [Speed(3, 500.0)]
    probes.start_probe(0, PEER, 2 * MAX_PROBE_BYTES, 20.0)
    peers.transfers.receive_receipt("peer-0", Receipt(transfer=2, received=MAX_PROBE_BYTES), 20.5)
    assert probes.take() == [Speed(3, 2 * MAX_PROBE_BYTES)]
    assert probes.take() == []


def test_a_probe_that_stalls_means_unreachable() -> None:
    peers = PeerConnections(CONFIG)
    probes = Probes(CONFIG, peers)
    probes.start_probe(0, PEER, 10_000, 10.0)  # it may stall for 5 s, and 3 s for its size
    peers.transfers.receive_receipt("peer-0", Receipt(transfer=1, received=1), 17.0)
    probes.tick(24.9)
    assert probes.take() == []
    probes.tick(25.0)
    assert probes.take() == [Speed(3, 0.0)]
    peers.transfers.receive_receipt("peer-0", Receipt(transfer=1, received=10_000), 26.0)
    assert probes.take() == [], "too late"
