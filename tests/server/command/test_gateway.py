"""Jobs through the launcher's one port: mapped, tunneled and interrupted; and where that port does not lead."""

from __future__ import annotations

import ipaddress
import re
import select
import signal
import socket
from contextlib import closing

import psutil
import pytest

from kvstore.config import Config
from kvstore.network.tunnel import Tunnel
from kvstore.server.launch.processes.output import ProcessSlot
from kvstore.server.launch.remote.address import PublicAddress
from kvstore.server.launch.remote.gateway import LauncherGateway
from kvstore.server.launch.remote.token import read_token, write_token
from kvstore.server.launch.remote.workers import RemoteWorkers
from kvstore.shared_types import Role
from tests.launched import GRADKV, Commands, reserved_port
from tests.server.command.remote import Relay, ssh

pytestmark = pytest.mark.slow

SUMS = """
import numpy as np
import kvstore

noise = np.random.default_rng(0).integers(1 << 22, size=600_000).astype(np.float32)  # packing cannot shrink it
with kvstore.create("dist_sync") as kv:
    kv.init("a key's name", np.zeros(600_000, np.float32))
    print("sum", np.unique(kv.pushpull("a key's name", noise + 10.0 ** kv.rank) - 2 * noise))
"""
PAUSES = """
import numpy as np
import kvstore

noise = np.random.default_rng(0).integers(1 << 22, size=600_000).astype(np.float32)  # packing cannot shrink it
with kvstore.create("dist_sync") as kv:
    kv.init("w", np.zeros(600_000, np.float32))
    for step in (1, 2):
        total = kv.pushpull("w", noise + step * 10.0 ** kv.rank) - 2 * noise
        print("sum", np.unique(total))
        noise[:] = 0  # the second round may lack a worker
        if kv.rank:
            input()
"""
HOST = re.escape(socket.gethostname())
SUCCEEDED = "\ngradkv: the job has succeeded$"


@pytest.fixture
def commands():
    with Commands() as made:
        yield made


@pytest.fixture
def port():
    with reserved_port() as number:
        yield number


@pytest.fixture
def relay(port):
    with closing(Relay(port)) as made:
        yield made


def assert_sums(*commands):
    for command in commands:
        assert "sum [11.]" in command.finish()


@pytest.mark.parametrize("more", ["", "--insecure --server-env KVSTORE_PORT=29100-29190 --env DMLC_NODE_HOST=nowhere"])
def test_a_mapped_port_carries_the_whole_job(commands, port, relay, more):
    launcher, token = commands.launch(f"-s 2 --host localhost:{relay.port} --port {port} {more}", SUMS)
    joined = commands.join("", token, SUMS)
    assert_sums(joined, launcher)
    assert 2 * 2_400_000 < len(relay.carried) < 3 * 2_400_000, "the remote worker's push and pull, and not the other's"
    assert (b"a key's name" in relay.carried) == ("--insecure" in more)
    assert f"localhost:{relay.port} must lead to port {port} of this machine" in launcher.printed
    assert re.search(rf"worker 1 on {HOST} has connected, .*; round trip [\d.]+ ms", launcher.printed)
    assert re.search(rf"connected to the launcher at localhost:{relay.port}; round trip [\d.]+ ms", joined.printed)
    assert "starting worker 1 of 2" in joined.printed and "lost" not in launcher.printed


@pytest.mark.parametrize("way", ["-L", "-R", "-D"])
def test_a_job_runs_through_ssh(commands, port, tmp_path, way):
    near = commands.enter_context(reserved_port())
    launcher, token = commands.launch(f"-s 2 --host 127.0.0.1:{port}", PAUSES)
    client = ssh(commands, tmp_path, way, f"127.0.0.1:{near}" + ("" if way == "-D" else f":127.0.0.1:{port}"))
    before = psutil.Process(client.process.pid).io_counters().read_chars
    option = f"--proxy socks5://127.0.0.1:{near}" if way == "-D" else f"--address 127.0.0.1:{near}"
    joined = commands.join(option, token, PAUSES)
    joined.expect(r"sum \[11\.\]")
    assert psutil.Process(client.process.pid).io_counters().read_chars - before > 2 * 2_400_000
    joined.press_enter()
    joined.press_enter()
    assert all("sum [22.]" in command.finish() for command in (joined, launcher))


def test_the_first_machine_may_run_no_worker_and_still_replaces_one(commands):
    program = """
import os
import numpy as np
import kvstore

with kvstore.create("dist_sync") as kv:
    kv.set_optimizer("sgd", learning_rate=1.0)
    kv.init("w", np.zeros(1, np.float32))
    while kv.round < 3:
        kv.pushpull("w", np.ones(1, np.float32))
    print("result", kv.rank, kv.replaces, kv.pull("w"))
    os._exit(3) if kv.rank and not kv.replaces else input()
"""
    options = ["-n", "2", "--remote-workers", "2", "--max-restarts", "1", "--host", "127.0.0.1"]
    launcher = commands.start(*GRADKV, "launch", *options, "--", "only-on-the-other-machines")
    token = launcher.expect(r"gradkv join (\S+)")[1]
    first = commands.join("", token, program)
    first.expect("starting worker 0 of 2")
    second = commands.join("", token, program)
    second.expect(r"result 1 True \[-6\.\]")
    for joined in (first, second):
        joined.press_enter()
    assert "result 0 False [-6.]" in first.finish() and "starting a replacement" in second.finish()
    assert "this job has no checkpoints" in launcher.finish() and "the job lost" not in launcher.printed


@pytest.mark.real_clock
@pytest.mark.parametrize(("kind", "step"), [("reset", 1), ("silence", 1), ("moved", 1), ("reset", 2)])
def test_an_outage_costs_only_time(commands, port, relay, kind, step):
    """It lasts until both sides have reported it, for 5 s. After step 2, it hits the worker as it leaves."""
    launcher, token = commands.launch(f"--host 127.0.0.1:{relay.port} --port {port}", PAUSES, KVSTORE_DEAD_AFTER="8")
    joined = commands.join("", token, PAUSES)
    for number in (1, 2):
        joined.expect(rf"sum \[{11 * number}\.\]")
        relay.outage = kind if number == step else ""
        joined.press_enter()
        if relay.outage:
            joined.expect(f"cannot reach the launcher at 127.0.0.1:{relay.port}: .+; retrying")
            launcher.expect(f"worker 1 on {HOST} has not responded for 5 s")
            relay.outage = ""
    assert re.search(r"reconnected to the launcher at \S+ round trip (?!0\.0 ms)", joined.finish())
    printed = launcher.finish()
    assert "sum [22.]" in printed and "is back after" in printed and "lost" not in printed, printed + joined.printed


@pytest.mark.real_clock
def test_launch_ends_by_naming_the_worker_that_it_lost(commands, port, relay):
    options = f"--host 127.0.0.1:{relay.port} --port {port} --min-workers 1"
    launcher, token = commands.launch(options, PAUSES, KVSTORE_DEAD_AFTER="4")
    commands.join("", token, PAUSES).expect(r"sum \[11\.\]")
    relay.outage = "reset"
    assert "sum [2.]" in launcher.finish()
    assert re.search(f"the job lost worker 1 on {HOST}, which stopped responding{SUCCEEDED}", launcher.printed)


def test_launch_says_that_a_worker_was_interrupted_on_its_machine(commands, port):
    launcher, token = commands.launch(f"--host 127.0.0.1:{port} --min-workers 1", PAUSES)
    joined = commands.join("", token, PAUSES)
    joined.expect(r"sum \[11\.\]")
    joined.process.send_signal(signal.SIGINT)
    joined.finish(130)
    launcher.expect(f"worker 1 on {HOST} is being stopped by Ctrl-C")
    assert re.search(f"the job lost worker 1 on {HOST}, which was stopped on its machine{SUCCEEDED}", launcher.finish())


def test_join_names_the_address_and_the_cause_and_keeps_dialing(commands, port):
    launcher, token = commands.launch(f"--host 127.0.0.1:{port}", SUMS)
    closed = commands.enter_context(reserved_port())
    joined = commands.join(f"--address 127.0.0.1:{closed}", token, SUMS)
    joined.expect(f"cannot reach the launcher at 127.0.0.1:{closed}: .*refused.*; retrying")
    commands.enter_context(closing(Relay(port, closed)))
    assert_sums(joined, launcher)


def test_a_wrong_secret_is_refused(commands):
    launcher, token = commands.launch("--host 127.0.0.1", SUMS)
    stale = write_token({**read_token(token), "KVSTORE_SECRET": "that of an earlier launch"})
    joined = commands.join("", stale, SUMS)
    joined.expect("cannot reach the launcher at .*different secret.*Ask for the `join` command")
    launcher.process.send_signal(signal.SIGINT)
    assert "starting worker" not in joined.finish(1) and "has connected" not in launcher.finish(130)


def test_join_gives_up_after_the_timeout(commands, port):
    job = {
        "DMLC_PS_ROOT_URI": "127.0.0.1",
        "DMLC_PS_ROOT_PORT": str(port),
        "DMLC_NUM_WORKER": "2",
        "DMLC_NUM_SERVER": "1",
    }
    printed = commands.join("", write_token({**job, "KVSTORE_TIMEOUT": "1"}), SUMS).finish(1)
    assert f"giving up after 1 s: cannot reach the launcher at 127.0.0.1:{port}: " in printed


@pytest.mark.fresh_processes
def test_tools_and_a_replaced_scheduler_are_reached_through_the_port(commands, port):
    secret, program = "chosen by the user", f"{PAUSES}        kv.barrier()"
    launcher, token = commands.launch(f"--host 127.0.0.1:{port} --max-restarts 1", program, KVSTORE_SECRET=secret)
    joined = commands.join("", token, program)
    joined.expect(r"sum \[11\.\]")
    children = psutil.Process(launcher.process.pid).children()
    tool = [*GRADKV, "check", "--timeout", "60"]
    for check in (
        commands.start(*GRADKV, "join", token, "--", *tool, KVSTORE_TRANSPORT="tcp"),
        commands.start(*tool, "--root-uri", "127.0.0.1", "--root-port", str(port), KVSTORE_SECRET=secret),
    ):
        assert "active, reachable" in check.finish()
    next(child for child in children if "scheduler" in child.cmdline()).kill()
    launcher.expect("scheduler was killed by SIGKILL; starting a replacement")
    joined.press_enter()
    joined.press_enter()
    assert all("sum [22.]" in command.finish() for command in (joined, launcher))
    assert "the job lost" not in launcher.printed


@pytest.mark.fresh_processes
def test_only_one_port_listens_beyond_loopback(commands):
    """Nobody dials the address in --host: it is reserved for documentation, and `join` overrides it."""
    variables = {"DMLC_NODE_HOST": "203.0.113.7", "KVSTORE_BIND_HOST": "0.0.0.0"}
    launcher, token = commands.launch("-s 2 --host 203.0.113.7 --dashboard 0", PAUSES, **variables)
    joined = commands.join("--address 127.0.0.1", token, PAUSES)
    joined.expect(r"sum \[11\.\]")
    parents = [psutil.Process(command.process.pid) for command in (launcher, joined)]
    processes = [process for parent in parents for process in (parent, *parent.children(recursive=True))]
    listening = {one.laddr for process in processes for one in process.net_connections("inet") if not one.raddr}
    public = {address for address in listening if not ipaddress.ip_address(address.ip).is_loopback}
    assert public == {("0.0.0.0", int(read_token(token)["DMLC_PS_ROOT_PORT"]))} and len(listening) > 4


def test_the_port_leads_only_to_running_processes_of_the_job():
    config, server = Config(secret="known to the job alone"), ProcessSlot(Role.SERVER, 0)
    with (
        closing(LauncherGateway(PublicAddress(), config, RemoteWorkers(dead_after=10.0))) as gateway,
        closing(Tunnel(config.secret, 3.0)) as tunnel,
        socket.create_server(("127.0.0.1", 0)) as other,
    ):
        port = other.getsockname()[1]

        def reaches(name):
            with tunnel.open(("127.0.0.1", gateway.address.listen_port), name) as stream:
                stream.sendall(b"hello")
                ready, _, _ = select.select([stream, other], [], [], 60)
                assert ready, "the stream has neither arrived nor ended"
                if other in ready:
                    other.accept()[0].close()
                return other in ready

        assert not reaches(str(port)) and not reaches(f"127.0.0.1:{port}")
        gateway.add(server, port)
        assert reaches(str(port))
        gateway.remove(server)
        assert not reaches(str(port))
