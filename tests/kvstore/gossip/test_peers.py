"""Connections to other workers, and their speeds."""

from __future__ import annotations

from kvstore.gossip.peers import LARGEST_PROBE, MOST_CONNECTIONS, Peers, Probes
from kvstore.network.messages.gossip import Load, Loaded, Peer, Speed
from kvstore.runtime.state_machine import Connect, Send

PEER = Peer(3, "tcp://a:1")
MESSAGE = Loaded(sequence=1, rank=0)


def test_a_connection_is_opened_once() -> None:
    peers, peer = Peers(), Peer(3, "tcp://a:1")
    assert peers.send(peer, MESSAGE) == [Connect("peer-0", "tcp://a:1"), Send("peer-0", MESSAGE)]
    assert peers.send(peer, MESSAGE, [b"x"]) == [Send("peer-0", MESSAGE, [b"x"])]


def test_beyond_a_number_the_longest_unused_is_given_up() -> None:
    peers = Peers()
    many = [Peer(rank, f"tcp://a:{rank}") for rank in range(MOST_CONNECTIONS)]
    for peer in [*many, many[0]]:
        peers.send(peer, MESSAGE)
    new = Peer(9999, "tcp://new:1")
    assert peers.send(new, MESSAGE) == [Connect("peer-1", "tcp://new:1"), Send("peer-1", MESSAGE)]
    assert peers.send(many[0], MESSAGE) == [Send("peer-0", MESSAGE)]


def test_bytes_per_second_until_the_answer() -> None:
    probes = Probes(Peers())
    *_, send = probes.load(0, PEER, 1000, 10.0, 5.0)
    assert send == Send("peer-0", Load(sequence=1, rank=0), [bytes(1000)])
    probes.loaded(Loaded(sequence=7, rank=3), 10.5)
    probes.loaded(Loaded(sequence=1, rank=4), 10.5)  # neither is the answer
    assert probes.take() == []
    probes.load(0, PEER, 2 * LARGEST_PROBE, 20.0, 5.0)
    probes.loaded(Loaded(sequence=2, rank=3), 20.5)
    assert probes.take() == [Speed(3, 2 * LARGEST_PROBE)]
    assert probes.take() == []


def test_no_answer_means_unreachable() -> None:
    probes = Probes(Peers())
    probes.load(0, PEER, 1000, 10.0, 5.0)
    probes.tick(14.9)
    assert probes.take() == []
    probes.tick(15.0)
    assert probes.take() == [Speed(3, 0.0)]
    probes.loaded(Loaded(sequence=1, rank=3), 16.0)
    assert probes.take() == [], "too late"
