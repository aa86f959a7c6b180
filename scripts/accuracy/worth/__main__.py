"""How many machines are N machines worth, if the link takes no time?

\b
    python scripts/accuracy/worth --task lora_2048 --workers 8 --method local --exchange 0.6
    python scripts/accuracy/worth --task answers --workers 8 --method local --exchange 0.6
    python scripts/accuracy/worth --task tuned --plot worth.png
    python scripts/accuracy/worth --task lora --workers 8 --method local --set sync_every=3 --set delay=1
    python scripts/accuracy/worth --task conv --speeds 1,0.1 --step-time 0.02
    python scripts/accuracy/worth --workers 8 --rate-factor 2 --arg lr_scheduler_type=constant --losses-only

N workers share one epoch. If one machine without gradkv needs the share S of that data for the same held-out loss, they
are worth N * S machines. With --speeds, N is their sum, with the fastest as 1. Worths above N are extrapolated.
If split batches reach the --floor, the worth falls with their samples per second. With --floor 12, splitting saves no
time, as on a GPU with a small model and short samples.

`local` is a real job on loopback, by default with sync_every="auto". `ddp` has N times the batch, the learning rate
times the square root of N, a warm-up, and the better of Adam's beta1 and beta1 ** N. `alone` prints one machine's runs.
--rate-factor, --one-batch and --arg apply to all three. A task's number is the size of its step.

With --exchange, the job's timings are modelled: it chooses its rounds, fragments and each worker's steps as a job with
40 million parameters and steps of 12 s would, if the whole model's transfer takes so many steps and each exchange 0.8 s
more. Eight machines across an ocean have --exchange 0.6. Otherwise the job measures its timings, and --speeds
needs steps that are padded to --step-time. That padding also gives the job's samples per second.

Fine-tuned language models also report their loss on unrelated text, beside one machine's at the same held-out loss.
The recipes answers, answers_2x4, intents, clothes, dpo and grpo have the low rates that tutorials use. They report
their own metrics beside one machine's on all of the data. `distance` is how far the weights end from their start.
The tasks clothes, dpo, grpo, letters_2048, pairs_128, resnet and t5 are held out: do not use them to choose defaults.
"""

from __future__ import annotations

import json
import math
import sys
from itertools import product
from pathlib import Path
from typing import Any

import click

sys.path.insert(0, str(Path(__file__).resolve().parents[3]))
from kvstore.server.process import tune_malloc
from scripts.accuracy.worth.arithmetic import geometric_mean, median_worth
from scripts.accuracy.worth.cache import Cache
from scripts.accuracy.worth.plot import plot
from scripts.accuracy.worth.report import Report
from scripts.accuracy.worth.run import Run

ROOT = Path(__file__).resolve().parents[3]
TASKS = sorted(path.stem for path in Path(__file__).with_name("tasks").glob("*.py"))
FILE = click.Path(dir_okay=False, path_type=Path)
POSITIVE = click.FloatRange(0, math.inf, min_open=True, max_open=True)
DEFAULTS = {"sync_every": "auto"}
CONSTANTS = {"True": True, "False": False, "None": None}
NOT_ARGUMENTS = {
    "learning_rate": "use --rate-factor",
    "seed": "use --seed",
    "max_steps": "use num_train_epochs, since the methods differ in their steps",
    "per_device_train_batch_size": "use gradient_accumulation_steps",
}


def parse_pairs(context: click.Context, option: click.Parameter, pairs: tuple[str, ...]) -> dict[str, Any]:
    """A value is JSON, one of Python's constants, or else a string."""
    values = {}
    for pair in pairs:
        name, _, text = pair.partition("=")
        if not (name and text):
            raise click.BadParameter(f"{pair!r} is not NAME=VALUE")
        try:
            values[name] = json.loads(text)
        except json.JSONDecodeError:
            values[name] = CONSTANTS.get(text, text)
    return values


def parse_speeds(context: click.Context, option: click.Parameter, texts: tuple[str, ...]) -> list[list[float]]:
    jobs = [[POSITIVE(speed, option, context) for speed in text.split(",")] for text in texts]
    return [[speed / max(speeds) for speed in speeds] for speeds in jobs]


def train(run: Run) -> dict[str, Any]:
    """Import the frameworks only for a run that is not cached."""
    from scripts.accuracy.worth.execute import execute

    return execute(run)


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--task", "tasks", type=click.Choice(TASKS), multiple=True, default=["tuned"])
@click.option(
    "--method", "methods", type=click.Choice(["local", "ddp", "alone"]), multiple=True, help="[default: local, ddp]"
)
@click.option("--workers", "counts", type=click.IntRange(1), multiple=True, default=[1, 2, 4, 8])
@click.option("--seed", "seeds", type=click.IntRange(0), multiple=True, default=[0])
@click.option("--set", "settings", multiple=True, callback=parse_pairs, help="NAME=VALUE for LocalStepsCallback.")
@click.option("--arg", "arguments", multiple=True, callback=parse_pairs, help="NAME=VALUE for TrainingArguments.")
@click.option("--rate-factor", type=POSITIVE, default=1.0, help="Multiplies the task's learning rate.")
@click.option("--one-batch", is_flag=True, help="Merge a step's accumulated batches, so that no job can divide them.")
@click.option("--speeds", "jobs", multiple=True, callback=parse_speeds, help="Such as 1,0.1. Replaces --workers.")
@click.option("--step-time", type=click.FloatRange(0), default=0.0, help="Pad the fastest worker's steps (seconds).")
@click.option("--exchange", type=POSITIVE, help="Model an exchange of so many of the fastest worker's steps.")
@click.option("--floor", type=POSITIVE, help="Least seconds of a pass in a step of 12 s.  [default: as in the product]")
@click.option("--join-at", type=click.IntRange(1), help="Half of a job's workers join only after this step.")
@click.option("--resume-at", type=click.IntRange(1), help="A job fails after this step, and resumes.")
@click.option("--part", "parts", type=click.IntRange(1), multiple=True, default=[1, 2], help="Divides `alone`'s data.")
@click.option("--losses-only", is_flag=True, help="Run no baselines, and print no worth.")
@click.option("--results", type=FILE, default="worth.jsonl", help="Is reused for the same settings and code.")
@click.option("--plot", "picture", type=FILE, help="Write a plot to this file.")
def main(
    tasks: tuple[str, ...],
    methods: tuple[str, ...],
    counts: tuple[int, ...],
    seeds: tuple[int, ...],
    settings: dict[str, Any],
    arguments: dict[str, Any],
    rate_factor: float,
    one_batch: bool,
    jobs: list[list[float]],
    step_time: float,
    exchange: float | None,
    floor: float | None,
    join_at: int | None,
    resume_at: int | None,
    parts: tuple[int, ...],
    losses_only: bool,
    results: Path,
    picture: Path | None,
) -> None:
    methods = methods or (("local",) if jobs else ("local", "ddp"))
    compared = [method for method in methods if method != "alone"]
    for name, remedy in NOT_ARGUMENTS.items():
        if name in arguments:
            raise click.UsageError(f"--arg cannot set {name}: {remedy}")
    if jobs and (not (step_time or exchange) or "ddp" in methods):
        raise click.UsageError("--speeds needs --step-time or --exchange, and does not apply to --method ddp")
    events = {name: step for name, step in (("join_at", join_at), ("resume_at", resume_at)) if step}
    if len(events) > 1 or (events and (compared != ["local"] or step_time)):
        raise click.UsageError("give only one of --join-at and --resume-at, with --method local and no --step-time")
    if picture is not None and (losses_only or not compared):
        raise click.UsageError("--plot needs worths: omit --losses-only, and use --method local or ddp")

    report = Report(Cache(results, ROOT, train), losses_only)
    if "alone" in methods:
        for seed, task, part in product(seeds, tasks, parts):
            report.alone(Run(task, seed, rate_factor, arguments, merges_batches=one_batch), part)

    worths: dict[tuple[str, str], dict[float, float]] = {}
    for method, speeds in product(compared, jobs or [[1.0] * count for count in counts]):
        label, medians = f"{method} x{len(speeds)}", []
        for task in tasks:
            runs = [Run(task, seed, rate_factor, arguments, merges_batches=one_batch) for seed in seeds]
            if method == "ddp":
                by_seed = [report.ddp(run, len(speeds)) for run in runs]
            else:
                options = {"settings": DEFAULTS | settings, **events} | ({"floor": floor} if floor else {})
                by_seed = [report.local(run, speeds, step_time, exchange, options) for run in runs]
            medians.append(median_worth(by_seed))
            worths.setdefault((task, method), {})[sum(speeds)] = medians[-1]
            if len(seeds) > 1 and not losses_only:
                click.echo(f"{task:10} {label} median: worth {medians[-1]:.2f}")
        if len(tasks) > 1 and not losses_only:
            click.echo(f"{'all tasks':10} {label} geometric mean: worth {geometric_mean(medians):.2f}")
    if picture is not None:
        plot(worths, picture)


if __name__ == "__main__":
    tune_malloc()
    main()
