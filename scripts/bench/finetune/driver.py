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
from collections.abc import Sequence
from pathlib import Path
from statistics import mean
from typing import Any

import click
import msgspec

from scripts.bench.finetune.results import SYSTEMS, Point, Run, Settings
from scripts.bench.network import Network, execute, hosts, made, traffic

ROOT = Path(__file__).resolve().parents[3]
WITH_SERVERS = ("optimizer", "local")
OVERTIME = 3
"""A system that misses DDP's final loss may take so many times DDP's steps."""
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


def finished(curve: Sequence[Point], steps: int, target: Point | None) -> bool:
    """Every system takes `steps` steps. One that has not reached DDP's final loss by then gets more, within limits."""
    last = curve[-1]
    if last.step < steps:
        return False
    if target is None or target.loss is None or last.step >= OVERTIME * steps or last.seconds >= target.seconds:
        return True
    return any(point.loss is not None and point.loss <= target.loss for point in curve)


def measure(
    system: str, settings: Settings, options: dict[str, int], tokens: Path, interval: int, target: Point | None
) -> Run:
    """Train, and evaluate every `interval` steps. The clock runs only during start-up and training."""
    network = Network(f"finetune{os.getpid()}", 1 if system == "single" else settings.workers)
    label = SYSTEMS[system].format(**options)
    program = [sys.executable, "-m", "scripts.bench.finetune.worker", system]
    arguments = [str(network.workers), msgspec.json.encode(settings).decode(), str(tokens)]
    path = os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH"))))
    with made(network), hosts(network, HF_HUB_OFFLINE="1", PYTHONPATH=path, TORCH_CPP_LOG_LEVEL="ERROR") as job:
        execute(network.limits(settings.rate))
        workers = [job.start_worker(rank, [*program, str(rank), *arguments]) for rank in range(network.workers)]

        def held_out_loss() -> float | None:
            loss: float = sum(ask(workers, "evaluate")) / settings.held_out
            return loss if math.isfinite(loss) else None

        def sent() -> float:
            return mean(traffic(worker.pid)[1] for worker in workers)

        loss, sent_before = held_out_loss(), sent()  # this also waits until the workers have loaded the model
        began = time.perf_counter()
        servers = job.start_servers() if system in WITH_SERVERS else []
        ask(workers, "start", options)
        curve = [Point(0, time.perf_counter() - began, sent() - sent_before, loss)]
        while not finished(curve, settings.steps, target):
            step, began = curve[-1].step + interval, time.perf_counter()
            ask(workers, "train", step)
            seconds = curve[-1].seconds + time.perf_counter() - began
            curve.append(Point(step, seconds, sent() - sent_before, held_out_loss()))
            click.echo(f"{label}: step {step}, {seconds:.1f} s, loss {curve[-1].loss or math.nan:.4f}", err=True)
        return Run(label, curve, peak_memory(workers), peak_memory(servers) if servers else None)
