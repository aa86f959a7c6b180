#!/usr/bin/env python3
"""Round times of dist_sync over loopback tcp, ours beside MXNet's, taken alternately in one run.

    scripts/peers/setup_mxnet
    .venv/bin/python scripts/bench/round.py
    .venv/bin/python scripts/bench/round.py --load small1000 --calls all --only '2bit 2' --against ../older-checkout

Each repetition starts every cluster once, one after the other, so that a busy machine disturbs all alike; medians are
over the rounds of all repetitions. Without .venv-mxnet there are only our own rows. `shared` is ours as a job
on one machine runs by itself: through shared memory. Also shown are the CPU time of all servers together in a round,
and by how much their memory has grown since before the first key.
"""

from __future__ import annotations

import itertools
import json
import math
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

import click
import numpy as np
import psutil
from rich.console import Console
from rich.table import Table

ROOT = Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT))  # last, so that PYTHONPATH can choose another checkout's kvstore
import kvstore  # noqa: E402
from kvstore.server.measure.codecs import resnet50_shapes  # noqa: E402
from scripts.peers.server_cpu import cpu_ms, find_servers  # noqa: E402

MXNET = ROOT / ".venv-mxnet" / "bin" / "python"
LOADS = {
    "resnet50": [math.prod(shape) for shape in resnet50_shapes()],
    "one25m": [25_000_000],
    "million": [100_000] * 10,
    "small100": [1000] * 100,
    "small1000": [1000] * 1000,
    "tiny": [10],
}
"""Element counts, one per key."""
CALLS = ("lists", "pushes-first", "alternating", "async", "pull-async")
"""A round is a `push` and a `pull` of all keys, or a call for each key. `async` (with `pushpull_async`) and
`pull-async` alternate too, but wait only at the end, as MXNet does in every form."""


class Row(NamedTuple):
    """One thing measured: whose store, its compression, the numbers of workers and servers, its calls."""

    system: str
    compression: str
    size: int
    servers: int
    calls: str

    @property
    def name(self) -> str:
        return f"{self.system} {self.compression.replace('none', 'raw')} {self.size}+{self.servers} {self.calls}"


def measure(row: Row, options: dict[str, Any], against: Path | None) -> tuple[list[float], float, float]:
    """Run one cluster. Return each round's ms, by its slowest worker, and the servers' CPU ms and growth in MB."""
    size, servers = str(row.size), str(row.servers)
    with tempfile.TemporaryDirectory() as folder:
        program = json.dumps({**options, "compression": row.compression, "calls": row.calls, "out": folder})
        if row.system == "mxnet":
            worker = [str(MXNET), str(ROOT / "scripts/peers/mxnet_round.py"), program]
            command = [str(ROOT / "scripts/peers/launch_mxnet"), size, servers, *worker]
        else:
            launch = [sys.executable, "-m", "kvstore.server", "launch", "-n", size, "-s", servers]
            launch += ["--dashboard", "off"]
            # MXNet's connections are neither authenticated nor encrypted: nor are ours here.
            launch += ["--insecure", "--transport", "auto" if row.system == "shared" else "tcp", "--"]
            command = [*launch, sys.executable, str(Path(__file__).resolve()), program]
        checkout = against if row.system == "other" else ROOT
        environment = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONPATH": str(checkout)}
        done = subprocess.run(
            command, cwd=checkout, env=environment, capture_output=True, text=True, check=False, timeout=1800
        )
        if done.returncode:
            raise SystemExit(f"{row.name} ended with {done.returncode}:\n{done.stdout[-2000:]}{done.stderr[-2000:]}")
        found = [json.loads(path.read_text()) for path in sorted(Path(folder).iterdir())]
    rounds = [max(times) for times in zip(*(worker["rounds_ms"] for worker in found), strict=True)]
    return rounds, statistics.median(one["server_ms"] for one in found), found[0].get("growth", math.nan) / 1e6


def server_memory() -> int:
    """Resident bytes of all servers of this job."""
    return sum(psutil.Process(pid).memory_info().rss for pid in find_servers())


def exchange(store: kvstore.KVStore, calls: str, gradients: list[Any], outs: list[Any]) -> None:
    """Make one round, in one of the forms of `CALLS`."""
    keys = list(range(len(gradients)))
    if calls == "lists":
        store.push(keys, gradients)
        store.pull(keys, out=outs)
    elif calls == "pushes-first":
        for key in keys:
            store.push(key, gradients[key], priority=-key)
        for key in keys:
            store.pull(key, out=outs[key], priority=-key)
    elif calls == "alternating":
        for key in keys:
            store.push(key, gradients[key], priority=-key)
            store.pull(key, out=outs[key], priority=-key)
    elif calls == "pull-async":
        handles = []
        for key in keys:
            store.push(key, gradients[key], priority=-key)
            handles.append(store.pull_async(key, out=outs[key], priority=-key))
        for handle in handles:
            handle.wait()
    else:
        for handle in [store.pushpull_async(key, gradients[key], out=outs[key], priority=-key) for key in keys]:
            handle.wait()


def work(counts: list[int], compression: str, calls: str, warm: int, rounds: int, momentum: float, out: str) -> None:
    """Be one of our workers: write the milliseconds of the timed rounds, and by how many bytes the servers grew.

    A round pushes fresh copies of the gradients, as MXNet's loop needs them, until all outputs hold the new values.
    """
    with kvstore.create("dist_sync") as store:
        if momentum > 0:
            store.set_optimizer("sgd", learning_rate=0.01, momentum=momentum)
        if compression == "2bit":
            store.set_gradient_compression({"type": "2bit", "threshold": 0.5})
        before = server_memory()  # code is loaded, no key exists
        store.barrier()
        source = np.random.default_rng(store.rank).standard_normal(max(counts), dtype=np.float32)
        keys, outs, times = list(range(len(counts))), [np.zeros(count, np.float32) for count in counts], []
        store.init(keys, outs)
        servers, cpu = find_servers(), 0.0
        for number in range(warm + rounds):
            if number == warm:
                cpu = cpu_ms(servers)
            gradients = [source[:count].copy() for count in counts]
            store.barrier()
            start = time.perf_counter()
            exchange(store, calls, gradients, outs)
            times.append((time.perf_counter() - start) * 1e3)
        store.barrier()
        cpu = (cpu_ms(servers) - cpu) / rounds
        result = {"rounds_ms": times[warm:], "server_ms": cpu, "growth": server_memory() - before}
        Path(out, f"{store.rank}.json").write_text(json.dumps(result))
        store.barrier()


@click.command(help=__doc__)
@click.option("--load", type=click.Choice(list(LOADS)), default="resnet50", show_default=True)
@click.option(
    "--size", "sizes", type=int, multiple=True, default=(1, 2), show_default=True, help="Workers; repeatable."
)
@click.option("--servers", type=click.IntRange(1), help="By default as many as workers.")
@click.option("--calls", type=click.Choice([*CALLS, "all"]), default="lists", show_default=True)
@click.option(
    "--against", type=click.Path(exists=True, file_okay=False, resolve_path=True, path_type=Path),
    help="Another checkout of gradkv, which is measured too, as `other`.",
)  # fmt: skip
@click.option("--only", default="", help="Measure only the rows whose names match this regular expression.")
@click.option("--rounds", default=10, show_default=True, help="Timed rounds per cluster.")
@click.option("--warm", default=3, show_default=True, help="Untimed rounds before them.")
@click.option("--repeat", default=5, show_default=True, help="How often each cluster is started.")
@click.option("--momentum", default=0.0, help="Above 0: sgd with it runs on our servers.")
def main(
    load: str,
    sizes: tuple[int, ...],
    servers: int | None,
    calls: str,
    against: Path | None,
    only: str,
    repeat: int,
    **options: Any,
) -> None:
    systems = [*(["mxnet"] if MXNET.exists() else []), *(["other"] if against else []), "ours", "shared"]
    cases = itertools.product(sizes, CALLS if calls == "all" else [calls], ("none", "2bit"), systems)
    rows = [Row(system, codec, size, servers or size, form) for size, form, codec, system in cases]
    rows = [row for row in rows if re.search(only, row.name)]
    console, rounds, growth = Console(), {row: list[float]() for row in rows}, dict[Row, float]()
    server_ms = {row: list[float]() for row in rows}
    for repetition in range(1, repeat + 1):
        for row in rows:
            taken, cpu, growth[row] = measure(row, {**options, "counts": LOADS[load]}, against)
            server_ms[row].append(cpu)
            rounds[row] += taken
            console.print(f"{repetition}/{repeat} {row.name}: {statistics.median(taken):.1f} ms", style="dim")

    columns = "system", "median ms", "min ms", "max ms", "GB/s", "server CPU ms", "growth MB"
    table = Table(*columns, title=f"one round of {load}, push + pull")
    dense = 2 * 4 * sum(LOADS[load])  # float32 bytes pushed and pulled by one worker, whatever the wire carried
    medians = {row: statistics.median(times) for row, times in rounds.items()}
    for row, median in medians.items():
        times = (f"{value:.1f}" for value in (median, min(rounds[row]), max(rounds[row])))
        costs = f"{statistics.median(server_ms[row]):.1f}", f"{growth[row]:.0f}"
        table.add_row(row.name, *times, f"{dense / median / 1e6:.2f}", *costs)
    console.print(table)
    for row, median in medians.items():
        for theirs in row._replace(system="mxnet"), row._replace(system="other"):
            if row.system == "ours" and theirs in medians:
                console.print(f"{row.name} / {theirs.system}: {median / medians[theirs]:.2f}")


if __name__ == "__main__":
    if os.environ.get("DMLC_ROLE") == "worker":
        work(**json.loads(sys.argv[1]))
    else:
        main()
