"""Fine-tune LoRA adapters with the Trainer on two hosts: do local steps keep throughput and loss on a slow link?

\b
    python scripts/bench/finetune/lora.py              # as root

Three runs of the same training under torchrun: plain DDP and local steps on an unlimited link, then local steps on the
slow one. docs/measured/finetune.md describes the method.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, BinaryIO

import click

sys.path.insert(0, str(Path(__file__).resolve().parents[3]))
from scripts.bench.finetune.__main__ import POSITIVE, prepare, read_text
from scripts.bench.finetune.driver import ROOT
from scripts.bench.finetune.results import Settings
from scripts.bench.network import FIRST, Link, Network, hosts, made

WORKERS = 2
ENDINGS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
received: list[int] = []
"""Signals are only recorded while processes run. A KeyboardInterrupt could cut the clean-up short, or strike inside
`Popen.poll` and leave its lock held, so that `wait` never returns."""
HEADER = (
    "| | steps/s | time in rounds | held-out loss | start-up s | kB sent/step | collectives/step | worker MB "
    "| server MB |\n|---|---:|---:|---:|---:|---:|---:|---:|---:|"
)
ROW = (
    "| {0} | {throughput:.2f} | {blocked} | {loss:.4f} | {start:.1f} | {kb:.1f} | {collectives:.2f} | {worker} "
    "| {server} |"
)


def run_on_hosts(network: Network, commands: Sequence[Sequence[str]], folder: Path, **variables: str) -> None:
    """Run one command on each host. As soon as one fails, end the others and raise with its output."""
    logs = [folder / f"host{rank}.log" for rank in range(network.workers)]
    with hosts(network, **variables) as job:
        for rank, command in enumerate(commands):
            with logs[rank].open("w") as log:
                job.start_worker(rank, command, stdout=log, stderr=log)
        while not any(codes := [process.poll() for process in job.started]) and None in codes and not received:
            time.sleep(0.1)
    if received:
        raise click.Abort
    failures = [
        f"the process on host {rank} exited with code {code}:\n{logs[rank].read_text(errors='replace')}"
        for rank, code in enumerate(codes)
        if code
    ]
    if failures:
        raise click.ClickException("\n".join(failures))


def measure(job: dict[str, Any], rate: float, latency: float, folder: Path) -> dict[str, Any]:
    """Run torchrun on each host of a new network, and return what rank 0 measured."""
    network = Network(f"lora{os.getpid()}", WORKERS, Link(rate, rate, latency))
    path = os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH"))))
    variables = {"HF_HUB_OFFLINE": "1", "PYTHONPATH": path, "TORCH_CPP_LOG_LEVEL": "ERROR", "KVSTORE_TRANSPORT": "tcp"}
    torchrun = [sys.executable, "-m", "torch.distributed.run", f"--nnodes={WORKERS}", f"--master-addr={FIRST}"]
    program = ["-m", "scripts.bench.finetune.lora_worker", json.dumps(job), str(folder)]
    with made(network):
        commands = [[*torchrun, f"--node-rank={rank}", *program] for rank in range(WORKERS)]
        run_on_hosts(network, commands, folder, DMLC_PS_ROOT_URI="", **variables)  # the workers start the servers
    result: dict[str, Any] = json.loads((folder / "result.json").read_text())
    return result


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--model", default="EleutherAI/pythia-14m", help="A name on the Hugging Face Hub, or a folder.")
@click.option("--text", type=click.File("rb"), help="Default: Debian's bible-kjv.")
@click.option("--rate", type=click.FloatRange(0, min_open=True), default=20.0, help="Mbit/s of each link, each way.")
@click.option("--latency", type=click.FloatRange(0), default=50.0, help="Milliseconds of a round trip.")
@click.option("--steps", type=click.IntRange(2), default=300)
@click.option("--batch", type=POSITIVE, default=2, help="Sequences per worker and step.")
@click.option("--lr", type=click.FloatRange(0, min_open=True), default=5e-4, help="Peak learning rate.")
@click.option("--seed", type=click.IntRange(0), default=0, help="Of the order of the data, and of the adapters.")
@click.option("--held-out", type=POSITIVE, default=64, help="Sequences to evaluate on.")
@click.option("--sync-every", type=POSITIVE, default=100, help="Steps between rounds.")
@click.option("--delay", type=click.IntRange(0), default=0, help="Steps for which a round overlaps with training.")
@click.option("--timeout", type=POSITIVE, default=120, help="Seconds that start-up, a step or the exit may take.")
def main(text: BinaryIO | None, latency: float, sync_every: int, delay: int, timeout: int, **shared: Any) -> None:
    if os.geteuid() != 0 or not (shutil.which("ip") and shutil.which("tc")):
        raise click.ClickException("network namespaces need root, and the programs ip and tc: apt install iproute2")
    for ending in ENDINGS:
        signal.signal(ending, signal.default_int_handler)
    settings, local = Settings(text_sha256="", workers=WORKERS, **shared), {"sync_every": sync_every, "delay": delay}
    rate: float = shared["rate"]
    runs = {
        "DDP, unlimited link": (None, 0.0, 0.0),
        "local steps, unlimited link": (local, 0.0, 0.0),
        f"local steps, {rate:g} Mbit/s, {latency:g} ms": (local, rate, latency / 1000),
    }
    results = []
    with tempfile.TemporaryDirectory() as name:
        prepare(read_text(text), settings, Path(name) / "tokens.safetensors")
        for ending in ENDINGS:
            signal.signal(ending, lambda number, _: received.append(number))
        click.echo(HEADER)
        for label, (method, *link) in runs.items():
            results.append(measure(shared | {"local": method, "timeout": timeout}, link[0], link[1], Path(name)))
            click.echo(ROW.format(label, **results[-1]))
    ddp, fast, slow = results
    click.echo(
        f"\nOn the slow link, local steps keep {slow['throughput'] / fast['throughput']:.1%} of their throughput, "
        f"which is {slow['throughput'] / ddp['throughput']:.1%} of DDP's on the unlimited link.\n"
        f"Their held-out loss differs from DDP's by {slow['loss'] / ddp['loss'] - 1:+.2%}; "
        f"it was {ddp['before']:.4f} before training."
    )


if __name__ == "__main__":
    main()
