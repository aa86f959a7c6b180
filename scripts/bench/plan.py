"""What `kvstore-server plan` predicts, beside the seconds that a step takes over limited links.

    python scripts/bench/plan.py        # as root; six minutes

The links are those of `slow_links.py`, with CUBIC, which `plan` assumes.
Steps sleep in place of computing, since all workers share this machine's cores.
Exits with 1 when a prediction is off by more than 15 %.
"""

from __future__ import annotations

import math
import statistics
import sys
from pathlib import Path
from typing import NamedTuple

from rich.console import Console
from rich.table import Table

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
from kvstore.server.measure.plan import Job, measure_codec, ways
from scripts.bench.slow_links import run
from scripts.bench.systems import MODELS

TOLERANCE = 0.15
LOCAL = "50 local steps, auto"
SYSTEM_OF = {"DistributedDataParallel": "DDP", "codec_hook, auto": "DDP, our codec_hook"}
"""The ways that `slow_links.py` knows by another name."""


class Point(NamedTuple):
    """One way of training, over links of `rate` Mbit/s and `latency` ms, with steps that compute `step_time` s."""

    way: str
    model: str
    workers: int
    rate: float
    latency: float
    step_time: float


POINTS = (
    Point("DistributedDataParallel", "mlp", 2, 100, 0, 0.5),
    Point("DistributedDataParallel", "resnet50", 4, 300, 0, 1.0),
    Point("servers, raw", "lstm", 2, 100, 0, 0.5),
    Point("servers, raw", "mlp", 4, 200, 0, 1.0),
    Point("servers, 2bit", "mlp", 3, 100, 0, 0.5),
    Point("codec_hook, auto", "mlp", 4, 20, 0, 0.5),
    Point("codec_hook, auto", "resnet50", 3, 40, 20, 1.0),
    Point("codec_hook, auto", "lstm", 2, 10, 50, 1.0),
    Point("servers, auto", "mlp", 4, 20, 50, 0.5),
    Point("servers, auto", "resnet50", 3, 20, 0, 1.0),
    Point("servers, auto", "lstm", 2, 100, 0, 2.0),
    Point(LOCAL, "mlp", 4, 10, 50, 0.1),
    Point(LOCAL, "lstm", 2, 50, 0, 0.1),
)


def measured(point: Point) -> float:
    """Seconds of a step."""
    shared = {**point._asdict(), "congestion": "cubic"}
    if point.way == LOCAL:
        options = {**shared, "task": "local", "every": 50, "rounds": 2, "delay": 0, "speeds": []}
        return 1 / float(run("LocalSteps", point.rate, options)[0]["steps_per_second"])
    found = run(SYSTEM_OF.get(point.way, point.way), point.rate, {**shared, "task": "exchange", "rounds": 3})
    return float(statistics.median(seconds for worker in found for seconds in worker["seconds"]))


def main() -> None:
    codecs = {name: measure_codec(name, workers=4) for name in ("auto", "2bit")}
    table, errors = Table("way", "model", "workers", "Mbit/s", "ms", "step", "predicted", "measured", "off by"), []
    for point in POINTS:
        elements = sum(map(math.prod, MODELS[point.model]))
        job = Job(point.workers, elements, point.step_time, point.rate * 1e6 / 8, point.latency / 1000)
        predicted = next(way for way in ways(job, codecs) if way.name == point.way).seconds(job)
        seconds = measured(point)
        errors.append(predicted / seconds - 1)
        table.add_row(*map(str, point), f"{predicted:.3f}", f"{seconds:.3f}", f"{errors[-1]:+.0%}")
    Console(width=120).print(table)
    sys.exit(max(map(abs, errors)) > TOLERANCE)


if __name__ == "__main__":
    main()
