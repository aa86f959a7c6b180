"""How much connections buffer, as the system tells of those that ZeroMQ opened."""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvstore.config import Config
from kvstore.network import tcp
from kvstore.network.addresses import split_tcp
from kvstore.network.zmq import ZmqTransport
from tests.kvstore.network.conftest import Make, until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells how far away a machine is")
OTHER_HOST = "127.0.0.2"
"""Connections to it come from 127.0.0.1."""


def buffers(port: int) -> list[int]:
    """Bytes that each of this process's connections to or from a port may buffer."""
    found = []
    for path in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError), tcp.connection_of(int(path.name)) as connection:
            if port in (*connection.getsockname()[1:2], *connection.getpeername()[1:2]):
                found.append(connection.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) // 2)  # Linux doubles it
    return found


@pytest.mark.slow
@pytest.mark.parametrize(
    ("host", "near", "small"), [(OTHER_HOST, True, True), (OTHER_HOST, False, False), ("127.0.0.1", True, False)]
)
def test_both_ends_of_a_connection_buffer_little_if_it_leads_to_a_near_machine(
    make: Make, monkeypatch: pytest.MonkeyPatch, host: str, near: bool, small: bool
) -> None:
    monkeypatch.setattr(tcp, "NEAR", 10.0 if near else 0.0)
    server, worker = make(), ZmqTransport(Config(), watch=True)
    endpoint = server.bind(f"tcp://{host}:0")
    try:
        worker.connect("s", endpoint)
        worker.send("s", [b"hello"])
        until(server, lambda: len(buffers(int(split_tcp(endpoint)[1]))) == 2)
        for transport in (worker, server):
            transport.receive(0.5)
            transport.receive(0.1)
        is_small = [size == tcp.BUFFER for size in buffers(int(split_tcp(endpoint)[1]))]
        assert is_small == [small, small]
    finally:
        worker.close()


def test_a_connection_to_a_near_machine_does_without_bbr(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tcp, "NEAR", 10.0)
    with socket.create_server((OTHER_HOST, 0)) as server, socket.create_connection(server.getsockname()) as connection:
        try:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")
        except OSError:
            pytest.skip("this system does not offer bbr")
        tcp.tune(connection.fileno())
        assert connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).rstrip(b"\0") in (b"cubic", b"reno")


def test_a_number_that_now_belongs_to_another_file_leaves_nothing_open() -> None:
    reader, writer = os.pipe()
    with pytest.raises(OSError, match="non-socket"):
        tcp.connection_of(writer)
    os.close(writer)
    assert os.read(reader, 1) == b"", "the pipe has another writer"
    os.close(reader)


def test_a_connection_to_a_far_machine_asks_for_bbr(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tcp, "NEAR", 0.0)
    monkeypatch.setattr(tcp, "FAR_ROUND_TRIP_SECONDS", 0.0)
    congestion = socket.IPPROTO_TCP, socket.TCP_CONGESTION
    with socket.create_server((OTHER_HOST, 0)) as server, socket.create_connection(server.getsockname()) as connection:
        with contextlib.suppress(OSError):
            connection.setsockopt(*congestion, b"bbr")
        is_allowed = tcp.uses_bbr(connection)
        connection.setsockopt(*congestion, b"reno")
        tcp.tune(connection.fileno())
        assert connection.getsockopt(*congestion, 16).rstrip(b"\0") == (b"bbr" if is_allowed else b"reno")


@pytest.mark.parametrize(("has_tcp_info", "tried"), [(True, [tcp.BUFFER, b"cubic", b"reno"]), (False, [])])
def test_tuning_uses_what_the_system_allows(monkeypatch, has_tcp_info, tried):
    monkeypatch.setattr(tcp, "HAS_TCP_INFO", has_tcp_info)
    monkeypatch.setattr(tcp, "NEAR", 10.0)
    monkeypatch.setattr(tcp, "uses_bbr", lambda _: True)
    with socket.create_server((OTHER_HOST, 0)) as server, socket.create_connection(server.getsockname()) as connection:
        monkeypatch.setattr(socket.socket, "setsockopt", set_option := Mock(side_effect=[None, PermissionError, None]))
        tcp.tune(connection.fileno())
    assert [call.args[-1] for call in set_option.call_args_list] == tried


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (socket.gaierror(), "the name does not resolve"),
        (TimeoutError(), "no response"),
        (OSError(errno.EHOSTUNREACH, ""), "no route to this address"),
    ],
)
def test_a_failed_connection_is_explained(error, text):
    assert tcp.likely_cause(error).startswith(text)
