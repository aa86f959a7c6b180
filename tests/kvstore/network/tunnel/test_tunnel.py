"""Tunnels with their real relay processes, on loopback."""

import asyncio
import contextlib
import errno
import random
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import psutil
import pytest

from kvstore.errors import KVStoreError
from kvstore.network.tunnel import Tunnel
from kvstore.network.tunnel.gateway import MAX_HANDSHAKES, Gateway
from kvstore.network.tunnel.protocol import VERDICT_BYTES, Hello, HelloVerdict
from kvstore.network.tunnel.pump import Pump
from tests.kvstore.network.proxy import Proxy

pytestmark = pytest.mark.slow
SECRET = "a secret of the job"
PATIENCE = 60.0
DATA = random.Random(0).randbytes(8_000_000)


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


def tunnel(stack, secret=SECRET, timeout=PATIENCE, proxy=""):
    return stack.enter_context(contextlib.closing(Tunnel(secret, timeout, proxy)))


def gateway(stack, timeout=PATIENCE):
    """Return a gateway's address, and the local end of the stream to its route 'peer'."""
    serving = tunnel(stack, timeout=timeout)
    end = patient(stack, serving.accept("peer"))
    with socket.create_server(("127.0.0.1", 0), backlog=1024) as listener:
        serving.serve(listener)
        return listener.getsockname(), end


def patient(stack, end):
    end.settimeout(PATIENCE)
    return stack.enter_context(end)


def read(end, size):
    data = b""
    while len(data) < size and (more := end.recv(size - len(data))):
        data += more
    return data


def poll(find):
    deadline = time.monotonic() + PATIENCE
    while not (found := find()):
        assert time.monotonic() < deadline
        time.sleep(0.02)
    return found


@pytest.mark.parametrize("fault", [Proxy.reset, Proxy.swallow])
def test_both_directions_survive_the_loss_of_their_connections(stack, fault):
    address, far = gateway(stack, timeout=8.0)
    proxy = stack.enter_context(Proxy(address))
    near = patient(stack, tunnel(stack, timeout=8.0).open(proxy.address, "peer"))
    with ThreadPoolExecutor(2) as pool:
        arrived = [b"", b""]
        for start in range(0, len(DATA), 2_000_000):
            part = DATA[start : start + 2_000_000]
            sending = [pool.submit(end.sendall, part) for end in (near, far)]
            arrived[0] += read(far, 1000)
            if start < 4_000_000:
                fault(proxy)
            arrived[0] += read(far, len(part) - 1000)
            arrived[1] += read(near, len(part))
            assert [job.result() for job in sending] == [None, None]
    assert arrived == [DATA, DATA]
    assert proxy.connections >= 3


def test_closing_delivers_what_was_written_and_then_the_end(stack):
    address, far = gateway(stack)
    dialing = Tunnel(SECRET, PATIENCE)
    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(read, far, len(DATA) + 1)
        with dialing.open(address, "peer") as near:
            near.sendall(DATA)
        dialing.close(flush=PATIENCE)
        assert reading.result() == DATA


CHILD = """
import sys
from kvstore.network.tunnel import Tunnel
tunnel = Tunnel(sys.argv[1], 600.0)
end = tunnel.open(("127.0.0.1", int(sys.argv[2])), "peer")
end.sendall(b"hello")
end.recv(1)
"""


@pytest.mark.fresh_processes
def test_the_relay_of_a_killed_process_tells_the_peer_and_exits(stack):
    address, far = gateway(stack, timeout=600.0)
    with subprocess.Popen([sys.executable, "-c", CHILD, SECRET, str(address[1])]) as child:
        assert read(far, 5) == b"hello"
        (relay,) = psutil.Process(child.pid).children()
        child.kill()
    assert far.recv(1) == b""
    with contextlib.suppress(psutil.NoSuchProcess):
        poll(lambda: relay.status() == psutil.STATUS_ZOMBIE)


def test_the_last_bytes_of_a_process_that_has_exited_arrive_on_a_slow_link(stack):
    address, far = gateway(stack)
    proxy = stack.enter_context(Proxy(address, rate=40_000))
    program = CHILD.replace('b"hello"', "bytes(200_000)").replace("end.recv(1)", "")
    subprocess.run([sys.executable, "-c", program, SECRET, str(proxy.address[1])], check=True, timeout=PATIENCE)
    assert read(far, 200_001) == bytes(200_000)


def test_a_stream_without_contact_ends_after_its_timeout(stack):
    with socket.create_server(("127.0.0.1", 0)) as mute:
        assert patient(stack, tunnel(stack, timeout=0.5).open(mute.getsockname(), "peer")).recv(1) == b""


@pytest.mark.parametrize(
    ("secret", "route", "problem"),
    [("another job's secret", "peer", "different secret"), (SECRET, "22", "this process of the job is not running")],
)
def test_a_gateway_says_why_it_refuses(stack, secret, route, problem):
    address, _ = gateway(stack)
    dialing = tunnel(stack, secret)
    patient(stack, dialing.open(address, route))
    poll(lambda: problem in dialing.status(address, route).problem)
    assert not dialing.status(address, route).connected


@pytest.mark.parametrize(("proxied", "problem"), [(False, "connection refused"), (True, "proxy at 127.0.0.1")])
def test_the_status_names_the_likely_cause(stack, proxied, problem):
    closed = stack.enter_context(socket.socket())
    closed.bind(("127.0.0.1", 0))
    address = closed.getsockname()
    dialing = tunnel(stack, proxy=f"socks5://user:password@127.0.0.1:{address[1]}" * proxied)
    patient(stack, dialing.open(address, "peer"))
    poll(lambda: problem in dialing.status(address, "peer").problem)
    assert "password" not in dialing.status(address, "peer").problem


def test_a_hello_is_good_for_one_connection_and_resumes_only_a_known_stream(stack):
    address, _ = gateway(stack)

    def verdict(hello):
        connection = patient(stack, socket.create_connection(address))
        connection.sendall(hello.encode(SECRET))
        return HelloVerdict.decode(read(connection, VERDICT_BYTES))

    first = Hello(bytes(16), 0, False, "peer")
    assert verdict(first._replace(resumes=True)) is HelloVerdict.UNKNOWN_STREAM
    assert verdict(first) is HelloVerdict.ACCEPTED
    assert verdict(first) is HelloVerdict.UNKNOWN_STREAM
    assert verdict(first._replace(connection=1, resumes=True)) is HelloVerdict.ACCEPTED


def test_idle_connections_do_not_keep_a_worker_out(stack):
    address, far = gateway(stack)
    idle = [patient(stack, socket.create_connection(address)) for _ in range(MAX_HANDSHAKES + 1)]
    patient(stack, tunnel(stack).open(address, "peer")).sendall(b"hello")
    assert read(far, 5) == b"hello"
    assert idle[0].recv(1) == b""


def test_a_relay_that_cannot_start_or_has_exited_is_named(stack, tmp_path, monkeypatch):
    dialing = tunnel(stack)
    dialing._process.kill()
    dialing._process.wait()
    assert "has exited with code -9" in dialing.status(("127.0.0.1", 0), "peer").problem
    monkeypatch.setattr(sys, "executable", str(tmp_path / "removed"))
    with pytest.raises(KVStoreError, match="cannot start the process that relays data"):
        tunnel(stack)


def connected(stack):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return patient(stack, socket.create_connection(listener.getsockname())), patient(stack, listener.accept()[0])


def test_a_gateway_outlasts_a_lack_of_descriptors_and_refuses_zeromq_without_a_scheduler(stack, monkeypatch):
    near, far = connected(stack)
    near.sendall(b"\xff")
    listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    outcomes = [OSError(errno.EMFILE, "Too many open files"), (far, None), BlockingIOError]
    monkeypatch.setattr(socket.socket, "accept", Mock(side_effect=outcomes))

    async def serve():
        serving = asyncio.create_task(Gateway(SECRET, Mock()).serve(listener))
        assert await asyncio.to_thread(near.recv, 1) == b""
        assert not serving.done()

    asyncio.run(serve())


def test_a_malformed_frame_ends_the_stream_for_later_connections_too(stack):
    (user, local), (peer, first), (late_peer, second) = (connected(stack) for _ in range(3))

    async def run():
        pump = Pump(local, 2 * PATIENCE)
        pump.add(first)
        pump._read(*pump.stream.connections)  # a spurious wakeup does not end it
        peer.sendall(b"\xff" * 64)
        await asyncio.wait_for(pump.closed.wait(), PATIENCE)
        pump.add(second)

    asyncio.run(run())
    assert user.recv(1) == late_peer.recv(1) == b""
