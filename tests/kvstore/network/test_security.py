"""Who knows the secret gets in; of others not one message is taken, and both sides learn why."""

from __future__ import annotations

import contextlib
import logging
import select
import socket
import threading
import time

import pytest

from kvstore.config import Config
from kvstore.network.security import MAX_UNAUTHENTICATED, why_refused
from tests.kvstore.network.conftest import PATIENCE, Make

OURS = Config(secret="the secret of this job")
THEIRS = Config(secret="the secret of another job")
OPEN = Config(insecure=True)


@pytest.mark.parametrize(
    ("stranger", "reason"),
    [
        (THEIRS, "has a different secret than this process"),
        (Config(), "has a different secret than this process"),
        (OPEN, "has a different secret than this process"),
    ],
)
def test_a_stranger_cannot_send_a_message(
    make: Make, caplog: pytest.LogCaptureFixture, stranger: Config, reason: str
) -> None:
    server, friend, other = make(OURS), make(OURS), make(stranger)
    endpoint = server.bind("tcp://127.0.0.1:0")
    other.connect("server", endpoint)
    other.send("server", [b"let me in"])
    got: list[str] = []
    end = time.monotonic() + PATIENCE
    with caplog.at_level(logging.WARNING):
        while "rejected" not in caplog.text:
            assert time.monotonic() < end
            why_refused(endpoint, stranger)  # once more: who gives up first is not reported
            got += [sender for sender, _ in server.receive(0.1)]
    assert f"a connection to {endpoint} from " in caplog.text and "KVSTORE_SECRET" in caplog.text
    assert OURS.secret not in caplog.text and THEIRS.secret not in caplog.text
    friend.connect("server", endpoint)
    friend.send("server", [b"hello"])
    while not got:
        assert time.monotonic() < end
        got += [sender for sender, _ in server.receive(0.1)]
    assert got == [friend.node]
    refused = why_refused(endpoint, stranger, PATIENCE)
    assert refused is not None and reason in refused[0] and "same KVSTORE_SECRET" in refused[1]
    assert why_refused(endpoint, OURS, PATIENCE) is None


def test_who_listens_without_the_secret_gets_nothing(make: Make) -> None:
    """Another user may wait at the port where a job will be: it must learn neither messages nor the secret."""
    for listener in (THEIRS, OPEN):
        squatter, worker = make(listener), make(OURS)
        endpoint = squatter.bind("tcp://127.0.0.1:0")
        worker.connect("scheduler", endpoint)
        worker.send("scheduler", [b"my gradients"])
        refused = why_refused(endpoint, OURS, PATIENCE)
        assert refused is not None and "a different secret than this process" in refused[0]
        assert squatter.receive(0.2) == []


def test_strangers_cannot_hold_any_number_of_connections(make: Make) -> None:
    """Each could leave a part of a frame, which ZeroMQ stores, and wait."""
    server = make(OURS)
    port = int(server.bind("tcp://127.0.0.1:0").rpartition(":")[2])
    with contextlib.ExitStack() as stack:
        strangers = [stack.enter_context(socket.create_connection(("127.0.0.1", port))) for _ in range(80)]
        left, end = set(strangers), time.monotonic() + PATIENCE
        while len(left) > MAX_UNAUTHENTICATED:
            assert time.monotonic() < end, len(left)
            server.receive(0.05)
            left -= {connection for connection in select.select(list(left), [], [], 0)[0] if _ended(connection)}
        assert len(left) == MAX_UNAUTHENTICATED
    friend = make(OURS)
    friend.connect("server", f"tcp://127.0.0.1:{port}")
    friend.send("server", [b"hello"])
    got: list[str] = []
    while not got:
        assert time.monotonic() < end
        got += [sender for sender, _ in server.receive(0.1)]
    assert got == [friend.node], "once they are gone, there is room again"


@pytest.mark.parametrize("greeting", [b"GET / HTTP/1.1\r\nHost: a\r\n\r\n", b"SSH-2.0-OpenSSH_9.9\r\n"])
def test_those_who_speak_another_protocol_leave_room_for_the_job(make: Make, greeting: bytes) -> None:
    """ZeroMQ tells of no failed handshake then, only that the connection ended."""
    server, friend = make(OURS), make(OURS)
    endpoint = server.bind("tcp://127.0.0.1:0")
    for _ in range(MAX_UNAUTHENTICATED + 10):
        with socket.create_connection(("127.0.0.1", int(endpoint.rpartition(":")[2]))) as stranger:
            stranger.sendall(greeting)
            while not _ended(stranger):
                pass
        server.receive(0.0)
    friend.connect("server", endpoint)
    friend.send("server", [b"hello"])
    end = time.monotonic() + PATIENCE
    while not (got := server.receive(0.1)):
        assert time.monotonic() < end
    assert server.send(got[0][0], [b"welcome"])
    while not friend.receive(0.1):
        assert time.monotonic() < end, "its connection was cut"


def test_who_only_closes_the_connection_may_let_us_in_later() -> None:
    """A tunnel or proxy does so until the scheduler behind it is up."""
    with socket.create_server(("127.0.0.1", 0)) as proxy:
        closing = threading.Thread(target=lambda: proxy.accept()[0].close())
        closing.start()
        refused = why_refused(f"tcp://127.0.0.1:{proxy.getsockname()[1]}", OURS, PATIENCE)
        closing.join()
    assert refused is not None and "closed the connection" in refused[0]


def _ended(stranger: socket.socket) -> bool:
    try:
        return not stranger.recv(4096)  # else the other end's greeting
    except ConnectionError:
        return True


def test_nobody_there_is_no_refusal() -> None:
    assert why_refused("tcp://127.0.0.1:1", OURS, 0.1) is None
