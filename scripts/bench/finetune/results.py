"""What the fine-tuning benchmark measures, and its three forms: JSON, a Markdown table and a plot."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Literal

import msgspec
from matplotlib.figure import Figure

from scripts.bench.network import PROFILES, Link

SYSTEMS = {
    "global": "One worker, the global batch",
    "single": "One worker, a worker's batch",
    "ddp": "DDP",
    "fp16": "DDP, fp16 hook",
    "powersgd": "DDP, PowerSGD hook, rank {rank}",
    "hook": "DDP, `codec_hook()`",
    "optimizer": "`DistributedOptimizer`, `auto`",
    "local": "`LocalSteps`, `sync_every={sync_every}`, overlapped",
}
"""The label of each. `global` runs first: it computes what DDP does, and its final loss is the others' target."""
ALONE = ("single", "global")
WITH_WORKER_BATCH = ("single", "local")
"""Their optimizers see one worker's batch, and have the learning rate `worker_lr`."""
BASELINES = (*ALONE, "ddp", "fp16", "powersgd")
"""Their loss curves come from an unlimited link, and their times from a second run if they use a link."""
_PALETTE = ("#AAAAAA", "#666666", "black", "#CC79A7", "#E69F00", "#56B4E9", "#0072B2", "#009E73")
COLOURS = dict(zip(SYSTEMS, _PALETTE, strict=True))
NEAR = 1.01
RESULTS, TABLE, PLOT = "results.json", "table.md", "finetune.png"


class Settings(msgspec.Struct, frozen=True):
    """What must be the same for all systems of one comparison."""

    model: str
    text_sha256: str
    workers: int
    rate: float | None
    steps: int
    batch: int
    lr: float
    held_out: int
    seed: int
    profile: str | None = None
    worker_lr: float | None = None

    @property
    def link(self) -> Link:
        """The profile's link; `rate` replaces its rates."""
        link = PROFILES[self.profile] if self.profile else Link()
        return replace(link, up=self.rate, down=self.rate) if self.rate else link


class Point(msgspec.Struct, frozen=True):
    """One evaluation. `sent`: bytes so far on a worker's link, the mean over the workers."""

    step: int
    seconds: float
    sent: float
    loss: float | None
    """None where training has diverged; JSON has no NaN."""


class Run(msgspec.Struct, frozen=True):
    """One system's training. The first point is the end of start-up. Memory: peak bytes of the largest process.

    `timed_steps`: the seconds and bytes of later points are extrapolated. None if all are measured.
    """

    label: str
    curve: list[Point]
    worker_memory: int
    server_memory: int | None
    timed_steps: int | None = None

    def at(self, step: int) -> Point:
        """Return the point of this step, or the next one: a delayed round arrives some steps later."""
        return next(point for point in self.curve if point.step >= step)

    def first_below(self, loss: float) -> Point | None:
        return next((point for point in self.curve if point.loss is not None and point.loss <= loss), None)

    def pace(self) -> tuple[float, float]:
        """Seconds and bytes per step. The first interval includes warm-up, so it counts only if there is no other."""
        first, last = self.curve[1 if len(self.curve) > 2 else 0], self.curve[-1]
        steps = last.step - first.step
        return (last.seconds - first.seconds) / steps, (last.sent - first.sent) / steps

    def with_losses(self, other: Run) -> Run:
        """Return the other run's losses at this run's seconds and bytes, extrapolated beyond its last step."""
        last, (seconds, sent), curve = self.curve[-1], self.pace(), []
        for point in other.curve:
            timed, more = self.at(min(point.step, last.step)), max(point.step - last.step, 0)
            curve.append(Point(point.step, timed.seconds + more * seconds, timed.sent + more * sent, point.loss))
        return msgspec.structs.replace(self, curve=curve, timed_steps=last.step if last.step < curve[-1].step else None)


class Results(msgspec.Struct):
    """`curves`: the runs of `BASELINES` on an unlimited link, of which only the losses are used."""

    settings: Settings
    runs: dict[str, Run] = {}  # msgspec copies it
    curves: dict[str, Run] = {}
    version: Literal[1, 2] = 2

    @property
    def target(self) -> float | None:
        """DDP's final loss, once it is known. Results of earlier versions have a curve of DDP's own."""
        ddp = self.curves.get("ddp") or self.curves.get("global") or self.runs.get("ddp")
        return ddp.at(self.settings.steps).loss if ddp else None

    def reaching(self, name: str, share: float = 1.0) -> tuple[float, float] | None:
        """Return the step and the seconds at which a system reaches `share` times the target, if it does.

        They are interpolated between evaluations, except for local steps, whose workers agree only after a round.
        """
        run, loss = self.runs[name], share * (self.target or 0.0)
        if (point := run.first_below(loss)) is None:
            return None
        before = next((earlier for earlier, later in pairwise(run.curve) if later is point), None)
        if name == "local" or before is None or before.loss is None or point.loss is None:
            return point.step, point.seconds
        excess = (loss - point.loss) / (before.loss - point.loss)
        steps, seconds = point.step - before.step, point.seconds - before.seconds
        return point.step - excess * steps, point.seconds - excess * seconds

    def speed_up(self, name: str) -> float | None:
        """Return how many times sooner a system reaches the target than the faster way to train alone."""
        alone = [found[1] for other in ALONE if other in self.runs and (found := self.reaching(other))]
        reached = self.reaching(name)
        return min(alone) / reached[1] if alone and reached else None

    def in_order(self) -> list[tuple[str, Run]]:
        return [(name, self.runs[name]) for name in SYSTEMS if name in self.runs]


def load(folder: Path) -> Results:
    return msgspec.json.decode((folder / RESULTS).read_bytes(), type=Results)


def save(results: Results, folder: Path) -> None:
    """Write all three forms. An interruption leaves the earlier results whole."""
    draft = folder / f"{RESULTS}.draft"
    draft.write_bytes(msgspec.json.format(msgspec.json.encode(results)))
    draft.replace(folder / RESULTS)
    if results.runs:
        (folder / TABLE).write_text(table(results))
        plot(results).savefig(folder / PLOT, dpi=110)


def title(settings: Settings) -> str:
    return f"{settings.model}, {settings.workers} workers, links of {settings.link}"


def table(results: Results) -> str:
    settings = results.settings
    heads = [
        "", "time to DDP's final loss", "steps", "speed-up over one worker", "time to within 1 %", "start-up",
        f"time for {settings.steps} steps", f"loss after {settings.steps} steps", "MB sent per worker",
        "peak MB: worker", "server",
    ]  # fmt: skip
    rows = [heads, ["---", *["---:"] * (len(heads) - 1)]]
    for name, run in results.in_order():
        end, reached = run.at(settings.steps), results.reaching(name)
        speed_up = results.speed_up(name)
        rows.append([
            run.label, _time_to(results, name, 1.0), f"{reached[0]:.0f}" if reached else "",
            f"{speed_up:.2f}" if speed_up else "", _time_to(results, name, NEAR),
            f"{run.curve[0].seconds:.1f} s", _seconds(run, end.step, end.seconds), _loss(end),
            f"{end.sent / 1e6:,.0f}", f"{run.worker_memory / 1e6:,.0f}",
            f"{run.server_memory / 1e6:,.0f}" if run.server_memory else "",
        ])  # fmt: skip
    before = "".join(f" Held-out loss before training: {_loss(run.curve[0])}." for _, run in results.in_order()[:1])
    return f"{title(settings)}.{before}\n\n" + "".join(f"| {' | '.join(row)} |\n" for row in rows) + _notes(results)


def summary(seeds: list[Results]) -> str:
    """Return a table of each system's times to the target, and its median speed-up, over the seeds that have it."""
    lines = ["| | seconds to DDP's final loss, by seed | speed-up over one worker, median |", "|---|---|---:|"]
    for name in SYSTEMS:
        having = [results for results in seeds if name in results.runs]
        if having:
            times = ", ".join(_time_to(results, name, 1.0) for results in having)
            speed_up = median(results.speed_up(name) or 0.0 for results in having)
            lines.append(f"| {having[0].runs[name].label} | {times} | {speed_up:.2f} |")
    return "\n".join(lines) + "\n"


def _notes(results: Results) -> str:
    notes = []
    if timed := [f"{run.timed_steps} steps ({run.label})" for _, run in results.in_order() if run.timed_steps]:
        notes.append(f"† Extrapolated from {', '.join(timed)}.")
    if "powersgd" in results.curves and {"powersgd", "ddp"} <= results.runs.keys():
        more = 2 * (results.runs["ddp"].pace()[0] - results.runs["powersgd"].pace()[0])
        notes.append(f"PowerSGD's two uncompressed steps count as compressed; at DDP's pace they add {more:.0f} s.")
    return "".join(f"\n{note}\n" for note in notes)


def _time_to(results: Results, name: str, share: float) -> str:
    run, last = results.runs[name], results.runs[name].curve[-1]
    if reached := results.reaching(name, share):
        return _seconds(run, *reached)
    return f"not in {_seconds(run, last.step, last.seconds)} ({last.step} steps)" if results.target else ""


def _seconds(run: Run, step: float, seconds: float) -> str:
    return f"{seconds:,.0f} s †" if run.timed_steps and step > run.timed_steps else f"{seconds:.1f} s"


def _loss(point: Point) -> str:
    return "diverged" if point.loss is None else f"{point.loss:.3f}"


def plot(results: Results) -> Figure:
    """Held-out loss over wall time, and over steps."""
    figure = Figure(figsize=(11, 4.2), layout="constrained")
    by_time, by_step = figure.subplots(1, 2, sharey=True, width_ratios=(3, 2))
    for name, run in results.in_order():
        losses = [point.loss for point in run.curve]
        style = {"color": COLOURS[name], "marker": ".", "markersize": 4, "linewidth": 1.6}
        style["linestyle"], label = (":", f"{run.label} (extrapolated)") if run.timed_steps else ("-", run.label)
        seconds = [point.seconds for point in run.curve]
        by_time.plot([0, *seconds], [losses[0], *losses], **style)
        by_step.plot([point.step for point in run.curve], losses, label=label.replace("`", ""), **style)
    for axes in (by_time, by_step):
        if results.target:
            axes.axhline(results.target, color="black", linestyle="--", linewidth=0.8, label="DDP's final loss")
        axes.grid(alpha=0.3)
    # Systems that are bound by the link would dwarf the comparison with one worker.
    shown = [run for name, run in results.runs.items() if name in (*ALONE, "local")] or results.runs.values()
    longest = max(run.curve[-1].seconds for run in shown)
    by_time.set(xlabel="seconds, start-up included", ylabel="held-out loss")
    by_time.set_xlim(0, 1.05 * longest)
    by_step.set(xlabel="steps", xlim=(0, None))
    by_step.locator_params("x", integer=True)
    figure.legend(*by_step.get_legend_handles_labels(), loc="outside lower center", ncols=3, frameon=False)
    figure.suptitle(title(results.settings))
    return figure
