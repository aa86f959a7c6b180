"""Seconds per exchange on wide-area links, beside the least that the link allows.

\b
    python scripts/bench/wan.py exchange continent ocean home      # as root; under torchrun
    python scripts/bench/wan.py exchange ocean --launch            # `gradkv launch` and `join`, both behind NAT
    python scripts/bench/wan.py exchange continent --per-host 1 --per-host 2 --only hook --only optimizer
    python scripts/bench/wan.py tcp ocean -c 1 -c 8 -c 32          # plain TCP, to check the links themselves

docs/measured/performance.md describes the links and the method.
"""

from __future__ import annotations

import itertools
import json
import os
import re
import select
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import click

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
from kvstore.compression.policy import AUTO
from kvstore.errors import KVStoreError
from kvstore.server.measure import plan
from scripts.bench.network import FIRST, PROFILES, Hosts, Link, Network, hosts, inside, made, traffic

SYSTEMS = {
    "hook": "`codec_hook()`",
    "optimizer": "`DistributedOptimizer`",
    "local": "`LocalSteps`",
    "powersgd": f"PowerSGD, rank {plan.POWERSGD_RANK}",
    "ddp": "DDP",
}
"""The last takes minutes per exchange on a lossy link, so it runs only if `--only` names it."""
PLANNED = {
    "hook": "codec_hook, auto",
    "optimizer": "servers, auto",
    "local": "local steps, auto",
    "powersgd": f"PowerSGD hook, rank {plan.POWERSGD_RANK}",
    "ddp": "DistributedDataParallel",
}
"""The names that `gradkv plan` has for them."""
WITH_SERVERS = ("optimizer", "local")
BLOCK = [(1536, 512), (512, 512), (2048, 512), (512, 2048)]
"""The weights of a transformer's layer of width 512."""
BLOCK_SIZE = sum(rows * columns for rows, columns in BLOCK)
WARM = 2
"""Exchanges that are not timed: DDP rebuilds its buckets, and TCP learns the link."""
PORT = 9091
TIMEOUT = 600.0
"""Seconds that a job may take without finishing an exchange."""
PIECE = 32_768


class Job(NamedTuple):
    system: str
    blocks: int
    workers: int = 2
    rounds: int = 5
    pause: float = 2.0
    launch: bool = False
    per_host: int = 1


class Figures(NamedTuple):
    """Seconds of an exchange and of start-up, and the bytes that the busiest host sends per exchange."""

    seconds: float
    start_up: float
    sent: float


def work(job: Job, folder: Path) -> None:
    """Be a worker. Log the time and the host's sent bytes before start-up, and after each exchange."""
    import torch
    import torch.distributed as dist

    from kvstore.bindings.torch import DistributedOptimizer, LocalSteps
    from scripts.bench.systems import OnlyWeights, Training, wrap_in_ddp

    model = OnlyWeights(BLOCK * job.blocks)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    with (folder / f"{os.getpid()}.marks").open("w", buffering=1) as marks:
        print(time.monotonic(), traffic()[1], file=marks)
        if job.system == "optimizer":
            training = Training(model, DistributedOptimizer(optimizer, model.named_parameters(), "dist_sync", AUTO))
        elif job.system == "local":
            training = Training(model, optimizer, after=LocalSteps(model, optimizer=optimizer, sync_every=1).step)
        else:
            dist.init_process_group("gloo")
            training = Training(wrap_in_ddp(model, job.system, plan.POWERSGD_RANK, skip_warm_up=True), optimizer)
        for _ in range(WARM + job.rounds):
            training.step(lambda model: model())
            print(time.monotonic(), traffic()[1], file=marks)
            time.sleep(job.pause)
    signal.pause()  # others may still need this host's server; the driver ends the job


def figures(marks: Sequence[Sequence[Sequence[float]]], pause: float) -> Figures:
    """From each worker's (time, sent bytes). An exchange lasts from the last worker's start to the last one's end."""
    ends = [max(time for time, _ in together) for together in zip(*marks, strict=True)]
    seconds = [ends[index] - ends[index - 1] - pause for index in range(WARM + 1, len(ends))]
    sent = max(worker[-1][1] - worker[WARM][1] for worker in marks) / len(seconds)
    return Figures(statistics.median(seconds), ends[1] - ends[0], sent)


def limit(job: Job, link: Link) -> float:
    """The time of two bits per parameter on the busiest link, plus one round trip."""
    models = job.workers - 1 if job.launch else 2 * (job.workers - 1) / job.workers
    return models * 2 * job.blocks * BLOCK_SIZE / (min(link.up, link.down) * 1e6) + link.rtt


def wait_until(done: Callable[[], object], progress: Callable[[], object], started: Hosts, log: Path) -> None:
    seen, deadline = progress(), time.monotonic() + TIMEOUT
    while not done():
        if (now := progress()) != seen:
            seen, deadline = now, time.monotonic() + TIMEOUT
        ended = any(process.poll() is not None for process in started.started)
        if ended or time.monotonic() > deadline:
            problem = "ended early" if ended else f"made no progress for {TIMEOUT:g} s"
            raise KVStoreError(f"the job {problem}:\n{log.read_text(errors='replace')[-4000:]}")
        time.sleep(0.25)


def start(job: Job, started: Hosts, folder: Path, log: Path) -> None:
    program = [__file__, "worker", json.dumps(job), str(folder)]
    with log.open("a") as file:
        output: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
        if not job.launch:
            torchrun = [sys.executable, "-m", "torch.distributed.run", f"--nnodes={job.workers}"]
            torchrun.append(f"--nproc-per-node={job.per_host}")
            for host in range(job.workers):
                started.start(host, [*torchrun, f"--master-addr={FIRST}", f"--node-rank={host}", *program], **output)
            return
        gradkv, program = [sys.executable, "-m", "kvstore.server"], ["--", sys.executable, *program]
        options = [f"-n{job.workers}", f"--remote-workers={job.workers - 1}", f"--host={FIRST}", f"--port={PORT}"]
        started.start(0, [*gradkv, "launch", *options, *program], **output)

        def tokens() -> list[str]:
            return re.findall(r"gradkv join (\S+)\s", log.read_text())

        wait_until(tokens, tokens, started, log)
        for host in range(1, job.workers):
            started.start(host, [*gradkv, "join", tokens()[0], *program], **output)


def measure(job: Job, link: Link) -> Figures:
    """Run a job on a new network. Raises KVStoreError."""
    nat = {rank: None if rank else PORT for rank in range(job.workers) if job.launch}
    network = Network(f"wan{os.getpid()}", job.workers, link, nat)
    with tempfile.TemporaryDirectory() as name, made(network), hosts(network, KVSTORE_DASHBOARD="off") as started:
        folder, log = Path(name), Path(name) / "log"

        def marks() -> list[list[list[float]]]:
            lines = (path.read_text().split("\n")[:-1] for path in sorted(folder.glob("*.marks")))
            return [[list(map(float, line.split())) for line in worker] for worker in lines]

        start(job, started, folder, log)
        expected = job.workers * job.per_host * (1 + WARM + job.rounds)
        wait_until(lambda: sum(map(len, marks())) == expected, marks, started, log)
        return figures(marks(), job.pause)


def transfer(link: Link, connections: int, size: int, rounds: int, pause: float) -> float:
    """Return the median seconds to send `size` bytes and get an answer. Each piece takes a connection that has room."""
    network, seconds = Network(f"tcp{os.getpid()}", 2, link), []
    with made(network), ThreadPoolExecutor(1) as thread, ExitStack() as stack:
        with inside(network.host(0)):
            listener = stack.enter_context(socket.create_server((FIRST, PORT), backlog=connections))
        with inside(network.host(1)):
            senders = [stack.enter_context(socket.create_connection((FIRST, PORT), 60)) for _ in range(connections)]
        receivers = [stack.enter_context(listener.accept()[0]) for _ in senders]
        for sender in senders:
            sender.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, PIECE)
            sender.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

        def receive(left: int) -> None:
            while left:
                left -= len(select.select(receivers, [], [], 60)[0][0].recv(1 << 20))
            receivers[0].send(b".")

        for _ in range(WARM + rounds):
            time.sleep(pause)
            left, began, received = size, time.monotonic(), thread.submit(receive, size)
            while left:
                left -= select.select([], senders, [], 60)[1][0].send(bytes(min(left, PIECE)))
            received.result()
            select.select(senders, [], [], 60)[0][0].recv(1)
            seconds.append(time.monotonic() - began)
    return statistics.median(seconds[WARM:])


def echo_head(*heads: str) -> None:
    click.echo(f"| {' | '.join(heads)} |\n|---|{'---:|' * (len(heads) - 1)}")


@click.group(help=__doc__, context_settings={"show_default": True})
def main() -> None: ...


_profiles = click.argument("profiles", nargs=-1, required=True, type=click.Choice(list(PROFILES)))
_rounds = click.option("--rounds", type=click.IntRange(1), default=5, help=f"Timed exchanges, after {WARM} others.")
_pause = click.option("--pause", type=click.FloatRange(0), default=2.0, help="Idle seconds between exchanges.")
_congestion = click.option("--congestion", default="cubic", help="TCP's congestion control, for all processes.")


@main.command()
@_profiles
@click.option("--only", multiple=True, type=click.Choice(list(SYSTEMS)), help="Run only these; may be repeated.")
@click.option("--millions", type=click.FloatRange(3), default=50.0, help="Parameters, rounded to whole layers.")
@click.option("--workers", type=click.IntRange(2), default=2, help="Hosts.")
@click.option("--per-host", type=click.IntRange(1), multiple=True, default=[1], help="Ranks on each host; repeatable.")
@click.option("--launch", is_flag=True, help="Use `gradkv launch` and `join` behind NAT, in place of torchrun.")
@_rounds
@_pause
@_congestion
def exchange(
    profiles: list[str], only: list[str], millions: float, congestion: str, per_host: list[int], **options: Any
) -> None:
    """Time each system's exchange of a model's gradients."""
    possible = WITH_SERVERS if options["launch"] else tuple(SYSTEMS)
    if others := set(only) - set(possible):
        raise click.UsageError(f"--launch cannot run {', '.join(sorted(others))}: DDP does not connect through NAT")
    if options["launch"] and set(per_host) != {1}:
        raise click.UsageError("--launch runs one rank on each host: leave out --per-host")
    codecs = {"auto": plan.measure_codec("auto", options["workers"])}  # this also compiles the kernels, once for all
    powersgd = plan.measure_powersgd()
    blocks = round(millions * 1e6 / BLOCK_SIZE)
    click.echo(f"{blocks * BLOCK_SIZE / 1e6:.1f} million parameters, {options['workers']} hosts\n")
    heads = "limit, s", "exchange, s", "times the limit", "start-up, s", "bits sent", "`plan`, s"
    echo_head("link", "system", *heads)
    for profile in profiles:
        for system, ranks in itertools.product(only or [name for name in possible if name != "ddp"], per_host):
            job, link = (
                Job(system, blocks, per_host=ranks, **options),
                replace(PROFILES[profile], congestion=congestion),
            )
            label = SYSTEMS[system] + (f", {ranks} ranks per host" if ranks > 1 else "")
            found, least = measure(job, link), limit(job, link)
            planned = plan.PlannedJob(
                job.workers, blocks * BLOCK_SIZE, 0, link.up * 125e3, link.rtt, link.loss, link.down * 125e3
            )
            way = next(way for way in plan.ways(planned, codecs, powersgd) if way.name == PLANNED[system])
            predicted = (
                f"{way.round_seconds(planned):.2f}" if job.launch == isinstance(way, plan.LocalStepsMethod) else ""
            )
            click.echo(
                f"| `{profile}` | {label} | {least:.2f} | {found.seconds:.2f} | {found.seconds / least:.1f} "
                f"| {found.start_up:.1f} | {8 * found.sent / (blocks * BLOCK_SIZE):.2f} | {predicted} |"
            )


@main.command()
@_profiles
@click.option("-c", "--connections", type=click.IntRange(1, 256), multiple=True, default=[1, 8, 32], help="Repeatable.")
@click.option("--megabytes", type=click.FloatRange(0.001), default=12.5)
@_rounds
@_pause
@_congestion
def tcp(
    profiles: list[str], connections: list[int], megabytes: float, rounds: int, pause: float, congestion: str
) -> None:
    """Time a transfer over plain TCP connections."""
    echo_head("link", "connections", "limit, s", "transfer, s", "times the limit")
    for profile in profiles:
        link = replace(PROFILES[profile], congestion=congestion)
        least = 8 * megabytes / min(link.up, link.down) + link.rtt
        for count in connections:
            seconds = transfer(link, count, round(megabytes * 1e6), rounds, pause)
            click.echo(f"| `{profile}` | {count} | {least:.2f} | {seconds:.2f} | {seconds / least:.1f} |")


@main.command(hidden=True)
@click.argument("job")
@click.argument("folder", type=Path)
def worker(job: str, folder: Path) -> None:
    work(Job(*json.loads(job)), folder)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # as Ctrl-C does, it ends the job and removes the network
    try:
        main()
    except KVStoreError as error:
        sys.exit(str(error))
