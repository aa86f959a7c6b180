"""What the commands for 2-bit compression and QSGD share: their options, Markdown tables and parts of the figure."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import click
import numpy as np

from scripts.published.curves import WORKERS, Curves
from scripts.published.step_time import Step

COLORS = ("#444444", "#d9661f", "#1f5fa8", "#2e8b57")
LINES = ("-", "--", "-.", ":")


def common_options(command: Callable[..., None]) -> Callable[..., None]:
    folder = click.Path(file_okay=False, writable=True, path_type=Path)
    for option in (
        click.option("--epochs", type=click.IntRange(2), default=15, help="Epochs of an accuracy curve."),
        click.option("--seeds", type=click.IntRange(1), default=3, help="Runs per accuracy curve."),
        click.option("--steps", type=click.IntRange(1), default=3, help="Timed steps per job."),
        click.option("--workers", type=click.IntRange(2, 64), default=2, help="Machines of a timed job."),
        click.option("--out", type=folder, default="reproduced", metavar="DIR", help="Where the figure goes."),
    ):
        command = option(command)
    return command


def make_folder(folder: Path) -> None:
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise click.BadParameter(f"cannot create {folder}: {error.strerror}", param_hint="--out") from error


def print_table(columns: Sequence[str], rows: Iterable[Sequence[str]], text_columns: int = 1) -> None:
    """Print Markdown. The columns after the first `text_columns` hold numbers, and are aligned to the right."""
    rule = "|---" * text_columns + "|---:" * (len(columns) - text_columns) + "|"
    lines = ["| " + " | ".join(row) + " |" for row in (columns, *rows)]
    print("", lines[0], rule, *lines[1:], "", sep="\n", flush=True)


def print_steps(title: str, steps: Mapping[str, Step]) -> None:
    """Print a row per job. The first is the uncompressed one, which the others are compared with."""
    first = next(iter(steps.values()))
    rows = []
    for label, step in steps.items():
        times = (f"{number:.2f}" for number in (step.seconds, step.compute, first.seconds / step.seconds))
        rows.append((label, *times, f"{step.sent / 1e6:.2f}", f"{step.received / 1e6:.2f}", f"{step.bits:.2f}"))
    traffic = ("MB sent", "MB received", "bits per element received")
    print_table((title, "seconds per step", "of these, computing", "speed-up", *traffic), rows)


def print_accuracies(curves: Mapping[str, Mapping[str, Curves]]) -> None:
    """Print the last epoch's mean and standard deviation, and the mean difference from the task's first curve."""
    rows = []
    for task, by_label in curves.items():
        first = next(iter(by_label.values())).accuracies[:, -1]
        for label, (accuracies, bits) in by_label.items():
            last = accuracies[:, -1]
            spread = f" ± {last.std(ddof=1):.2f}" if len(last) > 1 else ""
            rows.append((task, label, f"{bits:.2f}", f"{last.mean():.2f}{spread}", f"{(last - first).mean():+.2f}"))
    print_table(("model", "gradients", "bits per element", "test accuracy in %", "difference"), rows, text_columns=2)


def draw_steps(axes: Any, title: str, steps: Mapping[str, Step]) -> None:
    seconds = [step.seconds for step in steps.values()]
    colors = [COLORS[0], *[COLORS[2]] * (len(steps) - 1)]
    bars = axes.barh([label.replace("`", "") for label in steps], seconds, color=colors)
    axes.bar_label(bars, ["", *(f"{seconds[0] / other:.2f}x" for other in seconds[1:])], padding=3)
    axes.set(title=title, xlabel="seconds per step", xlim=(0, 1.2 * max(seconds)))
    axes.invert_yaxis()


def draw_curves(axes: Any, task: str, curves: Mapping[str, Curves]) -> None:
    """Draw the mean of the seeds, in a band from their least to their greatest accuracy."""
    for (label, (accuracies, _)), color, line in zip(curves.items(), COLORS, LINES, strict=False):
        epochs = np.arange(1, accuracies.shape[1] + 1)
        axes.plot(epochs, accuracies.mean(axis=0), line, color=color, label=label.replace("`", ""))
        axes.fill_between(epochs, accuracies.min(axis=0), accuracies.max(axis=0), color=color, alpha=0.12, linewidth=0)
    axes.set(title=f"Small {task}, {WORKERS} workers", xlabel="epoch", ylabel="test accuracy (%)")
    axes.xaxis.get_major_locator().set_params(integer=True)
    axes.grid(alpha=0.3)
    axes.legend()


def save(figure: Any, path: Path) -> None:
    figure.savefig(path, dpi=120)
    click.echo(f"The figure is in {path}", err=True)
