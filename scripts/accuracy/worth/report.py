"""Chooses the runs that a comparison needs, and prints their results."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import click

from scripts.accuracy.worth.arithmetic import Curve, at_same_loss, share_of_data
from scripts.accuracy.worth.cache import Cache
from scripts.accuracy.worth.run import Run
from scripts.accuracy.worth.typical import (
    TYPICAL_LATENCY_SECONDS,
    TYPICAL_OVERHEAD_SECONDS,
    TYPICAL_PARAMETERS,
    TYPICAL_STEP_SECONDS,
)

METRICS = ("accuracy", "margin", "reward", "distance")
"""A task's own metrics, and how far the weights end from their start."""


@dataclass(frozen=True)
class Report:
    """Each method prints one line, and takes the `Run` of one machine. Worths are NaN with `losses_only`."""

    cache: Cache
    losses_only: bool

    def alone(self, run: Run, part: int) -> None:
        result = self._baseline(run, part)
        metrics = [f"{name} {result[name]:.3g}" for name in METRICS if name in result]
        self._print(run, f"alone 1/{part}", _cells(result) + metrics)

    def local(
        self, run: Run, speeds: Sequence[float], step_time: float, exchange: float | None, options: dict[str, Any]
    ) -> float:
        """Return the job's worth. `speeds` are relative to the fastest worker, whose steps take `step_time`.

        `options` are further arguments of the method's function `train`.
        """
        options = options | {"step_seconds": [step_time / speed for speed in speeds]}
        if exchange:
            options["timings"] = {
                "step": [TYPICAL_STEP_SECONDS / speed for speed in speeds],
                "exchange": exchange * TYPICAL_STEP_SECONDS,
                "latency": TYPICAL_LATENCY_SECONDS,
                "overhead": TYPICAL_OVERHEAD_SECONDS,
                "parameters": TYPICAL_PARAMETERS,
            }
        result = self.cache.result(replace(run, method="local", options=options))
        notes = [f"{result['rounds']} rounds"]
        if "batches" in result:
            notes.append("batches (steps) " + " ".join(f"{size} ({steps})" for size, steps in result["batches"]))
        if step_time:
            notes.append(f"{result['samples_per_second']:.1f} samples/s")
        if step_time or min(speeds) < 1:
            notes.append(f"own steps {result['own_steps']}")
        if result.get("shortfall"):
            notes.append("the job has warned of a worse model")
        if result["overruns"]:
            notes.append(f"{result['overruns']} steps overran --step-time")
        return self._compare(run, f"local x{len(speeds)}", sum(speeds), result, notes)

    def ddp(self, run: Run, workers: int) -> float:
        """Return the worth of DDP, with the better of two values for Adam's beta1."""
        if workers == 1:
            return self._compare(run, "ddp x1", 1, self._baseline(run, 1), [])
        results = {
            name: self.cache.result(replace(run, method="ddp", options={"workers": workers, "scale_beta1": scaled}))
            for name, scaled in (("beta1", False), ("beta1 ** N", True))
        }
        better, worse = sorted(results, key=lambda name: (math.isnan(results[name]["loss"]), results[name]["loss"]))
        note = f"with {better} (loss {results[worse]['loss']:.4f} with {worse})"
        return self._compare(run, f"ddp x{workers}", workers, results[better], [note])

    def _compare(self, run: Run, label: str, machines: float, result: dict[str, Any], notes: list[str]) -> float:
        def alone(metric: str) -> Curve:
            return lambda part: self._baseline(run, part)[metric]

        cells, worth = _cells(result), math.nan
        if not self.losses_only:
            worth = machines * result.get("efficiency", 1) * share_of_data(result["loss"], alone("loss"))
            cells.insert(0, f"worth {worth:.2f} of {machines:.3g}")
            if "unrelated_loss" in result:
                cells[-1] += f" (alone {at_same_loss(result['loss'], alone('loss'), alone('unrelated_loss')):.4f})"
        for name in METRICS:
            if name in result:
                cells.append(
                    f"{name} {result[name]:.3g}" + ("" if self.losses_only else f" (alone {alone(name)(1):.3g})")
                )
        self._print(run, label, cells + notes)
        return worth

    def _baseline(self, run: Run, part: int) -> dict[str, Any]:
        return self.cache.result(replace(run, options={"part": part}))

    def _print(self, run: Run, label: str, cells: list[str]) -> None:
        click.echo(f"{run.task:10} {label} seed {run.seed}: {', '.join(cells)}")


def _cells(result: dict[str, Any]) -> list[str]:
    cells = [f"loss {result['loss']:.4f}", f"{result['steps']} steps"]
    if "unrelated_loss" in result:
        cells.append(f"unrelated text {result['unrelated_loss']:.4f}")
    return cells
