"""`scripts/demo`: trains a small classifier twice over real processes, raw and compressed, and compares."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import click
import msgspec

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
from kvstore.compression.policy import CompressionPolicy, warm_up
from kvstore.compression.registry import codec_fields
from kvstore.errors import ConfigError, KVStoreError
from kvstore.server.launch.processes.output import counted
from kvstore.server.measure.gossip import import_figure
from kvstore.server.tables import console
from scripts.training.data import load_images
from scripts.training.progress import Progress
from scripts.training.report import GOSSIP_NOTE, advice, curve, plot, table, verdict
from scripts.training.worker import GOSSIP, INTERRUPTED, SYNC, C, Task

RAW, COMPRESSED = "raw", "compressed"
SERVERS = "servers"
FAST, SLOW = 12.5, 1.25
"""The `rate_limit` of the two halves of the workers with `--gossip`, in MB/s: 100 and 10 Mbit/s."""
WORKER = Path(__file__).with_name("worker.py")


TITLES = {"digits": "Handwritten digits", "fashion-mnist": "Fashion-MNIST"}
TRAININGS: Mapping[str, dict[str, Any]] = {
    "digits": {"epochs": 20, "batch": 64, "hidden": 128, "learning_rate": 0.2, "momentum": 0.5},
    "fashion-mnist": {"epochs": 8, "batch": 256, "hidden": 256, "learning_rate": 0.1, "momentum": 0.5},
}
"""Fields of `Task` for each data set, found by trying."""


@click.command(context_settings={"max_content_width": 80})
@click.option("--data", type=click.Choice(list(TRAININGS)), default="digits", show_default=True, help="Dataset.")
@click.option("--epochs", type=click.IntRange(1), help="Number of epochs  [default: 20, for fashion-mnist 8]")
@click.option("-n", "--workers", type=click.IntRange(1, 200), help="Number of workers  [default: 2, with --gossip 8]")
@click.option("-s", "--servers", type=click.IntRange(1), default=2, show_default=True, help="Number of servers.")
@click.option(
    "--codec", metavar="TYPE[,NAME=VALUE...]", default="auto", show_default=True,
    help="Codec, such as 2bit,threshold=2. `gradkv codecs` lists them.",
)  # fmt: skip
@click.option("--gossip", is_flag=True, help="Compare parameter servers and gossip at limited rates instead.")
@click.option(
    "--output", type=click.Path(file_okay=False, path_type=Path), default="demo-results", show_default=True,
    help="Output directory for the figure and its data.",
)  # fmt: skip
@click.option("--seed", type=click.IntRange(0), default=0, show_default=True, help="Seed for weights and data order.")
@click.option("--seeds", type=click.IntRange(1), default=1, show_default=True, help="Number of runs to average.")
def main(**options: Any) -> None:
    """Train a small classifier on this machine, with and without compression.

    Prints the test accuracy and the bytes transferred for each run. Exits with code 1 if the accuracies differ by 2
    percentage points or more.
    """
    try:
        sys.exit(run_demo(**options))
    except KVStoreError as error:
        raise click.ClickException(str(error)) from error


def run_demo(
    output: Path, data: str, epochs: int | None, workers: int | None, servers: int, codec: str, gossip: bool,
    seed: int, seeds: int,
) -> int:  # fmt: skip
    """Train, show a table, and write a figure and its numbers to `output`; return the exit code.

    Raises:
        KVStoreError: a package or the data set is not installed, the codec is refused, or `output` cannot be made.
    """
    workers, params = workers or (8 if gossip else 2), codec_fields(codec)
    policy = CompressionPolicy.parse(params)  # this and the next two fail before the training, if at all
    import_figure()
    try:
        output.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"--output {output}: {error.strerror}") from error
    settings: dict[str, Any] = {RAW: None, COMPRESSED: params}
    training: dict[str, Any] = TRAININGS[data] | ({"epochs": epochs} if epochs else {})
    task = Task(
        data=data, split=seed, settings=settings, seeds=list(range(seed, seed + seeds)),
        **training,
    )  # fmt: skip
    tasks, labels = [task], {RAW: "uncompressed", COMPRESSED: f"compressed ({codec})"}
    job = f"{counted(workers, 'worker')}, {counted(servers, 'server')}"
    if gossip:
        tasks, labels = _gossip_tasks(task, workers), {SERVERS: "servers", GOSSIP: f"gossip, 1 element in {C}"}
        job += f", workers limited to {FAST * 8:g} and {SLOW * 8:g} Mbit/s"

    out, err = console(), console(stderr=True)
    images = load_images(data, seed)
    out.print(
        f"{TITLES[data]}: {len(images.train_images)} training images, {len(images.test_images)} test images.\n"
        f"On this machine: {job}.\n{counted(task.epochs, 'epoch')}, {counted(seeds, 'seed')}."
    )
    if not gossip:
        warm_up(policy, announce=True)  # all processes of the job then load the kernels
    code = 0
    with Progress(labels, epochs=task.epochs, seeds=seeds, console=err) as progress:
        for task in tasks:
            code = code or run_job(task, workers, servers, progress.line)
    if code:
        if code != INTERRUPTED:
            err.print(f"scripts/demo: the job failed with exit code {code}; see its output above")
        return code

    curves = {name: curve(progress.epochs, name, label, workers) for name, label in labels.items()}
    shown, title, figure = list(curves.values()), f"{TITLES[data]}, {job}", output / "accuracy.png"
    if gossip:
        figure = output / "gossip.png"
    out.print(table(shown, title))
    figure.with_suffix(".json").write_bytes(msgspec.json.format(msgspec.json.encode(curves)))
    plot(shown, title, figure, by_time=gossip)
    out.print(f"Figure: {figure}", soft_wrap=True)
    if gossip:
        out.print(GOSSIP_NOTE)
        return 0
    well, text = verdict(curves[RAW], curves[COMPRESSED])
    (out if well else err).print(f"{text}\n{advice(*shown)}" if well else f"scripts/demo: {text}")
    return 0 if well else 1


def _gossip_tasks(task: Task, workers: int) -> list[Task]:
    """Each seed once through servers and once by gossip; the first half of the workers has the higher rate."""
    rates = [FAST if rank < (workers + 1) // 2 else SLOW for rank in range(workers)]
    return [
        msgspec.structs.replace(task, store=store, settings={name: None}, seeds=[seed], rates=rates)
        for seed in task.seeds
        for store, name in ((SYNC, SERVERS), (GOSSIP, GOSSIP))
    ]


def run_job(task: Task, workers: int, servers: int, take: Callable[[str], None]) -> int:
    """Run a job of real processes, whose lines go to `take`; return its exit code."""
    kind = (
        ["--gossip"] if task.store == GOSSIP else ["-s", str(servers), *(["--transport", "tcp"] if task.rates else [])]
    )
    launch = [sys.executable, "-m", "kvstore.server", "launch", "-n", str(workers), "--dashboard", "off", *kind, "--"]
    command = [*launch, sys.executable, str(WORKER), msgspec.json.encode(task).decode()]
    # Models this small are computed fastest by one thread; the variables are those of NumPy's linear algebra.
    environment = {"OPENBLAS_NUM_THREADS": "1", "OMP_NUM_THREADS": "1", **os.environ}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as job:
        assert job.stdout is not None
        try:
            for line in job.stdout:
                take(line.rstrip("\n"))
        except KeyboardInterrupt:  # the launcher has got it too, and ends the job
            take(job.communicate()[0])
    return job.returncode


if __name__ == "__main__":
    main(prog_name="scripts/demo")
