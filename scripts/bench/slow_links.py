"""Seconds per round, and seconds to an accuracy, over slow links: ours beside PyTorch's DistributedDataParallel.

    python scripts/bench/slow_links.py exchange                 # 12.5 million parameters, links of 100 Mbit/s; as root
    python scripts/bench/slow_links.py exchange --model vgg19 --rate 1000
    python scripts/bench/slow_links.py train --data digits      # a small network, to the accuracy of --target
    python scripts/bench/slow_links.py exchange --rate 20 --only DDP --only 'servers, auto'
    python scripts/bench/slow_links.py local                    # what LocalSteps leaves of the steps per second
    python scripts/bench/slow_links.py program scripts/examples/transformer.py 300    # what any program prints

Every worker is a process with a host and a link of its own, made of Linux network namespaces, on which nothing else
travels; servers, where a system has them, run on the workers' hosts. Links are unlimited until all workers are ready.
A round of `exchange` computes next to nothing, so nearly all of it is the exchange; shown are medians, and the bytes
that a worker's link carried, from the interfaces' own counters. `--out` keeps each run as a line of JSON. Settings of
the store hold for ours: KVSTORE_SECRET encrypts its connections, KVSTORE_CHECKPOINT_DIR lets it take snapshots.
"""

from __future__ import annotations

import contextlib
import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import click
import torch
import torch.distributed as dist
from matplotlib.figure import Figure
from rich.console import Console
from rich.table import Table
from torch.nn.utils import parameters_to_vector, vector_to_parameters

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
from kvstore.bindings.torch import LocalSteps
from scripts.accuracy.both_ways import batches, images, perceptron
from scripts.bench.network import FIRST, Link, Network, execute, hosts, made, traffic
from scripts.bench.systems import EVERY, MODELS, SYSTEMS, OnlyWeights, System, Training, sgd

WARM = 3
"""Rounds that are not timed: DDP makes its buckets anew, PowerSGD starts after two, kernels are loaded."""
SEEN_EVERY = 10
"""Steps between two models whose accuracy is found out, where workers exchange at every step."""


# --- one worker -------------------------------------------------------------------------------------------------------


def wait_for_limits() -> None:
    """Tell the driver that this worker is ready; it limits the links, then lets all begin."""
    dist.barrier()
    print("ready", flush=True)
    sys.stdin.readline()


def exchange(system: System, model: str, rounds: int, step_time: float) -> dict[str, Any]:
    training = system.make(OnlyWeights(MODELS[model], step_time))

    def one_round() -> float:
        if system.local:  # without a real step, the pseudo-gradient would be zeros, which are not sent
            training.step(lambda model: model())
            for _ in range(EVERY - 2):
                training.after()
            dist.barrier()
        start = time.perf_counter()
        if system.local:
            training.after()
        else:
            training.step(lambda model: model(), learns=False)
        if not step_time:  # a round by itself lasts until the last worker has its result
            dist.barrier()
        return time.perf_counter() - start

    for _ in range(WARM):
        one_round()
    wait_for_limits()
    dist.barrier()
    before = traffic()
    seconds = [one_round() for _ in range(rounds)]
    received, sent = (after - then for then, after in zip(before, traffic(), strict=True))
    return {"seconds": seconds, "received": received / rounds, "sent": sent / rounds}


def train(make: Callable[[Any], Training], steps: int, data: str, seed: int, every: int) -> dict[str, Any]:
    """Train, and say after which seconds and bytes the model had which loss and accuracy on the test images."""
    (pixels, labels), (test_pixels, test_labels) = images(data, seed)
    torch.manual_seed(seed)
    model = perceptron(pixels.shape[1])
    system = make(model)
    wait_for_limits()
    seen, before, start = [], traffic(), time.perf_counter()
    for step, batch in enumerate(batches(len(pixels), steps, seed, dist.get_rank(), dist.get_world_size()), 1):
        system.step(lambda model: torch.nn.functional.cross_entropy(model(pixels[batch]), labels[batch]))  # noqa: B023
        if step % every == 0:
            moved = [after - then for then, after in zip(before, traffic(), strict=True)]
            weights = parameters_to_vector(model.parameters()).detach().clone()
            seen.append((step, time.perf_counter() - start, *moved, weights))
    curve = []
    for *point, weights in seen:
        vector_to_parameters(weights, model.parameters())
        with torch.no_grad():
            logits = model(test_pixels)
        right = (logits.argmax(1) == test_labels).float().mean().item()
        curve.append((*point, torch.nn.functional.cross_entropy(logits, test_labels).item(), 100 * right))
    return {"curve": curve}


def local_steps(model: str, every: int, rounds: int, step_time: float, delay: int, balance: bool) -> dict[str, Any]:
    """Take steps that compute once per round and else only last; return how many there were in a second.

    The first round does not count if there is to be `balance`: workers learn in it how fast the others are.
    """
    weights = OnlyWeights(MODELS[model])
    inner = sgd(weights)
    # `inner` rests for most steps, and no weights are loaded, so there is nothing to observe.
    local = LocalSteps(weights, every, delay=delay, balance=balance, optimizer=(), detect_edits=False)
    wait_for_limits()
    first, start, made = every + delay if balance else 0, time.perf_counter(), 0
    while local.steps < first + rounds * every:
        if local.steps == first:
            start, made = time.perf_counter(), 0
        end = time.perf_counter() + step_time
        if local.steps % every == 0:
            weights().backward()
            inner.step()
        time.sleep(max(0.0, end - time.perf_counter()))
        local.step()
        made += 1
    return {"steps_per_second": made / (time.perf_counter() - start)}


def work(name: str, rank: int, options: dict[str, Any]) -> dict[str, Any]:
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=f"tcp://{FIRST}:29500", rank=rank, world_size=options["workers"])
    system = SYSTEMS[name]
    if options["task"] == "exchange":
        found = exchange(system, options["model"], options["rounds"], options.get("step_time", 0.0))
    elif options["task"] == "local":
        speeds = options["speeds"] or [1.0] * options["workers"]
        found = local_steps(
            options["model"], options["every"], options["rounds"], options["step_time"] / speeds[rank],
            options["delay"], balance=len(set(speeds)) > 1,
        )  # fmt: skip
    else:
        every = EVERY if system.local else SEEN_EVERY
        found = train(system.make, options["steps"], options["data"], options["seed"], every)
    dist.barrier()
    return found


# --- the driver -------------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def job(network: Network, commands: Sequence[list[str]], servers: bool = True) -> Iterator[list[subprocess.Popen[str]]]:
    """The workers, each started by its command on a host of its own, with scheduler and servers; all are ended at the
    end.
    """
    with hosts(network) as started:
        if servers:
            started.start_servers()
        yield [started.start_worker(rank, command) for rank, command in enumerate(commands)]


def run(name: str, rate: float, options: dict[str, Any]) -> list[dict[str, Any]]:
    """Run one system over a network of its own; what each worker found."""
    link = Link(rtt=options.get("latency", 0) / 1000, congestion=options.get("congestion"))
    if link.rtt and SYSTEMS[name].servers:  # a tunnel that has seen an unlimited link needs seconds to adapt
        link = replace(link, up=rate, down=rate)
    network = Network(f"slow{os.getpid()}", options["workers"], link)
    program = [sys.executable, __file__, "worker", name, json.dumps(options)]
    commands = [[*program, str(rank)] for rank in range(options["workers"])]
    with made(network), job(network, commands, SYSTEMS[name].servers) as workers:
        for process in workers:
            assert process.stdout is not None
            if "ready" not in process.stdout.readline():
                raise SystemExit(f"{name}: a worker failed; see above")
        execute(network.limits(rate))
        for process in workers:
            assert process.stdin is not None
            process.stdin.write("go\n")
            process.stdin.flush()
        outputs = [process.communicate()[0] for process in workers]
    return [json.loads(output.splitlines()[-1]) for output in outputs]


def reached(curve: list[list[float]], target: float) -> list[float] | None:
    """The first point from which on two in a row are as accurate as `target`."""
    return next((now for now, then in pairwise(curve) if min(now[-1], then[-1]) >= target), None)


def figures(found: list[dict[str, Any]], target: float) -> list[str]:
    if "seconds" in found[0]:
        megabytes = [max(worker[way] for worker in found) / 1e6 for way in ("received", "sent")]
        return [f"{statistics.median(found[0]['seconds']):.2f}", f"{megabytes[0]:.1f}", f"{megabytes[1]:.1f}"]
    curve = found[0]["curve"]
    point, last = reached(curve, target), curve[-1]
    to = [f"{point[1]:.1f}", f"{point[0]:.0f}", f"{point[2] / 1e6:.1f}"] if point else ["not reached", "", ""]
    return [*to, f"{last[1] / last[0]:.3f}", f"{statistics.mean(at[-1] for at in curve[-3:]):.1f}"]


HEADS = {
    "exchange": ("seconds a round", "MB in", "MB out"),
    "train": ("seconds to target", "steps", "MB in", "seconds a step", "% at the end"),
}


def draw(curves: dict[str, list[list[float]]], path: str) -> None:
    """Loss over seconds and over megabytes, a line for each system."""
    figure = Figure(figsize=(10, 4), layout="constrained")
    panels = figure.subplots(1, 2, sharey=True)
    for axes, place, unit, label in zip(
        panels, (1, 2), (1.0, 1e6), ("seconds", "MB received by a worker"), strict=True
    ):
        for name, curve in curves.items():
            axes.plot([point[place] / unit for point in curve], [loss for *_, loss, _ in curve], label=name)
        axes.set(xlabel=label, xscale="log")
        axes.xaxis.set_major_formatter("{x:g}")
        axes.grid(alpha=0.3)
    panels[0].set_ylabel("loss on the test images")
    panels[0].legend()
    figure.savefig(path, dpi=110)


def limits_text(rate: float, latency: float) -> str:
    return f"{rate:g} Mbit/s, {latency:g} ms" if rate else "no limits"


@click.group(help=__doc__)
def main() -> None: ...


def _compare(
    rate: float, only: tuple[str, ...], out: str | None, target: float, options: dict[str, Any]
) -> dict[str, list[dict[str, Any]]]:
    """Run the systems, show the table, and return what their workers found."""
    every: dict[str, list[dict[str, Any]]] = {}
    table = Table("", *HEADS[options["task"]], title=f"{options['workers']} workers, links of {rate:g} Mbit/s")
    for name in only or [name for name, system in SYSTEMS.items() if not system.named]:
        if options["task"] == "exchange" and SYSTEMS[name].local and not only:
            continue  # a round of theirs is rare
        found = every[name] = run(name, rate, options)
        table.add_row(name, *figures(found, target))
        if out is not None:
            line = {"date": time.strftime("%Y-%m-%d"), "system": name, "rate": rate, **options, "workers_found": found}
            with Path(out).open("a") as file:
                file.write(json.dumps(line) + "\n")
    Console().print(table)
    return every


_rate = click.option("--rate", default=100.0, show_default=True, help="Mbit/s of each worker's link, each way.")
_workers = click.option("--workers", type=click.IntRange(2), default=4, show_default=True)
_latency = click.option(
    "--latency", default=50.0, show_default=True, help="Milliseconds from a worker to another and back."
)
_only = click.option("--only", multiple=True, type=click.Choice(list(SYSTEMS)), help="Of all systems, these.")
_out = click.option("--out", type=click.Path(), help="Add a line of JSON for each system to this file.")


@main.command("exchange")
@_rate
@_workers
@_only
@_out
@click.option("--model", type=click.Choice(list(MODELS)), default="mlp", show_default=True, help="Whose gradients.")
@click.option("--rounds", type=click.IntRange(1), default=5, show_default=True)
@click.option("--congestion", help="TCP's congestion control, such as cubic; by default this machine's.")
def exchange_command(rate: float, workers: int, only: tuple[str, ...], out: str | None, **options: Any) -> None:
    """Time the exchange of a model's gradients."""
    _compare(rate, only, out, 0.0, {"task": "exchange", "workers": workers, **options})


@main.command("local")
@_rate
@_workers
@_latency
@click.option("--step-time", default=0.5, show_default=True, help="Seconds that a step computes.")
@click.option("--every", type=click.IntRange(1), default=100, show_default=True, help="Steps to a round.")
@click.option("--delay", type=click.IntRange(0), default=0, show_default=True, help="Steps that go on during a round.")
@click.option("--rounds", type=click.IntRange(1), default=2, show_default=True)
@click.option("--model", type=click.Choice(list(MODELS)), default="mlp", show_default=True)
@click.option("--speed", "speeds", type=float, multiple=True, help="Of each worker in turn, 1 being --step-time.")
def local_command(rate: float, latency: float, **options: Any) -> None:
    """Compare the steps per second of LocalSteps with those that the workers would make alone."""
    if len(options["speeds"]) not in (0, options["workers"]):
        raise click.UsageError(f"--speed has to be given for each of the {options['workers']} workers, or for none")
    title = f"{options['workers']} workers, a round in {options['every']} steps"
    table = Table("", "steps a second of all", "share", title=title)
    alone = sum(options["speeds"] or [1.0] * options["workers"]) / options["step_time"]
    for limits in ((0.0, 0.0), (rate, latency)):
        found = run("LocalSteps", limits[0], {"task": "local", "latency": limits[1], **options})
        steps = sum(worker["steps_per_second"] for worker in found)
        table.add_row(limits_text(*limits), f"{steps:.3f}", f"{steps / alone:.1%}")
    Console().print(table)


@main.command("program", context_settings={"ignore_unknown_options": True})
@_rate
@_workers
@_latency
@click.argument("program", nargs=-1, required=True, type=click.UNPROCESSED)
def program_command(rate: float, workers: int, latency: float, program: tuple[str, ...]) -> None:
    """Run a Python program with its arguments, without limits and with them; show what its workers print."""
    for mbit, milliseconds in ((0.0, 0.0), (rate, latency)):
        network = Network(f"slow{os.getpid()}", workers, Link(mbit, mbit, milliseconds / 1000))
        with made(network), job(network, [[sys.executable, *program]] * workers) as processes:
            outputs = [process.communicate()[0] for process in processes]
            if any(process.returncode for process in processes):
                raise SystemExit("a worker failed; see above")
        click.echo(f"--- {limits_text(mbit, milliseconds)}\n{''.join(outputs)}")


@main.command("train")
@_rate
@_workers
@_only
@_out
@click.option("--data", type=click.Choice(["digits", "fashion-mnist"]), default="fashion-mnist", show_default=True)
@click.option("--steps", type=click.IntRange(1), default=600, show_default=True)
@click.option("--target", default=80.0, show_default=True, help="Per cent of the test images.")
@click.option("--seed", default=0, show_default=True)
@click.option("--picture", type=click.Path(), help="Draw the loss over seconds and over bytes into this PNG file.")
def train_command(
    rate: float, workers: int, only: tuple[str, ...], out: str | None, data: str, steps: int, target: float, seed: int,
    picture: str | None,
) -> None:  # fmt: skip
    """Train a network of 784-256-128-10 with each system, and compare when it reaches an accuracy."""
    options = {"task": "train", "workers": workers, "data": data, "steps": steps, "seed": seed}
    found = _compare(rate, only, out, target, options)
    if picture is not None:
        draw({name: workers_found[0]["curve"] for name, workers_found in found.items()}, picture)


@main.command("worker", hidden=True)
@click.argument("name")
@click.argument("options")
@click.argument("rank", type=int)
def worker_command(name: str, options: str, rank: int) -> None:
    print(json.dumps(work(name, rank, json.loads(options))))


if __name__ == "__main__":
    main()
