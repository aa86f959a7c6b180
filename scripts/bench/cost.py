"""CPU time and peak memory of a round, for each API, at 12 and 124 million parameters.

    python scripts/bench/cost.py
    python scripts/bench/cost.py --millions 124 --only auto --only LocalSteps --against ../older-checkout
    python scripts/bench/cost.py --millions 124 --only LocalSteps --against-mean

CPU time is that of all processes of the job, per worker, in copies: one copy is one `np.copyto` of the model. Memory is
the peak resident size in models, including the interpreter and the model itself. Nothing is trained: the PyTorch rows
also contain a trivial backward pass or an SGD step, which the row "PyTorch alone" shows by itself.

With `--against`, another checkout runs the same jobs. The two jobs take turns, round by round. With
`--against-mean`, the other job is this checkout's `LocalSteps` with the plain mean in place of the scaled merge.
"""

from __future__ import annotations

import ctypes
import json
import math
import os
import select
import socket
import statistics
import sys
import tempfile
import time
import timeit
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import click
import numpy as np
import psutil
from rich.console import Console
from rich.table import Table

ROOT = Path(__file__).resolve().parents[2]
WIDTH = 768
PATIENCE = 600
ARRAYS = ("uncompressed", "2bit", "auto", "LocalSteps")
TORCH = ("PyTorch alone", "codec_hook", "DistributedOptimizer", "PyTorch LocalSteps")


def shapes(millions: float) -> list[tuple[int, ...]]:
    """Return shapes like GPT-2's: about 30 % of the parameters in one embedding, the rest in matrices with biases."""
    count = round(0.7 * millions * 1e6 / (4 * WIDTH * WIDTH))
    layers: list[tuple[int, ...]] = [(4 * WIDTH, WIDTH), (4 * WIDTH,)] * count
    return [(round((millions * 1e6 - sum(map(math.prod, layers))) / WIDTH), WIDTH), *layers]


def outer_settings(merge: str) -> dict[str, Any]:
    """Return the settings of `LocalSteps` with outer momentum, as under `auto_scale`, and a round in every step."""
    return {"sync_every": 1, "outer_momentum": 0.5, "outer_merge": merge}


def array_round(way: str, store: Any, arrays: dict[str, Any], merge: str) -> Callable[[], object]:
    import kvstore
    from kvstore.local_steps.unmerged import cancel_check

    keys, values = list(arrays), list(arrays.values())
    if way == "LocalSteps":
        local = kvstore.LocalSteps(store, arrays, **outer_settings(merge))
        cancel_check()  # The benchmark keeps no model, so it needs no `finish`.

        def train() -> None:
            for value in values:
                value.reshape(-1)[::701] += 1  # every row moves, so that none is left out
            local.step(arrays)

        return train
    if way != "uncompressed":
        store.set_gradient_compression({"type": way})
    store.init(keys, values)
    return lambda: store.pushpull(keys, values, out=values)


def torch_round(way: str, store: Any, arrays: dict[str, Any], folder: str, merge: str) -> Callable[[], object]:
    import torch

    from kvstore.bindings.torch import DistributedOptimizer, LocalSteps, codec_hook

    class Model(torch.nn.Module):
        def forward(self) -> Any:
            return sum(parameter.sum() for parameter in self.parameters())

    model: Any = Model()
    model.weights = torch.nn.ParameterList([torch.from_numpy(array) for array in arrays.values()])
    optimizer: Any = torch.optim.SGD(model.parameters(), lr=0.01)
    local = None
    if way == "PyTorch LocalSteps":
        local = LocalSteps(model, kvstore=store, optimizer=optimizer, **outer_settings(merge))
    if way == "DistributedOptimizer":
        named = model.named_parameters()
        optimizer = DistributedOptimizer(optimizer, named, kvstore=store, compression_params={"type": "auto"})
    if way == "codec_hook":
        group = {"rank": store.rank, "world_size": store.num_workers}
        torch.distributed.init_process_group("gloo", init_method=f"file://{folder}/group", **group)
        model = torch.nn.parallel.DistributedDataParallel(model)
        model.register_comm_hook(None, codec_hook())

    def train() -> None:
        model().backward()
        optimizer.step()
        optimizer.zero_grad(set_to_none=False)
        if local is not None:
            local.step()

    return train


def peak_bytes(process: psutil.Process) -> int:
    return int(Path(f"/proc/{process.pid}/status").read_text().partition("VmHWM:")[2].split()[0]) * 1024


def work(way: str, millions: float, folder: str, merge: str) -> None:
    """Run as one worker: one round for each byte from the benchmark, answered by a byte."""
    import kvstore

    with kvstore.create("dist_sync") as store, socket.socket(socket.AF_UNIX) as control:
        rng = np.random.default_rng(store.rank)
        arrays = {f"w{i}": rng.random(shape, np.float32) for i, shape in enumerate(shapes(millions))}
        if way in ARRAYS:
            one_round = array_round(way, store, arrays, merge)
        else:
            one_round = torch_round(way, store, arrays, folder, merge)
        for _ in range(3):
            one_round()
        control.connect(f"{folder}/control")
        while control.recv(1):
            one_round()
            control.sendall(b".")


class Job:
    """A job of one checkout that is idle between calls of `run`. It ends with `stack`."""

    def __init__(self, stack: ExitStack, checkout: Path, merge: str, workers: int, way: str, millions: float) -> None:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        listener = stack.enter_context(socket.socket(socket.AF_UNIX))
        listener.bind(f"{folder}/control")
        listener.listen(workers)
        arguments = {"way": way, "millions": millions, "folder": folder, "merge": merge}
        worker = [sys.executable, __file__, json.dumps(arguments)]
        launch = [sys.executable, "-m", "kvstore.server", "launch", "-n", str(workers), "-s", str(workers), "--"]
        environment = {**os.environ, "PYTHONPATH": str(checkout), "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
        self._log = Path(folder, "log")
        with self._log.open("w") as log:
            self._launcher = psutil.Popen([*launch, *worker], cwd=folder, env=environment, stdout=log, stderr=log)
        self._ended = ctypes.CDLL(None).syscall(434, self._launcher.pid, 0)  # pidfd_open, which conda's Python lacks
        stack.callback(self._end)
        self._workers = [stack.enter_context(self._readable(listener).accept()[0]) for _ in range(workers)]
        self._processes = self._launcher.children(recursive=True)
        self._seconds = self._cpu = self._rounds = 0.0

    def run(self, rounds: int) -> None:
        cpu, start = self._cpu_seconds(), time.perf_counter()
        for worker in self._workers:
            worker.sendall(b"." * rounds)
        for worker in self._workers * rounds:
            if not self._readable(worker).recv(1):
                raise SystemExit(f"a worker failed:\n{self._log.read_text()[-4000:]}")
        self._seconds += time.perf_counter() - start
        self._cpu += self._cpu_seconds() - cpu
        self._rounds += rounds

    def figures(self) -> dict[str, float]:
        """Return seconds per round, CPU seconds per round and worker, and the peak bytes of each role."""
        found = {"seconds": self._seconds / self._rounds, "cpu": self._cpu / self._rounds / len(self._workers)}
        for role in ("worker", "server"):
            found[role] = max(peak_bytes(p) for p in self._processes if p.environ().get("DMLC_ROLE") == role)
        return found

    def _cpu_seconds(self) -> float:
        return float(sum(sum(process.cpu_times()[:2]) for process in self._processes))

    def _readable(self, connection: socket.socket) -> socket.socket:
        if connection.fileno() not in select.select([connection.fileno(), self._ended], [], [], PATIENCE)[0]:
            raise SystemExit(f"the job failed, or stalled for {PATIENCE} s:\n{self._log.read_text()[-4000:]}")
        return connection

    def _end(self) -> None:
        if not select.select([self._ended], [], [], 10)[0]:
            self._launcher.terminate()
        self._launcher.wait()
        os.close(self._ended)


def measure(
    checkouts: list[tuple[Path, str]], workers: int, way: str, millions: float, rounds: int
) -> list[dict[str, float]]:
    """Return the figures of each checkout and merge. The jobs take turns, so a change of CPU speed hits all."""
    with ExitStack() as stack:
        jobs = [Job(stack, *checkout, workers, way, millions) for checkout in checkouts]
        for job in jobs * rounds:
            job.run(max(round(124 / millions), 1))
        return [job.figures() for job in jobs]


def copy_seconds_per_byte() -> float:
    """Return the CPU time of copying an array that is much larger than the caches."""
    source, target = np.ones((2, 100_000_000), np.float32)
    times = timeit.repeat(lambda: np.copyto(target, source), timer=time.process_time, number=1, repeat=5)
    return min(times) / int(source.nbytes)


@click.command(help=__doc__)
@click.option("--millions", multiple=True, type=float, default=(12, 124), show_default=True)
@click.option("--only", multiple=True, type=click.Choice(ARRAYS + TORCH))
@click.option("--workers", default=2, show_default=True, help="Workers, and as many servers.")
@click.option("--rounds", default=8, show_default=True, help="At 124 million parameters; smaller models get more.")
@click.option("--repeat", default=1, show_default=True, help="Jobs per row; the table shows medians.")
@click.option("--against", type=click.Path(exists=True, file_okay=False, resolve_path=True, path_type=Path))
@click.option("--against-mean", is_flag=True, help="Compare with the plain mean as the merge of LocalSteps.")
def main(
    millions: list[float],
    only: list[str],
    workers: int,
    rounds: int,
    repeat: int,
    against: Path | None,
    against_mean: bool,
) -> None:
    per_byte, checkouts = copy_seconds_per_byte(), [(ROOT, "scaled")]
    if against or against_mean:
        checkouts.append((against or ROOT, "mean" if against_mean else "scaled"))
    columns = ["API", "millions", "seconds", "CPU, copies", "worker, models", "server, models"]
    table = Table(*columns, *(["other: CPU", "worker", "server", "CPU ratio"] if checkouts[1:] else []))
    for way in only or ARRAYS + TORCH:
        for size in millions:
            nbytes = 4 * sum(map(math.prod, shapes(size)))
            runs = [measure(checkouts, workers, way, size, rounds) for _ in range(repeat)]
            sides = [
                {name: statistics.median(run[name] for run in side) for name in side[0]}
                for side in zip(*runs, strict=True)
            ]
            cells = [way, f"{size:g}", f"{sides[0]['seconds']:.3f}"]
            for side in sides:
                cells += [
                    f"{side['cpu'] / per_byte / nbytes:.1f}",
                    *(f"{side[r] / nbytes:.2f}" for r in ("worker", "server")),
                ]
            table.add_row(*cells, *(f"{sides[0]['cpu'] / other['cpu']:.2f}" for other in sides[1:]))
    Console(width=140).print(table, f"A copy takes {per_byte * 1e12:.0f} ms per GB.")


if __name__ == "__main__":
    if sys.argv[1:] and sys.argv[1].startswith("{"):
        work(**json.loads(sys.argv[1]))
    else:
        main()
