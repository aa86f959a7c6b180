"""The poller finds every message, also when ZeroMQ's descriptor no longer shows it."""

from __future__ import annotations

import socket

import pytest
import zmq

from kvstore.network.zmq_events import Poller


@pytest.fixture
def ends():
    with zmq.Context() as context, context.socket(zmq.PAIR) as near, context.socket(zmq.PAIR) as far:
        near.linger = far.linger = 0
        near.bind("inproc://poller")
        far.connect("inproc://poller")
        poller = Poller()
        poller.register(near)
        assert poller.poll(0) == []
        yield poller, near, far


def test_a_socket_is_ready_until_its_last_message_is_read(ends):
    poller, near, far = ends
    far.send(b"1")
    far.send(b"2")
    for expected in b"1", b"2":
        assert poller.poll(10) == [near]
        assert near.recv() == expected
    assert poller.poll(0) == []


def test_a_message_whose_signal_another_call_has_taken(ends):
    poller, near, far = ends
    far.send(b"1")
    assert near.poll(10_000)
    assert poller.poll(0) == [], "the descriptor shows nothing"
    poller.used(near)
    assert poller.poll(0) == [near]


def test_an_idle_socket_is_not_asked(ends, monkeypatch):
    poller, _, _ = ends
    first, second = socket.socketpair()
    with first, second:
        poller.register(second.fileno())
        first.send(b"w")
        monkeypatch.setattr(poller, "has_message", lambda _: pytest.fail("asked"))
        assert poller.poll(10) == [second.fileno()]


def test_an_unregistered_socket_is_forgotten(ends):
    poller, near, far = ends
    poller.used(near)
    poller.unregister(near)
    far.send(b"1")
    assert poller.poll(0) == []
