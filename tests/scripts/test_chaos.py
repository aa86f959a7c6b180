"""The tool that kills processes of a job: the faults of a seed, and a run with one of them."""

from __future__ import annotations

import math
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from itertools import islice
from pathlib import Path

import pytest

from scripts.bench.network import inside, made
from scripts.tools import chaos
from tests.scripts.test_network import needs_root

pytestmark = pytest.mark.fresh_processes


def test_a_seed_gives_the_same_faults() -> None:
    first, again, other = (
        list(islice(chaos.faults(seed, ["worker", "server"], chaos.KINDS, 3), 80)) for seed in (5, 5, 6)
    )
    assert first == again != other
    drawn = {(fault.role, fault.rank, fault.kind) for together in first for fault in together}
    assert len(drawn) == 20, "3 workers and 2 servers, each kind"


@pytest.fixture
def hosts() -> Iterator[chaos.Hosts]:
    hosts = chaos.Hosts(workers=2)
    with made(hosts.network), inside(hosts.network.host(0)):
        yield hosts


@needs_root
@pytest.mark.slow
def test_the_connections_of_a_host_that_is_reset_end(hosts: chaos.Hosts) -> None:
    with socket.create_server((hosts.network.address(0), 0)) as server:
        with inside(hosts.network.host(1)):
            client = socket.create_connection(server.getsockname(), 20)
        with client, server.accept()[0] as connection, pytest.raises(ConnectionResetError):
            connection.settimeout(20)
            hosts.reset(chaos.Fault("server", 0, "reset", 1.0))
            connection.recv(1)


@needs_root
@pytest.mark.slow
def test_a_job_starts_again_when_the_link_of_a_server_stays_silent(
    hosts: chaos.Hosts, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(chaos.SETTINGS, "KVSTORE_DEAD_AFTER", "3")
    monkeypatch.setitem(chaos.SETTINGS, "KVSTORE_HEARTBEAT", "0.25")
    with closing(chaos.Job(tmp_path / "job", 2, hosts, "none", 0.02)) as job:
        job.recover()
        assert job.strike(chaos.Fault("server", 0, "cut", math.inf))
        assert job.wait(lambda: "restarting the job" in (job.folder / "output").read_text(), 30.0)
        job.end_at(job.rounds[-1][0] + chaos.MORE)
        assert chaos.wrong(job, job.finish()) == []
    assert "the scheduler could not reach server" in (job.folder / "output").read_text()


@pytest.mark.slow
def test_a_job_that_lost_a_server_ends_with_the_weights_of_an_undisturbed_one(tmp_path: Path) -> None:
    options = ["--seconds", "5", "--every", "3.7", "--step-time", "0.03", "--workers", "2"]
    options += ["--role", "server", "--fault", "kill"]
    argv = [sys.executable, chaos.__file__, *options, "--seed", "3", "--folder", str(tmp_path / "kept")]
    ended = subprocess.run(argv, capture_output=True, text=True, timeout=300, check=False)
    assert ended.returncode == 0, ended.stderr
    lines = ended.stdout.splitlines()
    assert lines[0] == "--seed 3"
    assert "kill server" in lines[1] and "s without a round" in lines[1]
    assert "weights equal to those of an undisturbed run, bit for bit: yes" in lines
    output = (tmp_path / "kept" / "disturbed" / "output").read_text()
    assert "restarting the job" in output and "resuming from the" in output, "which nobody asked for"
