"""Rounds of `LocalSteps` under `gradkv launch` and `join`, on emulated links. Needs root.

\b
    python scripts/bench/rounds.py --checkpoints                      # what sync_every="auto" chooses, and costs
    python scripts/bench/rounds.py --profile home --machines 8 --sync-every 4 --steps 16   # beside `gradkv plan`

A step sleeps, as the host does while a GPU computes, and AdamW takes a real step once in each round. Edit detection is
on. The time in `local.step()` counts as lost. Rounds of a fixed length block. The worker that loses most is shown.
"""

from __future__ import annotations

import json
import math
import os
import re
import subprocess
import sys
import tempfile
import time
from itertools import pairwise
from pathlib import Path
from typing import Any

import click

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
from kvstore.local_steps.settings import Interval
from kvstore.server.measure import plan
from scripts.bench.network import FIRST, PROFILES, Network, execute, hosts, made

SHAPE = (1024, 1024)
MBIT = 125_000
"""In bytes."""


def work(millions: float, sync_every: Interval, steps: int, step_seconds: float) -> dict[str, Any]:
    import torch

    from kvstore.bindings.torch import LocalSteps

    torch.manual_seed(0)
    matrices = max(round(millions * 1e6 / math.prod(SHAPE)), 1)
    model = torch.nn.ParameterList(0.02 * torch.randn(SHAPE) for _ in range(matrices))
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    local = LocalSteps(model, optimizer=optimizer, sync_every=sync_every)
    local.register_state(optimizer)
    torch.manual_seed(1 + local.replica)
    gradient = torch.randn(SHAPE)
    for parameter in model:
        parameter.grad = gradient

    lost, starts = [], [0]
    while local.steps < steps:
        began = time.perf_counter()
        if local.steps + 1 == local.next_round:
            optimizer.step()
            starts.append(local.next_round)
        time.sleep(max(began + step_seconds - time.perf_counter(), 0))
        began = time.perf_counter()
        local.step()
        lost.append(time.perf_counter() - began)
    local.finish()

    def share(losses: list[float]) -> float:
        return step_seconds / (step_seconds + sum(losses) / len(losses))

    last_two = lost[starts[-3] : starts[-1]]
    lengths = [later - earlier for earlier, later in pairwise(starts)]
    return {"lengths": lengths, "overall": share(lost), "share": share(last_two), "lost": sum(last_two) / 2}


def run_job(network: Network, first_rate: float | None, flags: list[str], options: dict[str, Any]) -> list[str]:
    """Return the output of each machine."""
    gradkv = [sys.executable, "-m", "kvstore.server"]
    program = ["--", sys.executable, __file__, "--worker", json.dumps(options)]
    launch = ["launch", "-n", str(network.workers), "--remote-workers", str(network.workers - 1), "--host", FIRST]
    pipes: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with made(network), hosts(network) as started:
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
@click.option("--first-rate", type=click.FloatRange(1), help="Mbit/s of the first machine, each way.")
@click.option("--checkpoints", is_flag=True, help="Launch with a checkpoint directory.")
@click.option("--millions", type=click.FloatRange(0, min_open=True), default=12.6, help="Of parameters.")
@click.option("--sync-every", default="auto")
@click.option("--steps", type=click.IntRange(12), default=100, help="Enough for three rounds at least.")
@click.option("--step-seconds", type=click.FloatRange(0, min_open=True), default=0.5)
@click.option("--worker", hidden=True)
def main(
    profile: str, machines: int, first_rate: float | None, checkpoints: bool, worker: str | None, **options: Any
) -> None:
    if worker is not None:
        print("result", json.dumps(work(**json.loads(worker))))
        return
    if os.geteuid() != 0:
        raise click.UsageError("only root can emulate a link")
    link = PROFILES[profile]
    with tempfile.TemporaryDirectory() as folder:
        flags = ["--checkpoint-dir", folder] if checkpoints else []
        outputs = run_job(Network(f"rounds{os.getpid()}", machines, link), first_rate, flags, options)
    for line in outputs[0].splitlines():
        if "warning" in line or "sync_every='auto'" in line:
            print(line)
    results = [json.loads(found) for found in re.findall(r"result (\{.*\})", "".join(outputs))]
    worst = min(results, key=lambda result: result["share"])
    job = plan.Job(
        workers=machines,
        elements=options["millions"] * 1e6,
        step=options["step_seconds"],
        bandwidth=link.up * MBIT,
        download=link.down * MBIT,
        latency=link.rtt,
        loss=link.loss,
        first_bandwidth=first_rate and first_rate * MBIT,
    )
    predicted = plan.launched_round(job, *plan.measure_codec("auto", machines))
    print(f"steps per round: {worst['lengths']}")
    print(f"time in training: {worst['overall']:.1%} overall, {worst['share']:.1%} in the last two rounds")
    print(f"lost in each of those: {worst['lost']:.2f} s; `gradkv plan` predicts {predicted:.2f} s for a blocking one")


if __name__ == "__main__":
    main()
