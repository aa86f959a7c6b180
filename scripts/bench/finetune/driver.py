"""Runs one system of the fine-tuning benchmark in a network of its own, and measures it from outside."""

from __future__ import annotations

import json
import math
import os
import re
import select
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import mean
from typing import Any

import click
import msgspec

from scripts.bench.finetune.results import ALONE, SYSTEMS, Point, Run, Settings
from scripts.bench.network import Hosts, Link, Network, hosts, made, traffic

ROOT = Path(__file__).resolve().parents[3]
WITH_SERVERS = ("optimizer", "local")
OVERTIME = 3
"""A system that misses DDP's final loss may take so many times DDP's steps."""
REUSE_MEMORY = ("MALLOC_MMAP_MAX_=0", f"MALLOC_TRIM_THRESHOLD_={16 << 30}")
"""Makes glibc keep freed memory, as a GPU's allocator does. Otherwise page faults take half of a step."""
PATIENCE = 3600.0
"""Seconds that the workers may take for one order."""


def ask(workers: Sequence[subprocess.Popen[str]], *order: Any) -> list[Any]:
    """Give all workers an order, and wait for their answers."""
    waiting, answers = [], []
    for worker in workers:
        assert worker.stdin is not None and worker.stdout is not None
        os.write(worker.stdin.fileno(), f"{json.dumps(order)}\n".encode())
        waiting.append(worker.stdout)
    while waiting:
        ready = select.select(waiting, [], [], PATIENCE)[0]
        if not ready:
            raise click.ClickException(f"a worker did not finish {order[0]!r} in {PATIENCE:g} s")
        if not (line := ready[0].readline()):
            raise click.ClickException(f"a worker failed during {order[0]!r}; its error is above")
        waiting.remove(ready[0])
        answers.append(json.loads(line))
    return answers


def peak_memory(processes: Sequence[subprocess.Popen[str]]) -> int:
    """Return the largest peak resident set size, in bytes."""
    texts = (Path(f"/proc/{process.pid}/status").read_text() for process in processes)
    return 1024 * max(int(re.findall(r"VmHWM:\s*(\d+)", text)[0]) for text in texts)


def finished(curve: Sequence[Point], steps: int, target: float | None) -> bool:
    """Every system takes `steps` steps. One that has not reached DDP's final loss by then gets more, within limits."""
    if curve[-1].step < steps:
        return False
    if target is None or curve[-1].step >= OVERTIME * steps:
        return True
    return any(point.loss is not None and point.loss <= target for point in curve)


@dataclass(frozen=True)
class Trial:
    """A system with its settings. `tokens`: the file that `prepare` wrote."""

    system: str
    settings: Settings
    options: dict[str, Any]
    tokens: Path

    @property
    def label(self) -> str:
        return SYSTEMS[self.system].format(**self.options)

    def train(self, link: Link, interval: int, target: float | None) -> Run:
        """Train until `finished`, and evaluate every `interval` steps, or after each round of `LocalSteps`.

        The clock stops for that, so no round may be in flight: its transfer would not be timed.
        """
        with self._started(link, timing_only=False) as job:
            while not finished(job.curve, self.settings.steps, target):
                job.train(job.curve[-1].step + interval)
            return job.run()

    def time(self, losses: Run, least_steps: int, time_limit: float) -> Run:
        """Repeat a run's steps on the real link without evaluating, and extrapolate after `time_limit` seconds."""
        stops = {1, min(least_steps, losses.curve[-1].step), *(point.step for point in losses.curve[1:])}
        with self._started(self.settings.link, timing_only=True) as job:
            for step in sorted(stops):
                if step > least_steps and job.curve[-1].seconds >= time_limit:
                    break
                job.train(step)
            return job.run().with_losses(losses)

    @contextmanager
    def _started(self, link: Link, timing_only: bool) -> Iterator[Job]:
        count = 1 if self.system in ALONE else self.settings.workers
        network = Network(f"finetune{os.getpid()}", count, link)
        program = ["env", *REUSE_MEMORY, sys.executable, "-m", "scripts.bench.finetune.worker", self.system]
        arguments = [str(count), msgspec.json.encode(self.settings).decode(), str(self.tokens)]
        path = os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH"))))
        with made(network), hosts(network, HF_HUB_OFFLINE="1", PYTHONPATH=path, TORCH_CPP_LOG_LEVEL="ERROR") as started:
            started.pin()
            workers = [started.start_worker(rank, [*program, str(rank), *arguments]) for rank in range(count)]
            yield Job(self, started, workers, timing_only)


class Job:
    """A trial's running workers. The clock runs only during start-up and training."""

    def __init__(self, trial: Trial, started: Hosts, workers: list[subprocess.Popen[str]], timing_only: bool) -> None:
        self._trial, self._workers, self._timing_only = trial, workers, timing_only
        loss = self._loss()  # this also waits until the workers have loaded the model
        self._sent_before, began = self._sent(), time.perf_counter()
        self._servers = started.start_servers() if trial.system in WITH_SERVERS else []
        ask(workers, "start", trial.options, timing_only)
        self.curve = [Point(0, time.perf_counter() - began, self._sent() - self._sent_before, loss)]

    def train(self, until: int) -> None:
        began = time.perf_counter()
        until = max(ask(self._workers, "train", until))
        seconds, sent = self.curve[-1].seconds + time.perf_counter() - began, self._sent() - self._sent_before
        self.curve.append(Point(until, seconds, sent, None if self._timing_only else self._loss()))
        loss = "" if self._timing_only else f", loss {self.curve[-1].loss or math.nan:.4f}"
        click.echo(f"{self._trial.label}: step {until}, {seconds:.1f} s{loss}", err=True)

    def run(self) -> Run:
        servers = peak_memory(self._servers) if self._servers else None
        return Run(self._trial.label, self.curve, peak_memory(self._workers), servers)

    def _loss(self) -> float | None:
        loss: float = sum(ask(self._workers, "evaluate")) / self._trial.settings.held_out
        return loss if math.isfinite(loss) else None

    def _sent(self) -> float:
        return mean(traffic(worker.pid)[1] for worker in self._workers)
