"""How many machines are N machines worth, if the link takes no time?

\b
    python scripts/accuracy/worth --task tuned --plot worth.png
    python scripts/accuracy/worth --task lora --workers 8 --method local --seed 0 --seed 1 --seed 2

N workers share one epoch. If one machine without gradkv needs the share S of that data for the same held-out loss, they
are worth N * S machines. `local` is a real job on loopback, with sync_every="auto"; with one worker it is the control
for the outer step. `ddp` has N times the batch, the learning rate times the square root of N, and a warm-up.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Mapping
from functools import partial
from itertools import product
from pathlib import Path
from statistics import median

import click

sys.path.insert(0, str(Path(__file__).resolve().parents[3]))
from kvstore.server.process import tune_malloc
from scripts.accuracy.worth.tasks import TASKS

METHODS = {"local": 'gradkv, sync_every="auto"', "ddp": "DDP, learning rate × √N, warm-up"}  # noqa: RUF001
SMALLEST_PART = 16


def loss_of(results: Path, task: str, seed: int, method: str, count: int) -> float:
    """Return a run's loss from the file of results, or train and add it."""
    if (method, count) == ("ddp", 1):
        method = "alone"
    name = f"{task} {method} {count} {seed}"
    lines = results.read_text().splitlines() if results.exists() else []
    known: dict[str, dict[str, float]] = dict(map(json.loads, lines))
    if name not in known:
        from scripts.accuracy.worth.train import run

        known[name] = run(TASKS[task], method, count, seed)
        with results.open("a") as file:
            print(json.dumps([name, known[name]]), file=file)
    return known[name]["loss"]


def share_of_data(loss: float, alone: Callable[[int], float]) -> float:
    """Return the share with which one machine reaches this loss. `alone(k)` is its loss with the k-th part of the data.

    The loss is taken as linear in the logarithm of the share between the two nearest runs, and beyond the outermost.
    """
    part = 2
    while alone(part) < loss and part < SMALLEST_PART:
        part *= 2
    doublings = (alone(part) - loss) / (alone(part) - alone(part // 2))
    return float(2**doublings / part)


def plot(worths: Mapping[tuple[str, str], Mapping[int, float]], path: Path) -> None:
    from matplotlib.figure import Figure

    tasks = list(dict.fromkeys(task for task, _ in worths))
    figure = Figure(figsize=(2 + 4 * len(tasks), 3.6), layout="constrained")
    for task, axes in zip(tasks, figure.subplots(1, len(tasks), sharey=True, squeeze=False)[0], strict=True):
        counts = sorted({count for by_count in worths.values() for count in by_count})
        axes.plot(counts, counts, ":", color="grey", label="linear scaling")
        for method, label in METHODS.items():
            if (task, method) in worths:
                axes.plot(counts, [worths[task, method][count] for count in counts], "o-", label=label)
        axes.set(xlabel="machines", ylabel="worth, in machines", xticks=counts, ylim=(0, None))
        axes.set_title(f"{TASKS[task].model.split('/')[1]} ({task}), without the link's time")
        axes.grid(alpha=0.3)
        axes.legend(frameon=False)
    figure.savefig(path, dpi=110)


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--task", "tasks", type=click.Choice(list(TASKS)), multiple=True, default=["tuned"])
@click.option("--method", "methods", type=click.Choice(list(METHODS)), multiple=True, default=list(METHODS))
@click.option("--workers", "counts", type=click.IntRange(1), multiple=True, default=[1, 2, 4, 8])
@click.option("--seed", "seeds", type=click.IntRange(0), multiple=True, default=[0])
@click.option("--results", type=click.Path(dir_okay=False, path_type=Path), default="worth.jsonl", help="Is reused.")
@click.option("--plot", "picture", type=click.Path(dir_okay=False, path_type=Path), help="Write a plot to this file.")
def main(
    tasks: tuple[str, ...],
    methods: tuple[str, ...],
    counts: tuple[int, ...],
    seeds: tuple[int, ...],
    results: Path,
    picture: Path | None,
) -> None:
    worths: dict[tuple[str, str], dict[int, float]] = {}
    for task, method, count in product(tasks, methods, counts):
        by_seed, cells = [], []
        for seed in seeds:
            loss = loss_of(results, task, seed, method, count)
            by_seed.append(count * share_of_data(loss, partial(loss_of, results, task, seed, "alone")))
            cells.append(f"{by_seed[-1]:.2f} (loss {loss:.3f})")
        worths.setdefault((task, method), {})[count] = median(by_seed)
        click.echo(f"{task:10} {method:5} {count} workers: median {median(by_seed):.2f}; {', '.join(cells)}")
    if picture is not None:
        plot(worths, picture)


if __name__ == "__main__":
    tune_malloc()
    main()
