"""How much sooner do N distant machines reach a held-out loss than one machine?

\b
    python scripts/bench/speedup --losses-only                # the untimed runs of one machine and DDP
    python scripts/bench/speedup --smoke-test --profile ocean --machines 2
    python scripts/bench/speedup --method gradkv --profile ocean --machines 8
    python scripts/bench/speedup --report

Timed runs need root. Invocations may share --results, also concurrently. One machine's and DDP's results are reused.
A gradkv job always runs, and replaces its earlier result. docs/measured/speedup.md describes the method.
"""

from __future__ import annotations

import signal
import sys
import tempfile
from itertools import product
from pathlib import Path

import click

sys.path.insert(0, str(Path(__file__).resolve().parents[3]))
from kvstore.errors import KVStoreError
from kvstore.server.process import tune_malloc
from scripts.accuracy.worth.__main__ import POSITIVE, ROOT, train
from scripts.accuracy.worth.cache import Cache
from scripts.accuracy.worth.run import Run
from scripts.bench.speedup import job, losses, report, results
from scripts.bench.speedup.case import HEADLINE_TASK, TRAINABLE_PARAMETERS, Case, default_step_time
from scripts.bench.speedup.results import Result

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


def measure(case: Case, seed: int, cache: Cache, folder: Path) -> Result:
    alone = Run(case.task, seed)
    baseline = losses.baseline(cache, alone)
    if case.method == "gradkv":
        return Result(case, seed, baseline, **job.measure(case, seed, 1, new_log_folder(case, seed, folder)))
    run, all_reduce = losses.best_ddp(cache, alone, case.machines), all_reduce_time(case, folder)
    steps, loss = baseline[-1]
    kept = Result(case, seed, baseline, loss, steps, steps * (case.step_time / case.machines + all_reduce))
    larger = Result(case, seed, baseline, run["loss"], run["steps"], run["steps"] * (case.step_time + all_reduce))
    return larger if larger.speedup > kept.speedup else kept


def print_losses(cache: Cache, run: Run, ddp_counts: tuple[int, ...]) -> None:
    for steps, loss in losses.baseline(cache, run):
        click.echo(f"one machine, seed {run.seed}: loss {loss:.4f} after {steps} steps")
    for count in ddp_counts:
        click.echo(f"DDP x{count}, seed {run.seed}: loss {losses.best_ddp(cache, run, count)['loss']:.4f}")


def print_report(folder: Path, task: str, step_time: float | None) -> None:
    found = [
        result
        for result in results.read(folder / TIMES)
        if result.case.task == task and result.case.step_time == (step_time or default_step_time(result.case.machines))
    ]
    if not found:
        raise click.UsageError(f"{folder} has no results with this --step-time and --task: run without --report first")
    click.echo("\n".join([report.HEADER, *map(report.row, found)]))
    report.plot(found, folder / "speedup.png")


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--task", type=click.Choice(list(TRAINABLE_PARAMETERS)), default=HEADLINE_TASK)
@click.option("--method", "methods", type=click.Choice(list(report.NAMES)), multiple=True, default=list(report.NAMES))
@click.option("--profile", "profiles", type=click.Choice(list(report.STYLES)), multiple=True, default=["ocean", "home"])
@click.option("--machines", "counts", type=click.IntRange(1), multiple=True, default=[1, 2, 4, 8])
@click.option("--seed", "seeds", type=click.IntRange(0), multiple=True, default=[0])
@click.option("--step-time", type=POSITIVE, help="Seconds to which steps are padded.  [default: 1, or machines / 4]")
@click.option("--results", "folder", type=click.Path(file_okay=False, path_type=Path), default="build/speedup")
@click.option("--losses-only", is_flag=True, help="Only download the model, and cache the untimed runs.")
@click.option("--smoke-test", is_flag=True, help="Only run short, unrecorded gradkv jobs. They fill the kernel cache.")
@click.option("--report", "report_only", is_flag=True, help="Only print the table, and draw speedup.png in --results.")
def main(
    task: str,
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
        print_report(folder, task, step_time)
        return
    folder.mkdir(parents=True, exist_ok=True)
    cache = Cache(folder / "losses.jsonl", ROOT, train)
    if losses_only:
        for seed in seeds:
            print_losses(cache, Run(task, seed), counts if "ddp" in methods else ())
    elif smoke_test:
        for seed, profile, count in product(seeds, profiles, counts):
            case = Case("gradkv", profile, count, step_time or default_step_time(count), task)
            epochs = SMOKE_TEST_EPOCHS_PER_MACHINE * count
            click.echo(job.measure(case, seed, epochs, new_log_folder(case, seed, folder)))
    else:
        click.echo(report.HEADER)
        for seed, method, profile, count in product(seeds, methods, profiles, counts):
            if count > 1 or profile == profiles[0]:  # one machine uses no link
                case = Case(method, profile, count, step_time or default_step_time(count), task)
                result = measure(case, seed, cache, folder)
                results.append(folder / TIMES, result)
                click.echo(report.row(result))


if __name__ == "__main__":
    tune_malloc()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # removes the namespaces and their processes
    try:
        main()
    except KVStoreError as error:
        sys.exit(f"Error: {error}")
