"""How much sooner do N distant machines reach a held-out loss than one machine?

\b
    python scripts/bench/speedup --losses-only                # the untimed runs of one machine and DDP
    python scripts/bench/speedup --smoke-test --profile ocean --machines 2
    python scripts/bench/speedup --method gradkv --profile ocean --machines 8
    python scripts/bench/speedup --method torchft --profile ocean --machines 8 --seed 11
    python scripts/bench/speedup --report

Timed runs need root. Invocations may share --results, also concurrently. One machine's and DDP's results are reused.
So are the trials that tune torchft, which use seed 0. A timed job always runs, and replaces its earlier result.
docs/measured/speedup.md describes the method.
"""

from __future__ import annotations

import signal
import sys
import tempfile
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import click

sys.path.insert(0, str(Path(__file__).resolve().parents[3]))
from kvstore.errors import KVStoreError
from kvstore.server.process import tune_malloc
from scripts.accuracy.worth.__main__ import POSITIVE, ROOT, train
from scripts.accuracy.worth.cache import Cache
from scripts.accuracy.worth.run import Run
from scripts.bench.speedup import job, losses, report, results
from scripts.bench.speedup.case import HEADLINE_TASK, LINKS, TRAINABLE_PARAMETERS, Case, default_step_time
from scripts.bench.speedup.plot import plot
from scripts.bench.speedup.results import Result
from scripts.bench.speedup.tuning import Settings

TIMES = "times.jsonl"
SMOKE_TEST_EPOCHS_PER_MACHINE = 0.02
"""About ten of the script's steps."""


def all_reduce_time(case: Case, folder: Path) -> float:
    if case.machines == 1:
        return 0.0
    for earlier in results.read(folder / TIMES):
        if earlier.case == case:
            return earlier.seconds / earlier.steps - case.step_time / (case.machines if earlier.keeps_batch else 1)
    from scripts.bench.speedup.ddp import seconds_per_step  # it imports the frameworks

    return seconds_per_step(case) - case.step_time


def new_log_folder(case: Case, seed: int, folder: Path) -> Path:
    return Path(tempfile.mkdtemp(prefix=f"{case.profile}-x{case.machines}-seed{seed}-", dir=folder))


def at_constant_pace(
    case: Case, seed: int, baseline: list[tuple[int, float]], run: dict[str, Any], step_time: float
) -> Result:
    """Return the result of an untimed run whose steps all take `step_time`."""
    curve = [point | {"time": point["step"] * step_time} for point in run["curve"]]
    seconds = run["steps"] * step_time
    return Result(case, seed, baseline, run["loss"], run["steps"], seconds, accuracy=run.get("accuracy"), curve=curve)


def tuned_torchft(case: Case, cache: Cache, folder: Path) -> Settings:
    from scripts.bench.speedup import rival  # it imports torchft

    baseline = losses.baseline(cache, Run(case.task, rival.TUNING_SEED))
    return rival.tuned(case, baseline, all_reduce_time(replace(case, method="ddp"), folder), folder)


def measure(case: Case, seed: int, cache: Cache, folder: Path) -> Result:
    alone = Run(case.task, seed)
    baseline = losses.baseline(cache, alone)
    if case.method == "gradkv":
        return Result(case, seed, baseline, **job.measure(case, seed, 1, new_log_folder(case, seed, folder)))
    if case.method == "torchft":
        from scripts.bench.speedup import diloco

        settings = tuned_torchft(case, cache, folder)
        return Result(case, seed, baseline, **diloco.train(case, seed, settings, is_timed=True))
    all_reduce, paced = all_reduce_time(case, folder), partial(at_constant_pace, case, seed, baseline)
    kept = paced(losses.full_run(cache, alone), case.step_time / case.machines + all_reduce)
    larger = paced(losses.best_ddp(cache, alone, case.machines), case.step_time + all_reduce)
    return larger if larger.speedup > kept.speedup else kept


def print_losses(cache: Cache, run: Run, ddp_counts: tuple[int, ...]) -> None:
    for steps, loss in losses.baseline(cache, run):
        click.echo(f"one machine, seed {run.seed}: loss {loss:.4f} after {steps} steps")
    for count in ddp_counts:
        click.echo(f"DDP x{count}, seed {run.seed}: loss {losses.best_ddp(cache, run, count)['loss']:.4f}")


def print_report(folder: Path, tasks: tuple[str, ...], profiles: tuple[str, ...], step_time: float | None) -> None:
    """Print each task's results. The plot has those of the most machines on `profiles`, beside one machine."""
    everything, drawn = results.read(folder / TIMES), []
    for task in tasks:
        found = [
            result
            for result in everything
            if result.case.task == task
            and result.case.step_time == (step_time or default_step_time(result.case.machines, task))
        ]
        if not found:
            raise click.UsageError(f"{folder} has no results of {task} with this --step-time: run without --report")
        click.echo("\n".join([report.HEADER, *map(report.row, found)]))
        found = [result for result in found if result.case.profile in profiles] or found
        drawn += [result for result in found if result.case.machines == max(other.case.machines for other in found)]
    plot(drawn, folder / "speedup.png")


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--task", "tasks", type=click.Choice(list(TRAINABLE_PARAMETERS)), multiple=True, default=[HEADLINE_TASK])
@click.option("--method", "methods", type=click.Choice(list(report.NAMES)), multiple=True, default=["gradkv", "ddp"])
@click.option("--profile", "profiles", type=click.Choice(LINKS), multiple=True, default=["ocean", "home"])
@click.option("--machines", "counts", type=click.IntRange(1), multiple=True, default=[1, 2, 4, 8])
@click.option("--seed", "seeds", type=click.IntRange(0), multiple=True, default=[0])
@click.option("--step-time", type=POSITIVE, help="Seconds to which steps are padded.  [default: by task and machines]")
@click.option("--results", "folder", type=click.Path(file_okay=False, path_type=Path), default="build/speedup")
@click.option("--losses-only", is_flag=True, help="Only download the model, and cache the untimed runs.")
@click.option("--smoke-test", is_flag=True, help="Only run short, unrecorded gradkv jobs. They fill the kernel cache.")
@click.option("--report", "report_only", is_flag=True, help="Only print the table, and draw speedup.png in --results.")
def main(
    tasks: tuple[str, ...],
    methods: tuple[str, ...],
    profiles: tuple[str, ...],
    counts: tuple[int, ...],
    seeds: tuple[int, ...],
    step_time: float | None,
    folder: Path,
    losses_only: bool,
    smoke_test: bool,
    report_only: bool,
) -> None:
    if report_only:
        print_report(folder, tasks, profiles, step_time)
        return
    folder.mkdir(parents=True, exist_ok=True)
    cache = Cache(folder / "losses.jsonl", ROOT, train)
    if losses_only:
        for task, seed in product(tasks, seeds):
            print_losses(cache, Run(task, seed), counts if "ddp" in methods else ())
    elif smoke_test:
        for task, seed, profile, count in product(tasks, seeds, profiles, counts):
            case = Case("gradkv", profile, count, step_time or default_step_time(count, task), task)
            epochs = SMOKE_TEST_EPOCHS_PER_MACHINE * count
            click.echo(job.measure(case, seed, epochs, new_log_folder(case, seed, folder)))
    else:
        click.echo(report.HEADER)
        for task, seed, method, profile, count in product(tasks, seeds, methods, profiles, counts):
            if count > 1 or profile == profiles[0]:  # one machine uses no link
                case = Case(method, profile, count, step_time or default_step_time(count, task), task)
                result = measure(case, seed, cache, folder)
                result = replace(result, alone=losses.full_run(cache, Run(task, seed)))
                results.append(folder / TIMES, result)
                click.echo(report.row(result))


if __name__ == "__main__":
    tune_malloc()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # removes the namespaces and their processes
    try:
        main()
    except KVStoreError as error:
        sys.exit(f"Error: {error}")
