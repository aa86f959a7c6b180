"""Browsers, health checks and port scanners reach a job's sockets by mistake. They end no process."""

from __future__ import annotations

import contextlib
import random
import re
import socket
import ssl
import subprocess
import sys
import time

import numpy as np
import psutil
import pytest

import kvstore
from kvstore.config import Config
from kvstore.network.zmq import ZmqTransport
from tests.cases.conftest import PATIENCE

pytestmark = [pytest.mark.slow, pytest.mark.fresh_processes]


def tls_hello():
    written = ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLWantReadError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), written, False, "localhost").do_handshake()
    return written.read()


def stray_inputs():
    browser = b"GET / HTTP/1.1\r\nHost: localhost\r\n" + b"Accept-Language: en-US,en;q=0.5\r\n" * 20 + b"\r\n"
    noise = [random.Random(seed).randbytes(2000) for seed in range(4)]
    return [b"", b"GET /healthz HTTP/1.0\r\n\r\n", browser, tls_hello(), *noise]


def send_stray_bytes(address):
    """Send each input on a connection of its own, and wait until the listener has closed it."""
    for data in stray_inputs():
        with socket.socket(socket.AF_UNIX if isinstance(address, str) else socket.AF_INET) as connection:
            connection.settimeout(PATIENCE)
            connection.connect(address)
            with contextlib.suppress(ConnectionError):
                connection.sendall(data)
                with contextlib.suppress(OSError):  # it is closed already
                    connection.shutdown(socket.SHUT_WR)
                while connection.recv(1 << 16):
                    pass


@pytest.mark.parametrize("endpoint", ["tcp://127.0.0.1:0", "ipc://*"])
@pytest.mark.parametrize("config", [Config(), Config(insecure=True)], ids=["default", "insecure"])
def test_stray_bytes_are_never_taken_for_a_message(config, endpoint):
    with contextlib.closing(ZmqTransport(config)) as server, contextlib.closing(ZmqTransport(config)) as client:
        bound = server.bind(endpoint)
        is_ipc = bound.startswith("ipc://")
        send_stray_bytes(bound.removeprefix("ipc://") if is_ipc else ("127.0.0.1", int(bound.rpartition(":")[2])))
        client.connect("server", bound)
        client.send("server", [b"hello"])
        deadline = time.monotonic() + PATIENCE
        while not (arrived := server.receive(0.1)):
            assert time.monotonic() < deadline
        assert arrived == [(client.node, [b"hello"])]


def train(kind):
    """Gossip averages the ranks' 1 and 2 and servers sum them. The key is large enough for shared memory."""
    with kvstore.create(kind, **({"c": 1} if kind == "dist_gossip" else {})) as store:
        store.init("w", np.zeros(50_000, np.float32))
        store.pushpull("w", np.ones(50_000, np.float32))
        tell(f"ready{store.rank}")  # noqa: F821
        wait_for("continue")  # noqa: F821
        values = [np.unique(store.pushpull("w", np.full(50_000, 1 + store.rank, np.float32))) for _ in range(3)]
        store.barrier()  # a gossip exchange can fail if the peer leaves at once
        return values


def listening_sockets(*roots):
    """Return the addresses at which these processes and their descendants listen."""
    found = set()
    for root in (psutil.Process(process.pid) for process in roots):
        for process in (root, *root.children(recursive=True)):
            found |= {tuple(one.laddr) for one in process.net_connections("tcp") if one.status == psutil.CONN_LISTEN}
            found |= {one.laddr for one in process.net_connections("unix") if one.laddr}
    assert all(isinstance(address, str) or address[0] == "127.0.0.1" for address in found), found
    return found


@pytest.mark.parametrize(
    ("kind", "insecure"),
    [("dist_sync", "1"), ("dist_sync", ""), ("dist_gossip", "1"), ("dist_gossip", "")],
)
def test_a_job_keeps_training_after_stray_bytes_at_every_socket(run_job, kind, insecure):
    gossip = kind == "dist_gossip"
    options = ["--remote-workers", "1", "--host", "127.0.0.1", *(["--gossip"] if gossip else [])]
    env = {"KVSTORE_INSECURE": insecure, "KVSTORE_HEARTBEAT": "3"}
    with run_job.start(train, 2, 0 if gossip else 1, args={"kind": kind}, env=env, options=options) as job:
        deadline = time.monotonic() + PATIENCE
        while not (token := re.search(r"join (gradkv\S+) --", (job.folder / "output").read_text())):
            assert job.process.poll() is None and time.monotonic() < deadline, job.finish().output
            with contextlib.suppress(subprocess.TimeoutExpired):
                job.process.wait(0.05)
        join = [sys.executable, "-m", "kvstore.server", "join", token[1], "--", sys.executable, "worker.py"]
        with subprocess.Popen(join, cwd=job.folder, env=psutil.Process(job.process.pid).environ()) as joined:
            try:
                job.wait_for("ready0"), job.wait_for("ready1")
                addresses = listening_sockets(job.process, joined)
                ports = [address for address in addresses if not isinstance(address, str)]
                assert len(ports) >= 4 + gossip, "scheduler, join port, dashboard, and a server or two peers"
                assert gossip or len(addresses) > len(ports), "the server's socket for shared memory"
                for address in addresses:
                    send_stray_bytes(address)
                job.tell("continue")
                assert joined.wait(PATIENCE) == 0, job.finish().output
            finally:
                joined.terminate()
        result = job.finish()
    assert result.ok() == [[[1.5 if gossip else 3.0]] * 3] * 2
    assert "Traceback" not in result.output
