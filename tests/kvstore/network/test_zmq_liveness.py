"""What the ZeroMQ transport notices of other processes: stopped, killed, and busy ones that are neither."""

import contextlib
import os
import signal
import socket
import struct
import subprocess
import sys
import time
import weakref
from collections.abc import Iterator

import pytest
import zmq

from kvstore.config import Config
from kvstore.network.security import identify, user_secret
from kvstore.network.zmq import ZmqTransport
from kvstore.shared_types import Frame
from tests.kvstore.network.conftest import PATIENCE, Make, until

pytestmark = pytest.mark.slow

QUICK = Config(heartbeat=0.2, dead_after=3.0)


def first(server: ZmqTransport) -> tuple[str, list[Frame]]:
    end = time.monotonic() + PATIENCE
    while not (found := server.receive(0.5)):
        assert time.monotonic() < end, "nothing came"
    return found[0]


CHILD = """
import ctypes, sys
from kvstore.config import Config
from kvstore.network.zmq import ZmqTransport
worker = ZmqTransport(Config(heartbeat=0.2, dead_after=3.0))
worker.connect("s", sys.argv[1])
worker.send("s", [b"hello"])
if sys.argv[2] == "hold":
    ctypes.PyDLL(None).usleep(2_500_000)  # unlike CDLL, keeps the interpreter lock
    worker.send("s", [b"done"])
while True:
    for _, frames in worker.receive(60):
        worker.send("s", frames)
"""


@contextlib.contextmanager
def child(endpoint: str, mode: str) -> Iterator[subprocess.Popen[bytes]]:
    process = subprocess.Popen([sys.executable, "-c", CHILD, endpoint, mode])
    try:
        yield process
    finally:
        process.kill()
        process.wait()


@pytest.mark.real_clock
@pytest.mark.fresh_processes
def test_a_stopped_process_is_cut_off_and_comes_back(make: Make) -> None:
    server = make(QUICK)
    with child(server.bind("tcp://127.0.0.1:0"), "echo") as process:
        node = first(server)[0]
        os.kill(process.pid, signal.SIGSTOP)
        began = time.monotonic()
        until(server, lambda: not server.send(node, [b"x"]))
        assert time.monotonic() - began < QUICK.dead_after * 3  # by design half of it
        os.kill(process.pid, signal.SIGCONT)
        until(server, lambda: server.send(node, [b"again"]))
        assert first(server)[0] == node


@pytest.mark.real_clock
def test_a_process_that_holds_the_interpreter_lock_stays_connected(make: Make) -> None:
    server = make(QUICK)
    with child(server.bind("tcp://127.0.0.1:0"), "hold"):
        node = first(server)[0]
        got: list[tuple[str, list[Frame]]] = []
        while not got:
            assert server.send(node, [b"are you there"])
            got = server.receive(0.05)
        assert [bytes(frame) for frame in got[0][1]] == [b"done"]


@pytest.mark.real_clock
def test_a_killed_process_is_noticed_at_once(make: Make) -> None:
    server = make(Config(dead_after=60.0))  # heartbeats would tell after 30 s; the closed connection does earlier
    with child(server.bind("tcp://127.0.0.1:0"), "echo") as process:
        node = first(server)[0]
        process.kill()
        began = time.monotonic()
        until(server, lambda: not server.send(node, [b"x"]))
        assert time.monotonic() - began < 15


@pytest.mark.parametrize(("size", "questions"), [(60_000, 1), (1_000_000, 300)])
def test_who_asks_and_never_reads_is_dropped_with_what_waits_for_it(make: Make, size: int, questions: int) -> None:
    """Else the queue of one that does not read would grow for ever: what it asks counts as a heartbeat.

    For the system too, if it asks so often that no timer of the connection runs out.
    """
    server = make(QUICK)
    endpoint, answer = server.bind("tcp://127.0.0.1:0"), bytes(size)
    with zmq.Context() as context, context.socket(zmq.DEALER) as greedy:
        identify(greedy, user_secret())
        greedy.setsockopt(zmq.LINGER, 0)
        greedy.setsockopt(zmq.RCVHWM, 10)
        greedy.connect(endpoint)
        greedy.send(b"give")
        node = first(server)[0]

        def dropped() -> bool:
            with contextlib.suppress(zmq.Again):
                for _ in range(questions):
                    greedy.send(b"give", zmq.NOBLOCK)
            return not server.send(node, [b"", answer])

        until(server, dropped)


@pytest.mark.real_clock
@pytest.mark.parametrize("endpoint", ["tcp://127.0.0.1:0", "ipc://*"])
def test_a_watched_connection_that_broke_is_told_once(make: Make, endpoint: str) -> None:
    server, other = make(QUICK), make(QUICK)
    worker = ZmqTransport(QUICK, watch=True)
    try:
        worker.connect("s", server.bind(endpoint))
        worker.connect("other", other.bind(endpoint))
        worker.send("s", [b"hello"])
        first(server)
        assert worker.broken() == []
        server.close()
        broken: list[str] = []
        while not broken:
            worker.receive(0.02)
            broken += worker.broken()
        assert broken == ["s"]
        worker.receive(0.1)
        assert worker.broken() == []
    finally:
        worker.close()


def test_a_connection_opened_anew_lets_go_of_what_was_sent(make: Make) -> None:
    """Also what is half sent, to a process that reads nothing: the sender's caller may write to its memory then."""
    server, worker = make(Config()), make(Config())
    endpoint = server.bind("tcp://127.0.0.1:0")
    worker.connect("s", endpoint)
    worker.send("s", [b"hello"])
    first(server)
    memory = bytearray(1 << 20)
    views: list[weakref.ref[memoryview]] = []
    for _ in range(50):
        view = memoryview(memory)
        views.append(weakref.ref(view))
        worker.send("s", [b"head", view])
        del view
    worker.reconnect("s")
    until(worker, lambda: all(view() is None for view in views))
    worker.send("s", [b"last"])
    found: list[bytes] = []
    while b"last" not in found:
        found += [bytes(frames[0]) for _, frames in server.receive(0.1)]
    assert found.count(b"last") == 1 and found.count(b"head") < 50


LISTENER = """
from kvstore.config import Config
from kvstore.network.zmq import ZmqTransport
server = ZmqTransport(Config(heartbeat=0.05, dead_after=20.0, insecure=True))
print(server.bind("tcp://127.0.0.1:0"), flush=True)
while True:
    for node, frames in server.receive(60):
        server.send(node, frames)
"""


def greet(port: int) -> socket.socket:
    """Connect as the DEALER 'abcd', in ZeroMQ's protocol: its own sockets cannot be told to reset a connection."""
    connection = socket.create_connection(("127.0.0.1", port), timeout=PATIENCE)
    connection.sendall(b"\xff" + bytes(8) + b"\x7f\x03\x00NULL" + bytes(48))
    ready = b"\x05READY\x0bSocket-Type\0\0\0\x06DEALER\x08Identity\0\0\0\x04abcd"
    connection.sendall(b"\x04" + bytes([len(ready)]) + ready)
    read_until(connection, b"READY")  # a message before that would count as a part of the handshake
    return connection


def echo(connection: socket.socket, text: bytes) -> None:
    connection.sendall(b"\0" + bytes([len(text)]) + text)
    read_until(connection, text)


def read_until(connection: socket.socket, text: bytes) -> None:
    answer = b""
    while text not in answer:
        piece = connection.recv(4096)
        assert piece, f"the listening process closed the connection before {text!r}"
        answer += piece


def test_a_replaced_connection_that_is_reset_does_not_end_the_process() -> None:
    """ZeroMQ aborts the process when it beats on such a connection."""
    with subprocess.Popen([sys.executable, "-c", LISTENER], stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            port = int(process.stdout.readline().rpartition(b":")[2])
            with contextlib.ExitStack() as opened:
                replaced = opened.enter_context(greet(port))
                echo(replaced, b"first")
                connection = opened.enter_context(greet(port))
                echo(connection, b"second")
                replaced.sendall(b"\0\x04late")
                echo(connection, b"after the late message")
                replaced.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                replaced.close()
                end = time.monotonic() + 0.5  # ten beats
                while time.monotonic() < end:
                    echo(connection, b"still there")
        finally:
            process.kill()


@pytest.mark.parametrize("ends", [False, True])
def test_who_sends_a_message_without_end_is_cut_off(make: Make, monkeypatch: pytest.MonkeyPatch, ends: bool) -> None:
    """ZeroMQ limits frames and not messages, and stores all frames until the last one comes."""
    monkeypatch.setattr("kvstore.config.LONG_MESSAGE", 1 << 25)
    server = make(Config(insecure=True, num_servers=1))
    port = int(server.bind("tcp://127.0.0.1:0").rpartition(":")[2])
    size = 1 << 20
    frame = bytes([2 if ends else 3]) + size.to_bytes(8, "big") + bytes(size)  # 2: a long frame, 1: more follow
    with greet(port) as connection:
        connection.settimeout(0.01)
        sent, cut, end = 0, False, time.monotonic() + PATIENCE
        while not cut and not (ends and sent == 200 * len(frame)):
            assert time.monotonic() < end and sent < 1 << 30, f"{sent} bytes were taken"
            try:
                sent += connection.send(memoryview(frame)[sent % len(frame) :])
            except TimeoutError:
                pass
            except ConnectionError:
                cut = True
            server.receive(0)
    assert cut == (not ends)
