"""A measurement, its speed-up, and the file in which measurements accumulate."""

from __future__ import annotations

import fcntl
import json
import math
from dataclasses import asdict, dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any

from scripts.bench.speedup.case import Case


@dataclass(frozen=True)
class Result:
    """`baseline` has the steps and the loss of one machine's runs, the shortest first.

    `details` describe a job that was timed as a whole. `curve` has the time and the metrics of points before the end.
    `alone` is one machine's untimed run on all of the data.
    """

    case: Case
    seed: int
    baseline: list[tuple[int, float]]
    loss: float
    steps: int
    seconds: float
    details: dict[str, Any] = field(default_factory=dict)
    accuracy: float | None = None
    curve: list[dict[str, float]] = field(default_factory=list)
    alone: dict[str, Any] = field(default_factory=dict)

    @property
    def is_capped(self) -> bool:
        return all(self.loss < loss for _, loss in self.baseline)

    @property
    def keeps_batch(self) -> bool:
        """Whether DDP divides one machine's batch, and so takes its steps."""
        return self.case.method == "ddp" and self.steps == self.baseline[-1][0]

    @property
    def steps_alone(self) -> float:
        """One machine's steps to this loss: in a shorter run, or on the way through its full run if that is sooner."""
        steps = self._steps_of_shorter_run()
        curve = [(point["step"], point["loss"]) for point in self.alone.get("curve", ())]
        for (earlier, higher), (later, lower) in pairwise([*curve, self.baseline[-1]]):
            if lower <= self.loss < higher and not math.isnan(steps):
                return float(min(steps, earlier + (later - earlier) * (higher - self.loss) / (higher - lower)))
        return steps

    def _steps_of_shorter_run(self) -> float:
        """Interpolate between two whole runs, with a loss that is linear in the logarithm of the steps.

        Nothing is extrapolated: a loss below all runs counts as the full run, and one above the shortest gives NaN.
        """
        if self.is_capped:
            return self.baseline[-1][0]
        for (fewer, higher), (more, lower) in pairwise(self.baseline):
            if lower <= self.loss <= higher:
                return float(fewer * (more / fewer) ** ((higher - self.loss) / (higher - lower)))
        return math.nan

    @property
    def seconds_alone(self) -> float:
        return self.steps_alone * self.case.step_time

    @property
    def speedup(self) -> float:
        return self.seconds_alone / self.seconds


def append(path: Path, result: Result) -> None:
    append_record(path, asdict(result))


def read(path: Path) -> list[Result]:
    """Return the latest result of each case and seed."""
    results = [Result(Case(**record.pop("case")), **record) for record in read_records(path)]
    latest = {(result.case, result.seed): result for result in results}
    return [latest[key] for key in sorted(latest)]


def append_record(path: Path, record: dict[str, Any]) -> None:
    with path.open("a") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.write(json.dumps(record) + "\n")


def read_records(path: Path) -> list[dict[str, Any]]:
    if not path.exists():
        return []
    with path.open() as file:
        fcntl.flock(file, fcntl.LOCK_SH)
        return [json.loads(line) for line in file]
