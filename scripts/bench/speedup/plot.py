"""Plots the held-out metric against the clock, with a panel for each task and link, and a line for each run."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from scripts.bench.speedup.results import Result

Line = list[tuple[float, float]]

STYLES: dict[str, dict[str, Any]] = {
    "gradkv": {"label": "gradkv, defaults", "color": "tab:blue", "zorder": 4},
    "torchft": {"label": "torchft's DiLoCo, tuned", "color": "tab:orange", "zorder": 3},
    "ddp": {"label": "DDP (computed times)", "color": "tab:green", "linestyle": ":"},
    "alone": {"label": "one machine (computed times)", "color": "dimgrey", "linestyle": "--"},
}


def lines(results: Sequence[Result], metric: str) -> dict[tuple[str, int], Line]:
    """Return the seconds and the metric's values, by method and seed."""
    found = {}
    for result in results:
        points = [(point["time"], point[metric]) for point in result.curve]
        found[result.case.method, result.seed] = [*points, (result.seconds, getattr(result, metric))]
        if alone := result.alone:
            steps = [*alone["curve"], alone | {"step": alone["steps"]}]
            found["alone", result.seed] = [(point["step"] * result.case.step_time, point[metric]) for point in steps]
    return found


def plot(results: Sequence[Result], path: Path) -> None:
    from matplotlib.figure import Figure
    from matplotlib.lines import Line2D

    panels: dict[str, list[Result]] = {}
    for result in results:
        title = f"{result.case.task}: {result.case.machines} emulated machines, link {result.case.profile}"
        panels.setdefault(title, []).append(result)
    figure = Figure(figsize=(max(8, 5 * len(panels)), 4), layout="constrained")
    for axes, title in zip(figure.subplots(1, len(panels), squeeze=False)[0], panels, strict=True):
        axes.set_title(title, fontsize=11)
        _draw(axes, panels[title])
    methods = {"alone", *(result.case.method for result in results)}
    handles = [Line2D([], [], **style) for method, style in STYLES.items() if method in methods]
    figure.legend(handles=handles, loc="outside lower center", ncols=len(handles), frameon=False)
    figure.savefig(path, dpi=110)


def _draw(axes: Any, results: Sequence[Result]) -> None:
    has_accuracy = results[0].accuracy is not None
    found = lines(results, "accuracy" if has_accuracy else "loss")
    for (method, _), line in found.items():
        axes.plot(*zip(*line, strict=True), marker="o", markevery=[-1], markersize=5, linewidth=1.2, **STYLES[method])
    label = "held-out accuracy, %" if has_accuracy else "held-out loss"
    axes.set(xlabel="seconds", ylabel=label, xlim=(0, 1.05 * results[0].baseline[-1][0] * results[0].case.step_time))
    axes.grid(alpha=0.3)
