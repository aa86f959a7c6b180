"""The time per training step over slow links: runs `worker.py` as a real job, with a network namespace per machine."""

from __future__ import annotations

import json
import os
import re
import shlex
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import IO, NamedTuple

import click

from kvstore.errors import KVStoreError
from scripts.bench.network import FIRST, Hosts, Link, Network, hosts, made

ROOT = Path(__file__).resolve().parents[2]
SLOW = Link(100, 100, congestion="cubic")
WARM_UP = 1
"""Steps that are not timed: they load kernels, open connections and fetch the first copy of the values."""
START_SECONDS, STEP_SECONDS = 300, 120
"""A job is given up after this time for its start, plus this time for each step and worker."""


@dataclass(frozen=True)
class Job:
    """The options of `worker.py`, and the job's machines. `beside`: each has a server, and not only the first."""

    model: str
    compression: Mapping[str, str] | None = None
    momentum: str | None = None
    full_pulls: bool = False
    beside: bool = False
    link: Link = SLOW

    def worker(self, steps: int) -> list[str]:
        command = ["python", "-m", "scripts.published.worker", self.model, "--steps", str(WARM_UP + steps)]
        command += ["--compression", json.dumps(self.compression)] if self.compression else []
        command += ["--momentum", self.momentum] if self.momentum else []
        return command + (["--full-pulls"] if self.full_pulls else [])


class Step(NamedTuple):
    """Medians on the last machine. `compute`: seconds of the forward and backward pass.

    `sent` and `received` are bytes as the kernel counts them, with headers. `bits`: received per element of the model.
    """

    seconds: float
    compute: float
    sent: float
    received: float
    bits: float


def check_network(link: Link = SLOW) -> None:
    """Raise ClickException unless such links can be emulated here."""
    try:
        with made(Network(f"published{os.getpid()}", 1, link)):
            pass
    except (KVStoreError, OSError) as error:
        raise click.ClickException(f"emulating slow links needs root and iproute2: {error}") from error


def launch_command(job: Job, workers: int, steps: int) -> list[str]:
    options = ["-n", str(workers), "--remote-workers", str(workers - 1), "--host", FIRST]
    return ["kvstore-server", "launch", *options, "--", *job.worker(steps)]


def join_command(job: Job, token: str, steps: int) -> list[str]:
    return ["kvstore-server", "join", token, "--", *job.worker(steps)]


def measure(job: Job, workers: int, steps: int) -> Step:
    """Run a job, and name its command on standard error. Raises ClickException, with its output, if it fails."""
    shown = job.worker(steps) if job.beside else launch_command(job, workers, steps)
    click.echo(f"{job.link}{', a server on each machine' if job.beside else ''}: {shlex.join(shown)}", err=True)
    network = Network(f"published{os.getpid()}", workers, job.link)
    variables = {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "PYTHONPATH": os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH")))),
    }
    with tempfile.TemporaryDirectory() as folder, made(network), hosts(network, **variables) as machines:
        others, last = Path(folder, "others"), Path(folder, "last")
        with others.open("a") as others_log, last.open("a") as last_log:
            logs: list[IO[str]] = [*[others_log] * (workers - 1), last_log]
            processes = (_start_by_hand if job.beside else _launch)(machines, job, steps, logs)
        deadline = time.monotonic() + START_SECONDS + STEP_SECONDS * (WARM_UP + steps) * workers
        while None in (codes := [process.poll() for process in processes]) and not any(codes):
            if time.monotonic() > deadline:
                break
            time.sleep(0.1)
        found = re.search(r"steps: (.*)", last.read_text())
        if not found or set(codes) != {0}:
            raise click.ClickException(f"the job failed or hung:\n{others.read_text()}{last.read_text()}")
    timed = json.loads(found[1])[WARM_UP:]
    return Step(*(statistics.median(step[name] for step in timed) for name in Step._fields))


def _launch(machines: Hosts, job: Job, steps: int, logs: list[IO[str]]) -> list[subprocess.Popen[str]]:
    """Start `launch` on the first machine, and `join` on the others with the token that it prints."""
    launcher = machines.start(0, launch_command(job, len(logs), steps), stdout=logs[0], stderr=logs[0])
    deadline = time.monotonic() + START_SECONDS
    while not (token := re.search(r" join (\S+) --", output := Path(logs[0].name).read_text())):
        if launcher.poll() is not None or time.monotonic() > deadline:
            raise click.ClickException(f"kvstore-server launch printed no token:\n{output}")
        time.sleep(0.1)
    join = join_command(job, token[1], steps)
    return [launcher, *(machines.start(host, join, stdout=log, stderr=log) for host, log in enumerate(logs) if host)]


def _start_by_hand(machines: Hosts, job: Job, steps: int, logs: list[IO[str]]) -> list[subprocess.Popen[str]]:
    machines.start_servers(stdout=logs[0], stderr=logs[0])
    return [machines.start_worker(rank, job.worker(steps), stdout=log, stderr=log) for rank, log in enumerate(logs)]
