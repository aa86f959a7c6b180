"""The share of the time that `LocalSteps` leaves to training, for two workers on an emulated link. Needs root.

    python scripts/bench/overlap.py --delay 0 --delay auto
    python scripts/bench/overlap.py --profile home --sync-every 200

A step sleeps, as the host does while a GPU computes. The time in `local.step()` counts as lost. Warm-up rounds are not
counted, and the worker with the lower share is shown. `detect_edits` is off: its reads of the weights would be a GPU's
work, and take the host longer than a step.
"""

from __future__ import annotations

import json
import math
import os
import sys
import time
from pathlib import Path
from typing import Any

import click
import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
from kvstore.bindings.torch import LocalSteps
from kvstore.local_steps.settings import Delay
from scripts.bench.network import PROFILES, Network, hosts, made

SHAPE = (4096, 1024)


def work(
    delay: Delay, millions: float, sync_every: int, step_seconds: float, rounds: int, warm_up_rounds: int, dtype: str
) -> dict[str, Any]:
    torch.set_num_threads(1)
    torch.manual_seed(0)
    matrices = max(round(millions * 1e6 / math.prod(SHAPE)), 1)
    weight = (0.02 * torch.randn(SHAPE)).to(getattr(torch, dtype))
    model = torch.nn.ParameterList(weight.clone() for _ in range(matrices))
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    started = time.perf_counter()
    local = LocalSteps(model, optimizer=optimizer, sync_every=sync_every, delay=delay, detect_edits=False)
    start_up = time.perf_counter() - started
    torch.manual_seed(1 + local.replica)
    gradient = torch.randn_like(weight)

    # From the middle of one round to that of another, so that each round's snapshot and result are counted once.
    first_step = warm_up_rounds * sync_every + sync_every // 2
    lost_seconds = 0.0
    for step in range(first_step + rounds * sync_every):
        if step % sync_every == sync_every // 2:  # a real step takes the host too long to be repeated
            for parameter in model:
                parameter.grad = gradient
            optimizer.step()
        time.sleep(step_seconds)
        started = time.perf_counter()
        local.step()
        if step >= first_step:
            lost_seconds += time.perf_counter() - started
    local.finish()
    training_seconds = rounds * sync_every * step_seconds
    share = training_seconds / (training_seconds + lost_seconds)
    return {"start_up": start_up, "lost_seconds": lost_seconds / rounds, "share": share}


def measure(profile: str, options: dict[str, Any]) -> dict[str, Any]:
    network = Network(f"overlap{os.getpid()}", 2, PROFILES[profile])
    command = [sys.executable, __file__, "--worker", json.dumps(options)]
    with made(network), hosts(network) as started:
        started.start_servers()
        workers = [started.start_worker(rank, command) for rank in range(network.workers)]
        outputs = [worker.communicate()[0] for worker in workers]
        if any(worker.returncode for worker in workers):
            raise click.ClickException("a worker has failed; see above")
    results: list[dict[str, Any]] = [json.loads(output.splitlines()[-1]) for output in outputs]
    return min(results, key=lambda result: result["share"])


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--profile", type=click.Choice(list(PROFILES)), default="ocean")
@click.option("--delay", "delays", multiple=True, default=["auto"], help="Steps, or auto. May be repeated.")
@click.option("--millions", type=click.FloatRange(0, min_open=True), default=124.0, help="Of parameters.")
@click.option("--dtype", type=click.Choice(["float32", "bfloat16"]), default="float32")
@click.option("--sync-every", type=click.IntRange(2), default=40)
@click.option("--step-seconds", type=click.FloatRange(0, min_open=True), default=0.5)
@click.option("--rounds", type=click.IntRange(1), default=3)
@click.option("--warm-up-rounds", type=click.IntRange(1), default=1, help="Automatic fragments need 5.")
@click.option("--worker", hidden=True)
def main(profile: str, delays: tuple[str, ...], worker: str | None, **options: Any) -> None:
    if worker is not None:
        print(json.dumps(work(**json.loads(worker))))
        return
    if os.geteuid() != 0:
        raise click.UsageError("only root can emulate a link")
    print("| `delay` | constructor | lost per round | share of the time in training |\n|---|---:|---:|---:|")
    for delay in delays:
        result = measure(profile, {"delay": delay, **options})
        seconds = f"{result['start_up']:.1f} s | {result['lost_seconds']:.2f} s"
        print(f"| {delay} | {seconds} | {100 * result['share']:.1f} % |", flush=True)


if __name__ == "__main__":
    main()
