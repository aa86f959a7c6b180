"""Shows results as a Markdown table and as a plot."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from scripts.accuracy.worth.arithmetic import median_worth
from scripts.bench.network import PROFILES
from scripts.bench.speedup.case import MEETING
from scripts.bench.speedup.results import Result

NAMES = {"gradkv": "gradkv", "ddp": "DDP"}
COLORS = {"gradkv": "tab:blue", "ddp": "tab:orange"}
STYLES = {"ocean": "o-", "home": "s--", f"home{MEETING}": "^:"}
HEADER = (
    "| method | link | machines | seed | loss | steps | time, s | one machine, s | speed-up | start-up, s "
    "| last round, s | training, % | MB sent: first, most of others | round length (for steps) | batches (for steps) "
    f"| notes |\n|---|---|{'---:|' * 11}---|---|---|"
)
SUBTITLE = (
    "Emulated on one computer, without GPUs: the task {task}, with steps padded by sleeping.\n"
    "The links' rates are scaled down to match a job of 40M trainable parameters and 12 s a step.\n"
    "gradkv is timed with its start-up and last round. DDP is computed from a few timed steps."
)


def row(result: Result) -> str:
    case, details = result.case, result.details
    cells = [NAMES[case.method], f"`{case.profile}`", case.machines, result.seed, f"{result.loss:.4f}", result.steps]
    cells += [f"{result.seconds:.0f}", f"{result.seconds_alone:.0f}", f"**{result.speedup:.2f}**"]
    if details:
        first, *others = (sent / 1e6 for sent in details["sent_bytes"])
        cells += [f"{details['start_up']:.1f}", f"{details['last_round']:.1f}"]
        cells.append(f"{100 * details['training_share']:.1f}")
        cells.append(f"{first:.1f}, {max(others, default=0):.1f}")
        cells += [", ".join(f"{value} ({steps})" for value, steps in details[name]) for name in ("rounds", "batches")]
    else:
        cells += [""] * 6
    return f"| {' | '.join(map(str, cells))} | {'; '.join(_notes(result))} |"


def _notes(result: Result) -> list[str]:
    overruns = result.details.get("overruns")
    notes = {
        f"{result.seconds / result.steps:.2f} s a step": result.case.method == "ddp",
        "with one machine's batch": result.keeps_batch and result.case.machines > 1,
        "beats the full run, so capped at its time": result.is_capped,
        "worse than one machine's shortest run": math.isnan(result.speedup),
        f"{overruns} steps overran": overruns,
        "kernels were compiled": result.details.get("compiled"),
    }
    return [note for note, applies in notes.items() if applies]


def curve(results: Sequence[Result], method: str, profile: str) -> dict[int, float]:
    """Return the seeds' median speed-up by number of machines. One machine uses no link, so any profile counts."""
    speedups: dict[int, list[float]] = {}
    for result in results:
        if result.case.method == method and (result.case.profile == profile or result.case.machines == 1):
            speedups.setdefault(result.case.machines, []).append(result.speedup)
    return {machines: median_worth(speedups[machines]) for machines in sorted(speedups)}


def plot(results: Sequence[Result], path: Path) -> None:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7.5, 4.8), layout="constrained")
    axes = figure.subplots()
    counts = sorted({1, *(result.case.machines for result in results)})
    axes.plot(counts, counts, ":", color="grey", label="ideal")
    for method, name in NAMES.items():
        for profile, style in STYLES.items():
            if max(speedups := curve(results, method, profile), default=1) > 1:
                label = f"{name}, {profile}"
                if method == "gradkv" and profile in PROFILES:
                    label += f" ({replace(PROFILES[profile], congestion=None)})"
                axes.plot(list(speedups), list(speedups.values()), style, color=COLORS[method], label=label)
                last = max(speedups.items())
                axes.annotate(f"{last[1]:.1f}", last, xytext=(7, -3), textcoords="offset points")
    figure.suptitle("Speed-up in time to the same held-out loss", fontweight="bold")
    axes.set_title(SUBTITLE.format(task=results[0].case.task), fontsize=9, color="dimgrey")
    axes.set(xlabel="machines", ylabel="speed-up over one machine", xticks=counts)
    axes.set(xlim=(0.7, counts[-1] + 0.6), ylim=(0, None))
    axes.grid(alpha=0.3)
    axes.legend(frameon=False, fontsize=9, loc="upper left", handlelength=3)
    figure.savefig(path, dpi=110)
