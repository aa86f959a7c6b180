"""Rounds of `LocalSteps` under `gradkv launch` and `join`, on emulated links. Needs root.

\b
    python scripts/bench/rounds.py --checkpoints                      # what sync_every="auto" chooses, and costs
    python scripts/bench/rounds.py --profile home --machines 8 --sync-every 4 --steps 16   # beside `gradkv plan`
    python scripts/bench/rounds.py --model lora-7b --machines 4 --sync-every 4 --steps 24  # an exchange and its limit

A step sleeps, as the host does while a GPU computes, and AdamW takes a real step once in each round. Edit detection is
on. The time in `local.step()` counts as lost. Rounds of a fixed length block. The worker that loses most is shown.
With --parts, the machines share data and divide an accumulation of so many batches. --step-seconds is one batch's time.
The job estimates its first rounds as for `lora-7b` if the model is a part of that, since it stands for that job.

An exchange lasts from the moment at which the last worker begins its push until all have the result. Its limit is the
time of 2.05 bits per parameter and remote worker, with both directions in use at once, plus a round trip.
"""

from __future__ import annotations

import json
import math
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any
from unittest.mock import patch

import click
import psutil

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
from kvstore.local_steps.settings import Interval
from kvstore.runtime.handle import Handle
from kvstore.server.measure import plan
from kvstore.store import KVStore
from scripts.bench.network import FIRST, PROFILES, Link, Network, execute, hosts, made, traffic

SHAPE = (1024, 1024)
MBIT = 125_000
"""In bytes."""
LIMIT_BITS = 2.05
LLAMA_BLOCK = [*4 * [(4096, 4096)], *2 * [(4096, 11008)], (11008, 4096)]
ADAPTERS = {
    "lora-7b": (16, 32 * LLAMA_BLOCK),
    "lora-7b-quarter": (16, 8 * LLAMA_BLOCK),
    "lora-7b-sixteenth": (16, 2 * LLAMA_BLOCK),
    "lora-14m": (32, 6 * [(128, 384), (128, 128), (128, 512), (512, 128)]),
}
"""LoRA on Llama 7B and on Pythia 14M: the rank, and the inputs and outputs of each linear layer.

A quarter of the blocks at a quarter of the rate has the same limit, and needs a quarter of the CPU time.
"""


def shapes_of(model: str, millions: float) -> list[tuple[int, int]]:
    if model not in ADAPTERS:
        return [SHAPE] * max(round(millions * 1e6 / math.prod(SHAPE)), 1)
    rank, layers = ADAPTERS[model]
    return [shape for inputs, outputs in layers for shape in ((rank, inputs), (outputs, rank))]


def limit_seconds(elements: int, machines: int, link: Link, first_rate: float | None) -> float:
    own_rate = min(link.up, link.down)
    rate = min(own_rate, (first_rate or own_rate) / (machines - 1))
    return elements * LIMIT_BITS / 8 / (rate * MBIT) + link.rtt


def record_exchanges(kv: KVStore) -> list[tuple[float, float, int]]:
    """Return a list that gets each exchange's start and end, and the bytes that this host sent in between."""
    exchanges: list[tuple[float, float, int]] = []
    pushpull = kv.pushpull_async

    def timed(*args: Any, **kwargs: Any) -> Handle:
        start, sent = time.monotonic(), traffic()[1]
        handle = pushpull(*args, **kwargs)
        handle.add_done_callback(lambda _: exchanges.append((start, time.monotonic(), traffic()[1] - sent)))
        return handle

    patch.object(kv, "pushpull_async", timed).start()
    return exchanges


def server_cpu_seconds() -> float:
    """Return the CPU time of the servers that this worker's launcher has started."""
    siblings = psutil.Process().parent().children()
    return float(sum(sum(one.cpu_times()[:2]) for one in siblings if "server" in one.cmdline()))


def print_exchanges(results: list[dict[str, Any]], limit: float) -> None:
    """The first exchange opens the connections, so the medians leave it out."""
    seconds, sent = [], []
    for exchange in zip(*(result["exchanges"] for result in results), strict=False):
        starts, ends, sizes = zip(*exchange, strict=True)
        seconds.append(max(ends) - max(starts))
        sent.append(statistics.mean(sizes[1:]))
    median = statistics.median(seconds[1:])
    print(f"seconds per exchange: {' '.join(f'{one:.2f}' for one in seconds)}")
    print(f"median after the first: {median:.2f} s, {median / limit:.2f} times the whole model's limit, {limit:.2f} s")
    print(f"a remote machine sends {statistics.median(sent[1:]) / 1e6:.3f} MB in each")


def work(
    model: str, millions: float, sync_every: Interval, steps: int, step_seconds: float, parts: int = 1
) -> dict[str, Any]:
    import torch

    from kvstore.bindings.torch import LocalSteps

    torch.manual_seed(0)
    shapes = shapes_of(model, millions)
    weights = torch.nn.ParameterList(0.02 * torch.randn(shape) for shape in shapes)
    optimizer = torch.optim.AdamW(weights.parameters(), fused=True)
    local = LocalSteps(weights, optimizer=optimizer, sync_every=sync_every, balance=False)
    local.register_state(optimizer)
    batches: Iterable[object] = range(steps)
    if parts > 1:  # each step gets one batch of the accumulation
        loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(torch.arange(steps * local.num_replicas)))
        batches = local.share_data(loader, epochs=1, accumulation_steps=parts, divide_accumulation=True)
    torch.manual_seed(1 + local.replica)
    exchanges = record_exchanges(local.kvstore)

    lost, starts, totals = [], [0], []
    for _ in batches:
        began = time.perf_counter()
        if local.steps + 1 == local.next_round:
            gradients = {shape: torch.randn(shape) for shape in set(shapes)}
            for parameter, shape in zip(weights, shapes, strict=True):
                parameter.grad = gradients[shape]
            optimizer.step()
            starts.append(local.next_round)
            totals.append((began, server_cpu_seconds(), traffic()[1]))
        time.sleep(max(began + step_seconds - time.perf_counter(), 0))
        began = time.perf_counter()
        local.step()
        lost.append(time.perf_counter() - began)
    trained_at = time.monotonic()
    local.finish()
    exchanges = [exchange for exchange in exchanges if exchange[0] < trained_at]

    def share(losses: list[float]) -> float:
        return step_seconds / (step_seconds + sum(losses) / len(losses))

    last_two = lost[starts[-3] : starts[-1]]
    lengths = [later - earlier for earlier, later in pairwise(starts)]
    losses = {"overall": share(lost), "share": share(last_two), "lost": sum(last_two) / 2}
    seconds, cpu, sent = (later - earlier for earlier, later in zip(totals[-3], totals[-1], strict=True))
    costs = {"server_cpu": cpu / 2, "sent_per_hour": 3600 * sent / seconds}
    by_round = [sum(lost[earlier:later]) for earlier, later in pairwise(starts)]
    return {"lengths": lengths, "exchanges": exchanges, "by_round": by_round, **losses, **costs}


def run_job(network: Network, first_rate: float | None, flags: list[str], options: dict[str, Any]) -> list[str]:
    """Return the output of each machine."""
    gradkv = [sys.executable, "-m", "kvstore.server"]
    program = ["--", sys.executable, __file__, "--worker", json.dumps(options)]
    launch = ["launch", "-n", str(network.workers), "--remote-workers", str(network.workers - 1), "--host", FIRST]
    pipes: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    variables = {}
    if options["model"].startswith("lora-7b-"):
        variables["KVSTORE_TIMINGS"] = json.dumps({"parameters": sum(map(math.prod, shapes_of("lora-7b", 0)))})
    with made(network), hosts(network, **variables) as started:
        if first_rate:
            execute(network.limits(first_rate, ranks=[0]))
        first = started.start(0, [*gradkv, *launch, *flags, *program], **pipes)
        assert first.stdout is not None
        token = next(found[1] for line in first.stdout if (found := re.search(r" join (\S+) --", line)))
        others = [started.start(one, [*gradkv, "join", token, *program], **pipes) for one in range(1, network.workers)]
        outputs = [machine.communicate()[0] for machine in (first, *others)]
        if first.returncode:
            raise click.ClickException(f"the job has failed:\n{outputs[0]}")
    return outputs


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--profile", type=click.Choice(list(PROFILES)), default="ocean")
@click.option("--machines", type=click.IntRange(2), default=2)
@click.option("--rate", type=click.FloatRange(1), help="Mbit/s of all machines, each way, in place of the profile's.")
@click.option("--first-rate", type=click.FloatRange(1), help="Mbit/s of the first machine, each way.")
@click.option("--checkpoints", is_flag=True, help="Launch with a checkpoint directory.")
@click.option("--model", type=click.Choice(["square", *ADAPTERS]), default="square", help="The tensors' shapes.")
@click.option("--millions", type=click.FloatRange(0, min_open=True), default=12.6, help="Of parameters, if square.")
@click.option("--sync-every", default="auto")
@click.option("--steps", type=click.IntRange(12), default=100, help="Enough for three rounds at least.")
@click.option("--step-seconds", type=click.FloatRange(0, min_open=True), default=0.5)
@click.option("--parts", type=click.IntRange(1), default=1, help="So many steps divide the script's accumulation.")
@click.option("--worker", hidden=True)
def main(
    profile: str,
    machines: int,
    rate: float | None,
    first_rate: float | None,
    checkpoints: bool,
    worker: str | None,
    **options: Any,
) -> None:
    if worker is not None:
        print("result", json.dumps(work(**json.loads(worker))))
        return
    if os.geteuid() != 0:
        raise click.UsageError("only root can emulate a link")
    if options["parts"] > machines:
        raise click.UsageError("a job has no more parts than machines: lower --parts, or raise --machines")
    link = replace(PROFILES[profile], up=rate, down=rate) if rate else PROFILES[profile]
    with tempfile.TemporaryDirectory() as folder:
        flags = ["--checkpoint-dir", folder] if checkpoints else []
        outputs = run_job(Network(f"rounds{os.getpid()}", machines, link), first_rate, flags, options)
    for line in outputs[0].splitlines():
        if "warning" in line or "sync_every='auto'" in line or "per hour" in line:
            print(line)
    results = [json.loads(found) for found in re.findall(r"result (\{.*\})", "".join(outputs))]
    worst = min(results, key=lambda result: result["share"])
    elements = sum(map(math.prod, shapes_of(options["model"], options["millions"])))
    job = plan.PlannedJob(
        workers=machines,
        elements=elements,
        step=options["step_seconds"],
        bandwidth=link.up * MBIT,
        download=link.down * MBIT,
        latency=link.rtt,
        loss=link.loss,
        first_bandwidth=first_rate and first_rate * MBIT,
    )
    predicted = plan.launched_round(job, *plan.measure_codec("auto", machines))
    print(f"steps per round: {worst['lengths']}")
    print("seconds lost in each:", *(f"{seconds:.1f}" for seconds in worst["by_round"]))
    print(f"time in training: {worst['overall']:.1%} overall, {worst['share']:.1%} in the last two rounds")
    print(f"lost in each of those: {worst['lost']:.2f} s; `gradkv plan` predicts {predicted:.2f} s for a blocking one")
    print(f"the server takes {results[0]['server_cpu']:.2f} s of CPU time in each of those")
    print(f"the first machine then sends {results[0]['sent_per_hour'] / 1e9:.1f} GB per hour")
    print_exchanges(results, limit_seconds(elements, machines, link, first_rate))


if __name__ == "__main__":
    main()
