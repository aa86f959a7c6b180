"""Shows results as a Markdown table."""

from __future__ import annotations

import math

from scripts.bench.speedup.results import Result

NAMES = {"gradkv": "gradkv", "torchft": "torchft", "ddp": "DDP"}
HEADER = (
    "| method | link | machines | seed | loss | steps | time, s | one machine, s | speed-up | start-up, s "
    "| last round, s | training, % | MB sent: first, most of others | round length (for steps) | batches (for steps) "
    f"| notes |\n|---|---|{'---:|' * 11}---|---|---|"
)


def row(result: Result) -> str:
    case, details = result.case, result.details
    cells = [NAMES[case.method], f"`{case.profile}`", case.machines, result.seed, f"{result.loss:.4f}", result.steps]
    cells += [f"{result.seconds:.0f}", f"{result.seconds_alone:.0f}", f"**{result.speedup:.2f}**"]
    if details:
        first, *others = (sent / 1e6 for sent in details["sent_bytes"])
        phases = {"start_up": 1, "last_round": 1, "training_share": 100}
        cells += [f"{factor * details[name]:.1f}" if name in details else "" for name, factor in phases.items()]
        cells.append(f"{first:.1f}, {max(others, default=0):.1f}")
        cells += [", ".join(f"{value} ({steps})" for value, steps in details[name]) for name in ("rounds", "batches")]
    else:
        cells += [""] * 6
    return f"| {' | '.join(map(str, cells))} | {'; '.join(_notes(result))} |"


def _notes(result: Result) -> list[str]:
    overruns = result.details.get("overruns")
    notes = {
        f"accuracy {result.accuracy or 0:.1f} %": result.accuracy is not None,
        f"{result.seconds / result.steps:.2f} s a step": result.case.method == "ddp",
        "with one machine's batch": result.keeps_batch and result.case.machines > 1,
        "beats the full run, so capped at its time": result.is_capped,
        "worse than one machine's shortest run": math.isnan(result.speedup),
        f"{overruns} steps overran": overruns,
        "kernels were compiled": result.details.get("compiled"),
        str(result.details.get("settings")): "settings" in result.details,
    }
    return [note for note, applies in notes.items() if applies]
