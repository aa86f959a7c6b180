"""Seconds per exchange or training step over slow links: ours beside PyTorch's DistributedDataParallel.

    python scripts/bench/slow_links.py exchange                 # 12.5 million parameters, links of 100 Mbit/s; as root
    python scripts/bench/slow_links.py exchange --model resnet50 --rate 1000
    python scripts/bench/slow_links.py exchange --rate 20 --only DDP --only 'servers, auto'
    python scripts/bench/slow_links.py step --rate 1000 --rate 2500    # ResNet-50's training steps on two machines

Every worker is a process with its own network namespace and link. Servers, where a system has them, run on the workers'
hosts. Links are unlimited until all workers are ready, and add no latency. The tables have median times, and the bytes
that a worker's link carried, from the interfaces' counters. The store's settings apply: KVSTORE_SECRET encrypts its
connections, and KVSTORE_CHECKPOINT_DIR enables periodic checkpoints.
"""

from __future__ import annotations

import itertools
import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import click
import psutil
import torch
import torch.distributed as dist
from rich.console import Console
from rich.table import Table

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
from scripts.bench.network import FIRST, Hosts, Link, Network, execute, hosts, made, traffic
from scripts.bench.systems import MODELS, RESNETS, SYSTEMS, OnlyWeights, System, alone, resnet

WARM = 3
"""Rounds that are not timed: DDP makes its buckets anew, PowerSGD starts after two, kernels are loaded."""
ALONE = "one machine"
STEP_SYSTEMS = {ALONE: System(alone), **SYSTEMS}
_JOB_NUMBERS = itertools.count()
"""They keep apart the namespaces of jobs that exist at the same time."""


# --- one worker -------------------------------------------------------------------------------------------------------


def make_exchange(system: System, options: dict[str, Any]) -> Callable[[], None]:
    """Return a function that exchanges random gradients once."""
    training = system.make(OnlyWeights(MODELS[options["model"]]))

    def exchange() -> None:
        training.step(lambda model: model(), learns=False)
        dist.barrier()  # a round lasts until the last worker has its result

    return exchange


def make_step(system: System, options: dict[str, Any]) -> Callable[[], None]:
    """Return a function that makes one training step on a new batch of random images."""
    torch.manual_seed(0)
    network = resnet(options["model"])
    torch.manual_seed(1 + dist.get_rank())

    if options["device_time"] is not None:
        shapes = [tuple(parameter.shape) for parameter in network.parameters()]
        on_device = system.make(OnlyWeights(shapes, options["device_time"]))
        return lambda: on_device.step(lambda model: model(), learns=False)

    def loss(model: Any) -> torch.Tensor:
        images = torch.randn(options["batch"], 3, options["pixels"], options["pixels"])
        labels = torch.randint(network.config.num_labels, (options["batch"],))
        value: torch.Tensor = model(images, labels=labels).loss
        if not value.isfinite():
            raise SystemExit("the training has diverged, so its times would mean nothing: use fewer --turns")
        return value

    training = system.make(network)
    return lambda: training.step(loss)


def time_rounds(one_round: Callable[[], None], rounds: int) -> dict[str, Any]:
    """Return the seconds of each round, and the mean bytes that this host received and sent in one."""
    dist.barrier()
    before = traffic()
    seconds = []
    for _ in range(rounds):
        start = time.perf_counter()
        one_round()
        seconds.append(time.perf_counter() - start)

    dist.barrier()  # the other workers have received all that this one sent
    received, sent = (after - then for then, after in zip(before, traffic(), strict=True))
    return {"seconds": seconds, "received": received / rounds, "sent": sent / rounds}


def work(name: str, rank: int, options: dict[str, Any]) -> None:
    """Warm up, then answer each line of the standard input by timing some rounds, with a line of JSON."""
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=f"tcp://{FIRST}:29500", rank=rank, world_size=options["workers"])
    make_round = make_step if options["trains"] else make_exchange
    one_round = make_round(STEP_SYSTEMS[name], options)
    for _ in range(WARM):
        one_round()

    dist.barrier()
    print("ready", flush=True)
    for _ in sys.stdin:
        print(json.dumps(time_rounds(one_round, options["rounds"])), flush=True)


# --- the driver -------------------------------------------------------------------------------------------------------


class Job:
    """The running processes of one system, on a network of their own."""

    def __init__(self, name: str, network: Network, started: Hosts, workers: Sequence[subprocess.Popen[str]]) -> None:
        self._name = name
        self._network = network
        self._processes = [psutil.Process(process.pid) for process in started.started]
        self._workers = workers

    def measure(self, rate: float) -> dict[str, float]:
        """Time rounds on links of `rate` Mbit/s. Return a round's median `seconds`, and its mean costs.

        `received` and `sent` are the bytes of the busiest link. `cpu` and `busy` are seconds per machine: the CPU time
        of the job's processes, and the time in which cores were not idle.
        """
        execute(self._network.limits(rate))
        cpu_before, busy_before = self._cpu_seconds(), _busy_seconds()
        for worker in self._workers:
            assert worker.stdin is not None
            worker.stdin.write("go\n")
            worker.stdin.flush()
        found = [json.loads(line) for line in self.read_lines()]
        cpu, busy = self._cpu_seconds() - cpu_before, _busy_seconds() - busy_before

        seconds = found[0]["seconds"]
        machine_rounds = len(self._workers) * len(seconds)
        return {
            "seconds": statistics.median(seconds),
            "cpu": cpu / machine_rounds,
            "busy": busy / machine_rounds,
            "received": max(worker["received"] for worker in found),
            "sent": max(worker["sent"] for worker in found),
        }

    def read_lines(self) -> Iterator[str]:
        """Yield the next line of each worker's output."""
        for worker in self._workers:
            assert worker.stdout is not None
            if not (line := worker.stdout.readline()):
                raise SystemExit(f"{self._name}: a worker failed; see above")
            yield line

    def _cpu_seconds(self) -> float:
        times = [process.cpu_times() for process in self._processes]
        return float(sum(spent.user + spent.system for spent in times))


def _busy_seconds() -> float:
    """Return a clock that counts the time in which this computer's cores are not idle, summed over the cores."""
    # Linux measures idle time exactly, but only samples the other kinds.
    times = psutil.cpu_times()
    return float(psutil.cpu_count() * time.monotonic() - times.idle - times.iowait)


@contextmanager
def running(name: str, options: dict[str, Any]) -> Iterator[Job]:
    """Start one system, and yield it once its workers have warmed up."""
    network = Network(
        f"slow{os.getpid()}-{next(_JOB_NUMBERS)}", options["workers"], Link(congestion=options["congestion"])
    )
    # Without -P, transformers would take kernels.py in this folder for the package of that name.
    program = [sys.executable, "-P", __file__, "worker", name, json.dumps(options)]
    with made(network), hosts(network) as started:
        if options["trains"]:
            started.pin()  # or one machine would compute on the core of the other
        if STEP_SYSTEMS[name].servers:
            started.start_servers()
        workers = [started.start_worker(rank, [*program, str(rank)]) for rank in range(options["workers"])]
        job = Job(name, network, started, workers)
        if any("ready" not in line for line in job.read_lines()):
            raise SystemExit(f"{name}: a worker failed; see above")
        yield job


@click.group(help=__doc__, context_settings={"show_default": True})
def main() -> None: ...


@main.command("exchange")
@click.option("--rate", default=100.0, help="Mbit/s of each worker's link, each way.")
@click.option("--workers", type=click.IntRange(2), default=4)
@click.option("--only", multiple=True, type=click.Choice(list(SYSTEMS)), help="Of all systems, these.")
@click.option("--model", type=click.Choice(list(MODELS)), default="mlp", help="Whose gradients.")
@click.option("--rounds", type=click.IntRange(1), default=5)
@click.option("--congestion", help="TCP's congestion control, such as cubic; by default this machine's.")
def exchange_command(rate: float, only: tuple[str, ...], **options: Any) -> None:
    """Time the exchange of a model's gradients. A round computes next to nothing."""
    title = f"{options['workers']} workers, links of {rate:g} Mbit/s"
    table = Table("", "seconds a round", "MB in", "MB out", title=title)
    for name in only or SYSTEMS:
        with running(name, options | {"trains": False}) as job:
            found = job.measure(rate)
        table.add_row(name, f"{found['seconds']:.2f}", f"{found['received'] / 1e6:.1f}", f"{found['sent'] / 1e6:.1f}")
    Console().print(table)


@main.command("step")
@click.option(
    "--rate", "rates", multiple=True, type=click.FloatRange(0), default=[1000, 2500, 10000],
    help="Mbit/s of each machine's link, each way; 0 is unlimited. Repeat it for several.",
)  # fmt: skip
@click.option("--only", multiple=True, type=click.Choice(list(STEP_SYSTEMS)), help="Of all systems, these.")
@click.option("--model", type=click.Choice(list(RESNETS)), default="resnet50")
@click.option("--batch", type=click.IntRange(2), default=4, help="Images in each machine's batch.")
@click.option("--pixels", type=click.IntRange(1), default=112, help="The height and width of an image.")
@click.option(
    "--device-time", type=click.FloatRange(0),
    help="Sleep for so many seconds in place of the passes and the optimizer, as if a GPU ran them. Codecs and "
    "conversions to fp16 stay on the CPU.",
)  # fmt: skip
@click.option("--rounds", type=click.IntRange(1), default=4, help="Steps that a system makes in one turn.")
@click.option("--turns", type=click.IntRange(1), default=5, help="Turns of each system at each rate.")
@click.option("--congestion", default="cubic", help="TCP's congestion control.")
def step_command(rates: tuple[float, ...], only: tuple[str, ...], turns: int, **options: Any) -> None:
    """Time whole training steps of a ResNet on two machines, each with one core and its own batch.

    Two machines train more samples per second than one if their step takes less than twice as long. The systems
    take turns, so that changes of this computer's speed affect them all. Figures are medians over the turns. All
    systems together need about 12 GB of memory.

    "CPU" is the time of all processes of the job, servers included, per step and machine. It has the kernel's work in
    their system calls, and in the interrupts that hit them, unless Linux has CONFIG_IRQ_TIME_ACCOUNTING. "busy" also
    has the rest of the kernel's network time, and any other program that runs on this computer.
    """
    results: dict[tuple[str, float], list[dict[str, float]]] = {
        (name, rate): [] for name in only or STEP_SYSTEMS for rate in ([0.0] if name == ALONE else rates)
    }
    with ExitStack() as stack:
        jobs = {
            name: stack.enter_context(running(name, options | {"trains": True, "workers": 1 if name == ALONE else 2}))
            for name in dict.fromkeys(only or STEP_SYSTEMS)
        }
        for _ in range(turns):
            for (name, rate), found in results.items():
                found.append(jobs[name].measure(rate))

    table = Table("", "Mbit/s", "wall, s", "CPU, s", "busy, s", "MB out", title=f"a step of {options['model']}")
    for (name, rate), found in results.items():
        median = {kind: statistics.median(turn[kind] for turn in found) for kind in found[0]}
        seconds = [f"{median[kind]:.3f}" for kind in ("seconds", "cpu", "busy")]
        table.add_row(name, f"{rate:g}" if rate else "-", *seconds, f"{median['sent'] / 1e6:.2f}")
    Console().print(table)


@main.command("worker", hidden=True)
@click.argument("name")
@click.argument("options")
@click.argument("rank", type=int)
def worker_command(name: str, options: str, rank: int) -> None:
    work(name, rank, json.loads(options))


if __name__ == "__main__":
    main()
