"""Plots each task's worth against the number of machines."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

LABELS = {"local": "gradkv, local steps", "ddp": "DDP, learning rate × √N, warm-up"}  # noqa: RUF001


def plot(worths: Mapping[tuple[str, str], Mapping[float, float]], path: Path) -> None:
    """`worths` maps a task and a method to the worth by number of machines."""
    from matplotlib.figure import Figure

    tasks = list(dict.fromkeys(task for task, _ in worths))
    counts = sorted({count for by_count in worths.values() for count in by_count})
    figure = Figure(figsize=(2 + 4 * len(tasks), 3.6), layout="constrained")
    for task, axes in zip(tasks, figure.subplots(1, len(tasks), sharey=True, squeeze=False)[0], strict=True):
        axes.plot(counts, counts, ":", color="grey", label="linear scaling")
        for method, label in LABELS.items():
            if (task, method) in worths:
                axes.plot(counts, [worths[task, method][count] for count in counts], "o-", label=label)
        axes.set(xlabel="machines", ylabel="worth, in machines", xticks=counts)
        axes.set_title(f"task {task}, without the link's time")
        axes.grid(alpha=0.3)
        axes.legend(frameon=False)
    figure.axes[0].set_ylim(bottom=0)
    figure.savefig(path, dpi=110)
