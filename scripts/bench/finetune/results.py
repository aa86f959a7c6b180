"""What the fine-tuning benchmark measures, and its three forms: JSON, a Markdown table and a plot."""

from __future__ import annotations

from pathlib import Path
from typing import Literal

import msgspec
from matplotlib.figure import Figure

SYSTEMS = {
    "ddp": "DDP",
    "single": "One worker alone",
    "fp16": "DDP, fp16 hook",
    "powersgd": "DDP, PowerSGD hook, rank {rank}",
    "hook": "DDP, `codec_hook()`",
    "optimizer": "`DistributedOptimizer`, `auto`",
    "local": "`LocalSteps`, `sync_every={sync_every}`",
}
"""The label of each. DDP runs first, because its final loss is the others' target."""
COLOURS = dict(zip(SYSTEMS, ("black", "#999999", "#CC79A7", "#E69F00", "#56B4E9", "#0072B2", "#009E73"), strict=True))
NEAR = 1.01
RESULTS, TABLE, PLOT = "results.json", "table.md", "finetune.png"


class Settings(msgspec.Struct, frozen=True):
    """What must be the same for all systems of one comparison."""

    model: str
    text_sha256: str
    workers: int
    rate: float
    steps: int
    batch: int
    lr: float
    held_out: int
    seed: int


class Point(msgspec.Struct, frozen=True):
    """One evaluation. `sent`: bytes so far on a worker's link, the mean over the workers."""

    step: int
    seconds: float
    sent: float
    loss: float | None
    """None where training has diverged; JSON has no NaN."""


class Run(msgspec.Struct, frozen=True):
    """One system's training. The first point is the end of start-up. Memory: peak bytes of the largest process."""

    label: str
    curve: list[Point]
    worker_memory: int
    server_memory: int | None

    def at(self, step: int) -> Point:
        return next(point for point in self.curve if point.step == step)

    def first_below(self, loss: float) -> Point | None:
        return next((point for point in self.curve if point.loss is not None and point.loss <= loss), None)


class Results(msgspec.Struct):
    settings: Settings
    runs: dict[str, Run] = {}  # msgspec copies it
    version: Literal[1] = 1

    @property
    def target(self) -> Point | None:
        """DDP's last point, once DDP has run."""
        return self.runs["ddp"].at(self.settings.steps) if "ddp" in self.runs else None

    def in_order(self) -> list[tuple[str, Run]]:
        return [(name, self.runs[name]) for name in SYSTEMS if name in self.runs]


def load(folder: Path) -> Results:
    return msgspec.json.decode((folder / RESULTS).read_bytes(), type=Results)


def save(results: Results, folder: Path) -> None:
    """Write all three forms. An interruption leaves the earlier results whole."""
    draft = folder / f"{RESULTS}.draft"
    draft.write_bytes(msgspec.json.format(msgspec.json.encode(results)))
    draft.replace(folder / RESULTS)
    (folder / TABLE).write_text(table(results))
    plot(results).savefig(folder / PLOT, dpi=110)


def title(settings: Settings) -> str:
    return f"{settings.model}, {settings.workers} workers, links of {settings.rate:g} Mbit/s"


def table(results: Results) -> str:
    settings, target = results.settings, results.target
    heads = [
        "", "time to DDP's final loss", "to within 1 % of it", "start-up", f"time for {settings.steps} steps",
        f"loss after {settings.steps} steps", "MB sent per worker", "peak MB: worker", "server",
    ]  # fmt: skip
    rows = [heads, ["---", *["---:"] * (len(heads) - 1)]]
    for _, run in results.in_order():
        end = run.at(settings.steps)
        times = [_time_to(run, target.loss * share) if target and target.loss else "" for share in (1.0, NEAR)]
        rows.append([
            run.label, *times, f"{run.curve[0].seconds:.1f} s", f"{end.seconds:.1f} s", _loss(end),
            f"{end.sent / 1e6:,.0f}", f"{run.worker_memory / 1e6:,.0f}",
            f"{run.server_memory / 1e6:,.0f}" if run.server_memory else "",
        ])  # fmt: skip
    before = "".join(f" Held-out loss before training: {_loss(run.curve[0])}." for _, run in results.in_order()[:1])
    return f"{title(settings)}.{before}\n\n" + "".join(f"| {' | '.join(row)} |\n" for row in rows)


def _time_to(run: Run, loss: float) -> str:
    point = run.first_below(loss)
    return f"{point.seconds:.1f} s" if point else f"not in {run.curve[-1].seconds:.0f} s ({run.curve[-1].step} steps)"


def _loss(point: Point) -> str:
    return "diverged" if point.loss is None else f"{point.loss:.3f}"


def plot(results: Results) -> Figure:
    """Held-out loss over wall time, and over steps."""
    figure = Figure(figsize=(11, 5), layout="constrained")
    by_time, by_step = figure.subplots(1, 2, sharey=True, width_ratios=(3, 2))
    for name, run in results.in_order():
        losses = [point.loss for point in run.curve]
        style = {"color": COLOURS[name], "marker": ".", "markersize": 4, "linewidth": 1.6}
        seconds = [point.seconds for point in run.curve]
        by_time.plot([0, *seconds], [losses[0], *losses], **style)
        by_step.plot([point.step for point in run.curve], losses, label=run.label.replace("`", ""), **style)
    for axes in (by_time, by_step):
        if results.target and results.target.loss:
            axes.axhline(results.target.loss, color="black", linestyle="--", linewidth=0.8, label="DDP's final loss")
        axes.grid(alpha=0.3)
    by_time.set_xscale("symlog", linthresh=10, linscale=0.5)
    longest = max(run.curve[-1].seconds for run in results.runs.values())
    ticks = [tick for tick in (0, 5, *(n * 10**power for power in range(1, 6) for n in (1, 2, 5))) if tick <= longest]
    by_time.set_xticks(ticks, map(str, ticks))
    by_time.set(xlabel="seconds, start-up included (logarithmic from 10)", ylabel="held-out loss")
    by_time.set_xlim(0, 1.05 * longest)
    by_step.set(xlabel="steps", xlim=(0, None))
    by_step.locator_params("x", integer=True)
    figure.legend(*by_step.get_legend_handles_labels(), loc="outside lower center", ncols=4, frameon=False)
    figure.suptitle(title(results.settings))
    return figure
