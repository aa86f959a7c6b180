"""Fine-tune a language model while workers join, send garbage, leave and are killed, and once undisturbed.

\b
    python scripts/bench/elastic.py               # as root
    python scripts/bench/elastic.py --rounds 100  # more changes, and a more telling loss

Each worker has a host and a link of its own. The servers run on a head machine with no worker and no rate limit, as in
a cloud. Joiners load the model beforehand, so that their start-up takes no processor time from the others. A killed
worker's `gradkv join` dies with it, so the job has to notice the silence.
"""

from __future__ import annotations

import hashlib
import itertools
import json
import os
import queue
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, BinaryIO

import click

sys.path.pop(0)  # this folder, whose kernels.py would hide a package that transformers looks for
sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
from kvstore.errors import KVStoreError
from scripts.bench.finetune.__main__ import prepare, read_text
from scripts.bench.finetune.driver import REUSE_MEMORY, ROOT
from scripts.bench.finetune.results import Settings
from scripts.bench.network import FIRST, PROFILES, Hosts, Network, execute, hosts, made

CHANGES = ("join", "garbage", "leave", "kill", "join")
"""They repeat in this order, which ends with as many workers as it begins with."""
FIRST_CHANGE = 2
REPORT_TIMEOUT = 600.0
"""Seconds without a report of any worker after which the benchmark gives up."""
GRADKV = (sys.executable, "-m", "kvstore.server")


@dataclass(eq=False)
class Worker:
    """One `gradkv join`, and what its worker has reported. `rounds`: those in which it took part."""

    process: subprocess.Popen[str]
    rank: int = -1
    released_after: int | None = None
    """The round after which it was told to join the running job."""
    rounds: list[int] = field(default_factory=list)
    left_out: int = 0
    loss: float | None = None

    def tell(self) -> None:
        assert self.process.stdin is not None
        print(file=self.process.stdin, flush=True)


@dataclass
class Result:
    """`ended`: when each round was first reported, in seconds. Round 1 only starts the clock: it includes start-up."""

    workers: list[Worker]
    ended: dict[int, float] = field(default_factory=dict)
    changes: Counter[str] = field(default_factory=Counter)

    def rounds_per_second(self, rounds: set[int] | None = None) -> float:
        timed = (self.ended.keys() - {1}) if rounds is None else rounds
        return len(timed) / sum(self.ended[number] - self.ended[number - 1] for number in timed)

    @property
    def mean_workers(self) -> float:
        return sum(number > 1 for worker in self.workers for number in worker.rounds) / (len(self.ended) - 1)

    @property
    def joining_rounds(self) -> set[int]:
        """The rounds from a joiner's start up to and including the first one in which it took part."""
        joiners = [(w.released_after, w.rounds[0]) for w in self.workers if w.released_after and w.rounds]
        return {number for began, entered in joiners for number in range(began + 1, entered + 1)}

    @property
    def loss(self) -> float:
        """Raises ClickException unless the workers that trained in the last round agree on it."""
        losses = {worker.loss for worker in self.workers if max(self.ended) in worker.rounds} - {None}
        if len(losses) != 1:
            raise click.ClickException(f"the workers did not end with one model: their losses are {losses}")
        return losses.pop() or 0.0


class Job:
    """Starts a job on its hosts, and makes the changes that `plan` has for each round."""

    def __init__(self, started: Hosts, initial: int, plan: dict[int, str], command: list[str]) -> None:
        self._initial, self._plan, self._began = initial, plan, time.monotonic()
        slots = initial + list(plan.values()).count("join")
        sizes = ["-n", str(initial), "--remote-workers", str(initial), "--max-workers", str(slots)]
        launch = [*GRADKV, "launch", *sizes, "--host", FIRST, "--dashboard", "off", "--", *command]
        self._launcher = started.start(0, launch, stderr=subprocess.PIPE)
        token = self._read_token()
        self._reports: queue.Queue[tuple[Worker, float, dict[str, Any] | None]] = queue.Queue()
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        join = [*GRADKV, "join", "-", "--", *command]
        workers = [Worker(started.start(1 + slot, join, {"KVSTORE_TOKEN": token}, **pipes)) for slot in range(slots)]
        for worker in workers:
            threading.Thread(target=self._read_reports, args=(worker,), daemon=True).start()
        self._result = Result(workers)
        self._waiting: list[Worker] = []
        self._present: list[Worker] = []

    def run(self) -> Result:
        workers = self._result.workers
        while any(worker.rank < 0 for worker in workers):
            self._take_report()
        workers.sort(key=lambda worker: worker.rank)
        self._present, self._waiting = workers[: self._initial], workers[self._initial :]
        for worker in self._present:
            worker.tell()
        while any(worker.loss is None for worker in self._present if worker.rounds or not worker.released_after):
            self._take_report()
        if code := self._launcher.wait(REPORT_TIMEOUT):
            raise click.ClickException(f"gradkv launch exited with code {code}")
        return self._result

    def _read_token(self) -> str:
        assert self._launcher.stderr is not None
        for line in self._launcher.stderr:
            if found := re.search(r"gradkv join (\S+)", line):
                threading.Thread(target=sys.stderr.writelines, args=(self._launcher.stderr,), daemon=True).start()
                return found[1]
            sys.stderr.write(line)
        raise click.ClickException("gradkv launch failed; its error is above")

    def _read_reports(self, worker: Worker) -> None:
        for line in worker.process.stdout or ():
            self._reports.put((worker, time.monotonic(), json.loads(line)))
        self._reports.put((worker, time.monotonic(), None))

    def _take_report(self) -> None:
        try:
            worker, now, report = self._reports.get(timeout=REPORT_TIMEOUT)
        except queue.Empty:
            raise click.ClickException(f"no worker has reported for {REPORT_TIMEOUT:g} s") from None
        if report is None:
            if worker.rank < 0 or (worker in self._present and worker.loss is None and worker.process.wait()):
                raise click.ClickException("a worker failed; its error is above")
            return
        worker.rank, worker.loss = report.get("rank", worker.rank), report.get("loss")
        if number := report.get("round"):
            worker.rounds.append(number)
            worker.left_out = report["left_out"]
            if number not in self._result.ended:
                self._result.ended[number] = now
                seconds = now - self._result.ended.get(number - 1, self._began)
                click.echo(f"round {number}: {seconds:.1f} s  {self._plan.get(number, '')}", err=True)
                if number in self._plan:
                    self._change(self._plan[number], number)

    def _change(self, change: str, number: int) -> None:
        """The worker that has trained longest is the one to go, so the leader changes too."""
        self._result.changes[change] += 1
        if change == "join":
            self._present.append(self._waiting.pop(0))
            self._present[-1].released_after = number
            self._present[-1].tell()
        elif change == "garbage":
            self._present[1].tell()
        else:
            self._present.pop(0).process.send_signal(signal.SIGTERM if change == "leave" else signal.SIGKILL)


def train(settings: Settings, plan: dict[int, str], command: list[str], dead_after: float) -> Result:
    network = Network(f"elastic{os.getpid()}", 1 + settings.workers + list(plan.values()).count("join"), settings.link)
    path = os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH"))))
    variables = {"HF_HUB_OFFLINE": "1", "PYTHONPATH": path, "KVSTORE_DEAD_AFTER": str(dead_after)}
    with made(network), hosts(network, **variables) as started:
        execute(itertools.islice(network.limits(0), 2))  # both directions of the head's link
        return Job(started, settings.workers, plan, command).run()


def summary(calm: Result, churn: Result, samples_per_round: int) -> str:
    lines = ["| run | workers per round | rounds/min | sequences/s | held-out loss |", "|---|--:|--:|--:|--:|"]
    for name, result in (("undisturbed", calm), ("with changes", churn)):
        pace, workers = result.rounds_per_second(), result.mean_workers
        throughput = pace * workers * samples_per_round
        lines.append(f"| {name} | {workers:.2f} | {60 * pace:.1f} | {throughput:.1f} | {result.loss:.4f} |")
    joining = "no joiner entered before the end"
    if rounds := churn.joining_rounds:
        share = churn.rounds_per_second(rounds) / calm.rounds_per_second()
        joining = f"{share:.0%} of the undisturbed run's, over {len(rounds)} rounds"
    left_out = [sum(worker.left_out for worker in result.workers) for result in (churn, calm)]
    return "\n".join([
        *lines, "",
        f"Changes: {', '.join(f'{count} {change}' for change, count in churn.changes.items())}",
        f"Pseudo-gradients left out: {left_out[0]}; undisturbed: {left_out[1]}",
        f"The others' throughput while one joins: {joining}",
        f"Loss with changes: {100 * (churn.loss / calm.loss - 1):+.2f} %",
    ])  # fmt: skip


POSITIVE = click.IntRange(1)


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--model", default="EleutherAI/pythia-14m", help="A name on the Hugging Face Hub, or a folder.")
@click.option("--text", type=click.File("rb"), help="Default: Debian's bible-kjv.")
@click.option("--workers", type=click.IntRange(3), default=3, help="At the start, and in the undisturbed run.")
@click.option("--link", "profile", type=click.Choice(list(PROFILES)), default="home", help="Each worker's link.")
@click.option("--rounds", type=click.IntRange(FIRST_CHANGE + 1), default=19)
@click.option("--change-every", type=POSITIVE, default=5, help="Rounds between two changes.")
@click.option("--sync-every", type=POSITIVE, default=5, help="Steps per round.")
@click.option("--batch", type=POSITIVE, default=2, help="Sequences of 64 tokens per worker and step.")
@click.option("--lr", type=click.FloatRange(0, min_open=True), default=5e-5, help="Peak learning rate.")
@click.option("--seed", type=click.IntRange(0), default=0, help="Of the order of the data, and of dropout.")
@click.option("--held-out", type=POSITIVE, default=64, help="Sequences to evaluate on.")
@click.option("--dead-after", type=click.FloatRange(2), default=4.0, help="KVSTORE_DEAD_AFTER, in seconds.")
def main(
    text: BinaryIO | None, rounds: int, change_every: int, sync_every: int, dead_after: float, **shared: Any
) -> None:
    if os.geteuid() != 0:
        raise click.ClickException("network namespaces need root")
    for ending in (signal.SIGTERM, signal.SIGHUP):  # as Ctrl-C does, these end the workers and remove the network
        signal.signal(ending, signal.default_int_handler)
    corpus = read_text(text)
    digest = hashlib.sha256(corpus.encode()).hexdigest()
    settings = Settings(text_sha256=digest, rate=None, steps=rounds * sync_every, **shared)
    changes = dict(zip(range(FIRST_CHANGE, rounds, change_every), itertools.cycle(CHANGES)))
    with tempfile.TemporaryDirectory() as folder:
        tokens = Path(folder) / "tokens.safetensors"
        prepare(corpus, settings, tokens)
        arguments = {name: getattr(settings, name) for name in ("steps", "batch", "lr", "seed")}
        arguments |= {"model_name": settings.model, "tokens": str(tokens), "sync_every": sync_every}
        command = ["env", *REUSE_MEMORY, sys.executable, "-m", "scripts.bench.elastic_worker", json.dumps(arguments)]
        try:
            calm, churn = (train(settings, plan, command, dead_after) for plan in ({}, changes))
        except KVStoreError as error:
            raise click.ClickException(str(error)) from error
    click.echo(f"{settings.model}, {settings.steps} steps; {settings.link}\n")
    click.echo(summary(calm, churn, sync_every * settings.batch))


if __name__ == "__main__":
    main()
