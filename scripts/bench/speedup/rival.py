"""Tunes torchft's DiLoCo for a task and a link, and keeps the trials in a file."""

from __future__ import annotations

import math
from dataclasses import asdict
from pathlib import Path

import click

from scripts.bench.speedup import diloco, results, tuning
from scripts.bench.speedup.case import Case
from scripts.bench.speedup.results import Result
from scripts.bench.speedup.tuning import Score, Settings

TUNING_SEED = 0
TRIALS = "trials.jsonl"


def tuned(case: Case, baseline: list[tuple[int, float]], all_reduce: float, folder: Path) -> Settings:
    """Return the settings with the highest estimated speed-up, and among equal ones those with the lowest loss.

    `baseline` is that of `TUNING_SEED`. Trials are untimed, so they serve every link.
    """

    def score(settings: Settings) -> Score:
        loss = _trial(case, settings, folder / TRIALS)
        seconds = settings.seconds(case.step_time, all_reduce, case.link.rtt)
        speedup = Result(case, TUNING_SEED, baseline, loss, settings.steps, seconds).speedup
        click.echo(f"loss {loss:.4f}, speed-up about {speedup:.2f}: {settings}", err=True)
        return 0 if math.isnan(speedup) else speedup, -math.inf if math.isnan(loss) else -loss

    return tuning.search(baseline[-1][0] / case.machines, diloco.accumulation_of(case), score)


def _trial(case: Case, settings: Settings, path: Path) -> float:
    key = {"task": case.task, "machines": case.machines, **asdict(settings)}
    for record in results.read_records(path):
        if record["key"] == key:
            return float(record["loss"])
    measured = diloco.train(case, TUNING_SEED, settings, is_timed=False)
    results.append_record(path, {"key": key, "loss": measured["loss"], "accuracy": measured.get("accuracy")})
    return float(measured["loss"])
