"""`kvstore-server join`: where the token comes from, the environment of the command, and a job that a worker joins."""

from __future__ import annotations

import itertools
import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from unittest import mock

import psutil
import pytest
from click.testing import CliRunner

from kvstore.config import Config
from kvstore.errors import JoinError, ProtocolError
from kvstore.network.messages import JoinAssignment, JoinHeartbeat
from kvstore.network.tunnel.client import LinkStatus
from kvstore.network.wire import Wire
from kvstore.server.cli import cli
from kvstore.server.launch.remote import gateway as gateway_module
from kvstore.server.launch.remote import join as join_module
from kvstore.server.launch.remote.address import PublicAddress
from kvstore.server.launch.remote.gateway import LauncherGateway
from kvstore.server.launch.remote.join import gossip_warning, launcher_timeout
from kvstore.server.launch.remote.token import write_token
from kvstore.server.launch.remote.workers import RemoteWorkers
from tests.launched import Command, Commands, finish_all

JOB = {
    "DMLC_PS_ROOT_URI": "10.0.0.1", "DMLC_PS_ROOT_PORT": "9091", "DMLC_NUM_WORKER": "4", "DMLC_NUM_SERVER": "2",
    "KVSTORE_SECRET": "known to the job alone", "KVSTORE_JOIN_TIMEOUT": "900",
}  # fmt: skip
TOKEN = write_token(JOB)
Ran = list[tuple[tuple[str, ...], dict[str, str]]]


@pytest.fixture
def ran(monkeypatch: pytest.MonkeyPatch) -> Ran:
    """What would have been run."""
    found: Ran = []
    monkeypatch.setattr("kvstore.server.launch.remote.join.join", lambda *arguments: found.append(arguments[:2]))
    return found


@pytest.mark.parametrize("source", ["argument", "variable", "standard input"])
def test_the_command_gets_the_settings_of_the_job(source: str, ran: Ran) -> None:
    outer = {"DMLC_WORKER_ID": "7", "KVSTORE_JOB": "outer", "KVSTORE_SECRET": "of this machine", "HERE": "kept"}
    outer |= {"KVSTORE_TOKEN": TOKEN} if source == "variable" else {}
    argument = TOKEN if source == "argument" else "-"
    dashes = [] if source == "variable" else ["--"]
    result = CliRunner().invoke(
        cli, ["join", argument, *dashes, "true", "--lr", "1", "--"], env=outer, input=f"{TOKEN}\n"
    )
    assert result.exit_code == 0, result.output
    ((command, environment),) = ran
    assert command == ("true", "--lr", "1", "--")
    assert environment.items() >= {**JOB, "DMLC_ROLE": "worker", "KVSTORE_GATEWAY": "1", "HERE": "kept"}.items()
    assert not {"DMLC_WORKER_ID", "KVSTORE_JOB", "KVSTORE_TOKEN"} & environment.keys()


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ((TOKEN[:-9], "--", "true"), "the token is corrupt or incomplete"),
        ((TOKEN, "--"), "no command to run"),
        ((TOKEN, "no-such-program"), "cannot run 'no-such-program': not found"),
        (("--address", "a:b", TOKEN, "true"), "--address 'a:b' is not an address"),
        (("--proxy", "http://127.0.0.1:1", TOKEN, "true"), "HOST:PORT, with special characters"),
        ((TOKEN, "--proxy", "socks5://127.0.0.1:1", "--", "true"), "options go before the token"),
    ],
)
def test_refusals(arguments: tuple[str, ...], text: str) -> None:
    result = CliRunner().invoke(cli, ["join", *arguments])
    assert result.exit_code == 2 and text in result.stderr and TOKEN[8:40] not in result.stderr


WORKER = """
import json
import numpy as np
import kvstore

with kvstore.create("dist_sync") as kv:
    kv.init("w", np.zeros(100_000, np.float32))
    total = kv.pushpull("w", np.full(100_000, 10.0 ** kv.rank, np.float32))
    print("result", json.dumps([kv.rank, np.unique(total).tolist()]), flush=True)
"""


@contextmanager
def job(program: str, *options: str) -> Iterator[tuple[Command, Command]]:
    """`launch` and `join`. Another address of loopback stands for a machine."""
    with Commands() as commands:
        launcher, token = commands.launch(" ".join(["--host", "127.0.0.2", *options]), program)
        yield launcher, commands.join("", token, program)


@pytest.mark.slow
def test_a_worker_joins_by_the_printed_command() -> None:
    with job(WORKER) as machines:
        outputs = finish_all(machines)
    here, there = (json.loads(text.partition("result ")[2].splitlines()[0]) for text in outputs)
    assert (here, there) == ([0, [11.0]], [1, [11.0]])


WAITS = """
import signal
import numpy as np
import kvstore

kv = kvstore.create("dist_sync")
kv.set_optimizer("sgd", learning_rate=1.0)
kv.init("w", np.zeros(1, np.float32))
while kv.round < 3:
    kv.pushpull("w", np.ones(1, np.float32))
print("result", kv.rank, kv.replaces, kv.joined_at, kv.pull("w"))
signal.pause()
"""


def child(parent: Command, role: str) -> psutil.Process:
    children = psutil.Process(parent.process.pid).children()
    return next(child for child in children if child.environ().get("DMLC_ROLE") == role)


@pytest.mark.slow
@pytest.mark.fresh_processes
def test_a_joined_worker_comes_back_until_the_job_is_stopped(tmp_path: Path) -> None:
    with job(WAITS, "--max-restarts", "2", "--checkpoint-dir", str(tmp_path), "--checkpoint-every", "2") as (
        launcher,
        joined,
    ):
        assert joined.expect("result.*")[0] == "result 1 False 0 [-6.]"
        assert "gradkv3_" not in str(psutil.Process(joined.process.pid).cmdline()), "other users could read the token"
        child(joined, "worker").kill()
        assert joined.expect("result.*")[0] == "result 1 True 3 [-6.]"
        child(launcher, "server").send_signal(signal.SIGINT)  # which lets it finish its snapshot
        assert joined.expect("result.*")[0] == "result 1 False 2 [-6.]"
        worker = child(joined, "worker")
        launcher.printed = joined.printed = ""  # only what follows the signal counts
        launcher.process.send_signal(signal.SIGINT)
        here, there = launcher.finish(130), joined.finish(130)
    assert not worker.is_running()
    assert "stopping the job: stopped by SIGINT" in there
    assert all("interrupted at <string>" in text and "Traceback" not in text for text in (here, there)), here + there


@pytest.mark.slow
def test_a_stopped_join_says_that_it_waits_for_its_worker() -> None:
    with job("import signal\nsignal.signal(signal.SIGINT, signal.SIG_IGN)" + WAITS) as (_, joined):
        joined.expect("result.*")
        joined.process.send_signal(signal.SIGINT)
        joined.expect(r"waiting up to \d+ s more for the worker to exit. Ctrl-C ends it now")
        joined.process.send_signal(signal.SIGINT)
        assert joined.finish(130).count("waiting up to") == 1


def test_a_checkpoint_interval_is_refused_if_no_worker_could_read_the_checkpoints() -> None:
    options = ["-n", "2", "--remote-workers", "2", "--max-restarts", "1", "--checkpoint-every", "2"]
    result = CliRunner().invoke(cli, ["launch", *options, "--", "true"])
    assert result.exit_code == 2 and "needs a --checkpoint-dir" in result.stderr


@pytest.mark.parametrize(
    ("command", "is_tool"), [("env /bin/kvstore-server status", True), ("true --data /opt/kvstore-server", False)]
)
def test_a_tool_takes_no_place(command: str, is_tool: bool, ran: Ran, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "execvpe", lambda *_: sys.exit(0))
    assert CliRunner().invoke(cli, ["join", TOKEN, *command.split()]).exit_code == 0
    assert len(ran) == (0 if is_tool else 1)


OUTLIVES_THE_SCHEDULER = """
import contextlib
import kvstore
from kvstore.config import read_config
from kvstore.network.addresses import scheduler_endpoint
from kvstore.server.status.ask import ask_status

with contextlib.suppress(ZeroDivisionError), kvstore.create("dist_sync"):
    1 / 0
with contextlib.suppress(kvstore.KVStoreError):
    while ask_status(scheduler_endpoint(read_config()), 2.0, config=read_config()):
        pass
raise SystemExit(7)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("workers", "code", "verdict"), [("2", 7, "worker 0 exited with code 7"), ("1", 1, "all workers were lost")]
)
def test_workers_that_failed_have_not_left(workers: str, code: int, verdict: str) -> None:
    with job(OUTLIVES_THE_SCHEDULER, "-n", workers) as (launcher, joined):
        here = launcher.finish(code)
        joined.finish(7)
    assert here.splitlines()[-2] == f"gradkv: {verdict}"
    assert re.match(f"gradkv: the job lost .*worker {int(workers) - 1} on ", here.splitlines()[-1])


@pytest.mark.slow
def test_a_hostile_launcher_sets_no_other_variable() -> None:
    config = Config(secret=JOB["KVSTORE_SECRET"])
    with closing(LauncherGateway(PublicAddress(), config, RemoteWorkers(dead_after=10.0))) as gateway:
        launcher, port = gateway.join_server._transport, str(gateway.address.listen_port)
        token = write_token({**JOB, "DMLC_PS_ROOT_URI": "127.0.0.1", "DMLC_PS_ROOT_PORT": port})
        command = [sys.executable, "-m", "kvstore.server", "join", token, "true"]
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as joined:
            node = next(node for _ in range(30) for node, _ in launcher.receive(1.0))
            launcher.send(node, Wire().encode(JoinAssignment(run=1, resume="\0LD_PRELOAD=x.so")))
            try:
                assert joined.communicate(timeout=30)[1].endswith(": cannot run 'true': embedded null byte\n")
            finally:
                joined.kill()


@pytest.mark.slow
def test_join_repeats_that_it_leaves_if_that_message_is_lost(monkeypatch) -> None:
    workers, departures = RemoteWorkers(dead_after=60.0), []
    receive = workers.receive

    def lose_the_first_departure(node, heartbeat, closed_ranks):
        if heartbeat.leaves:
            departures.append(node)
            if len(departures) == 1:
                raise ProtocolError("lost")
        receive(node, heartbeat, closed_ranks)

    monkeypatch.setattr(workers, "receive", lose_the_first_departure)
    with closing(LauncherGateway(PublicAddress(), Config(secret=JOB["KVSTORE_SECRET"]), workers)) as gateway:
        port = str(gateway.address.listen_port)
        token = write_token({**JOB, "DMLC_PS_ROOT_URI": "127.0.0.1", "DMLC_PS_ROOT_PORT": port})
        with subprocess.Popen([sys.executable, "-m", "kvstore.server", "join", token, "true"]) as joined:
            while joined.poll() is None:
                gateway.join_server.poll(closed_ranks=(), seconds=0.02)
                workers.halt(code=0)
    assert joined.returncode == 0 and len(departures) >= 2 and not workers.by_node


@pytest.mark.slow
def test_ctrl_c_within_a_library_names_the_line_of_a_program_without_a_file() -> None:
    program = """from kvstore.runtime.interrupts import postpone, report_briefly
report_briefly()
postpone(KeyboardInterrupt())"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False)
    assert done.stderr == "interrupted at <string>, line 3\n"


@pytest.mark.parametrize(
    ("settings", "warns"),
    [
        ({"root_uri": "127.0.0.1"}, True),
        ({"root_uri": "10.0.0.1", "proxy": "socks5://127.0.0.1:1080"}, True),
        ({"root_uri": "10.0.0.1"}, False),
        ({"root_uri": "127.0.0.1", "node_host": "10.0.0.2"}, False),
        ({"root_uri": "127.0.0.1", "num_servers": 1}, False),
    ],
)
def test_a_gossip_worker_behind_a_tunnel_is_warned_that_it_needs_an_address(settings, warns):
    assert ("set DMLC_NODE_HOST" in gossip_warning(Config(**settings))) == warns


@pytest.mark.parametrize(
    ("settings", "has_answered", "has_finished", "expected"),
    [
        ({"checkpoint_dir": "saved"}, True, False, (900.0, "KVSTORE_JOIN_TIMEOUT")),
        ({"min_workers": 1}, True, False, (900.0, "KVSTORE_JOIN_TIMEOUT")),
        ({}, True, False, (37.0, "KVSTORE_DEAD_AFTER")),
        ({"checkpoint_dir": "saved"}, True, True, (37.0, "KVSTORE_DEAD_AFTER")),
        ({"checkpoint_dir": "saved"}, False, False, (60.0, "KVSTORE_TIMEOUT")),
    ],
)
def test_join_waits_long_for_a_launcher_that_may_restart_its_worker(settings, has_answered, has_finished, expected):
    config = Config(num_servers=1, gateway=True, join_timeout=900.0, **settings)
    assert launcher_timeout(config, has_answered, has_finished) == expected


@pytest.fixture
def transport(monkeypatch):
    """A mock in place of all sockets, which receives what is put into `arriving`. Time passes quickly."""
    made = mock.Mock(arriving=[], **{"bind.return_value": "tcp://127.0.0.1:1"})
    made.link.return_value = LinkStatus(problem="its address: no route")
    made.receive = lambda seconds: [("peer", Wire().encode(made.arriving.pop()))] if made.arriving else []
    monkeypatch.setattr("kvstore.network.zmq.ZmqTransport", lambda *arguments, **options: made)
    monkeypatch.setattr(join_module, "ZmqTransport", lambda config: made)
    for module in (join_module, gateway_module):
        monkeypatch.setattr(module, "time", mock.Mock(monotonic=itertools.count(0, 0.25).__next__))
    return made


@pytest.mark.parametrize("proxy", ["", "socks5://127.0.0.1:1"])
def test_a_private_address_is_pointed_out_unless_a_proxy_leads_there(transport, proxy):
    with pytest.raises(JoinError, match="giving up") as raised:
        join_module.join(["true"], {**JOB, "KVSTORE_PROXY": proxy})
    assert ("this address is private" in str(raised.value)) == (not proxy)


def test_a_late_joiner_hears_in_its_first_line_that_the_job_may_have_finished(transport, capsys):
    with pytest.raises(JoinError, match="The job may have finished"):
        join_module.join(["true"], JOB)
    assert "The job may have finished" in capsys.readouterr().err.splitlines()[0]


def test_a_worker_that_has_finished_succeeds_although_the_launcher_is_gone(transport, monkeypatch, capsys):
    child = mock.Mock(returncode=0, **{"poll.return_value": 0})
    monkeypatch.setattr(subprocess, "Popen", lambda *arguments, **options: child)
    monkeypatch.setattr(join_module, "guard", mock.Mock())
    transport.arriving.append(JoinAssignment(run=1, rank=0))
    assert join_module.join(["true"], JOB) == 0
    assert "cannot reach the launcher" in capsys.readouterr().err


def test_a_join_is_told_that_the_checkpoint_cannot_be_read(transport):
    transport.arriving.append(JoinHeartbeat(pieces=[0]))
    gateway_module.JoinServer(Config(), RemoteWorkers(dead_after=10.0)).poll(closed_ranks=())
    answer, _ = Wire().decode(transport.send.call_args.args[1])
    assert answer.code == 1 and "cannot read its checkpoint" in answer.text


@pytest.mark.parametrize("hurries", [False, True])
def test_only_a_launcher_in_a_hurry_ends_before_a_silent_join_counts_as_lost(transport, hurries):
    remote = RemoteWorkers(dead_after=10.0)
    remote.receive("peer", JoinHeartbeat(), closed_ranks=())
    gateway_module.JoinServer(Config(), remote).end(0, "", lambda: hurries, say=lambda line: None)
    assert bool(remote.responding) == hurries
