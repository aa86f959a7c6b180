"""What it costs a job to show itself while nobody looks, relative to what else its processes do.

    PYTHONPATH=. python scripts/bench/overhead/observing.py

The difference between two runs would drown in noise, so each part is timed alone, many times. What happens in every
round is compared with encoding the round's gradients, which is the least that a round takes. What happens once a
second is compared with a second.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from typing import Any

import numpy as np

from kvstore.compression.policy import CompressionPolicy
from kvstore.config import Config
from kvstore.distributed.key import DistKey
from kvstore.distributed.pushes import DensePush, push_parts
from kvstore.distributed.report import Reporter
from kvstore.distributed.worker import WorkerStateMachine
from kvstore.network.messages import ProcessStatus, Status
from kvstore.network.report import Report
from kvstore.runtime.member import Member
from kvstore.runtime.trace import Timer
from kvstore.server.measure.codecs import resnet50
from kvstore.server.observe.history import JobHistory
from kvstore.server.observe.progress import ProgressReporter
from kvstore.shared_types import Role
from kvstore.values.arrays import describe
from kvstore.values.participation import Participation
from kvstore.values.progress import LoggedMetrics

BAR = 0.005
WORKERS = 1000
"""Of the job whose scheduler is measured: more than most have."""


def seconds(call: Callable[[], object], repeats: int) -> float:
    """Return what one call takes, at its fastest of `repeats`."""
    taken = []
    for _ in range(repeats):
        started = time.perf_counter()
        call()
        taken.append(time.perf_counter() - started)
    return min(taken)


def round_of(keys: list[DistKey], gradients: list[np.ndarray[Any, Any]], policy: CompressionPolicy) -> None:
    prepared = [
        DensePush(
            key, key.encoder.prepare(gradient, policy.params_for(key.key, key.elements, key.dtype), key.round + 1)
        )
        for key, gradient in zip(keys, gradients, strict=True)
    ]
    for _ in push_parts(prepared, None, 0):
        pass


def per_round(keys: list[DistKey], gradients: list[np.ndarray[Any, Any]]) -> float:
    """Return the seconds that a worker and its servers spend in each round on counting, beyond what `stats` counts."""

    pairs = zip(keys, gradients, strict=True)
    weighed = [(key.encoder.sent, gradient.reshape(-1), key.encoder.residual) for key, gradient in pairs]
    chunks = [key for key in keys for _ in key.chunks]
    timer: Timer | None = None

    def weigh(round: int) -> None:
        for sent, gradient, residual in weighed:
            sent.weigh(gradient, residual, round)

    def count() -> None:
        for key in chunks:
            key.sent_as["eden"] = key.sent_as.get("eden", 0) + 1
            for _ in range(3):  # it is sent, decoded and summed
                assert timer is None

    return seconds(lambda: weigh(64), 20) / 64 + seconds(lambda: weigh(65), 20) + seconds(count, 20)


def follow(latest: Report | None) -> float:
    """Return the seconds that the scheduler's process takes to follow a job for a second."""
    history, progress = JobHistory(), ProgressReporter()
    processes = [ProcessStatus(Role.WORKER, rank, "active", 0.5, "", "host", 1, latest) for rank in range(WORKERS)]
    about = {"sequence": 0, "role": Role.SCHEDULER, "rank": 0, "job": "", "num_workers": WORKERS, "num_servers": 1}

    def look() -> None:
        history.add(Status(**about, processes=list(processes)), time.monotonic())  # type: ignore[arg-type]
        progress.lines(history)

    return seconds(look, 50)


def main() -> int:
    gradients = resnet50()
    policy = CompressionPolicy.parse({"type": "auto"})
    keys = [DistKey(f"layer{n}", describe(g, n), 262_144, 1, rank=0) for n, g in enumerate(gradients)]
    encoding = seconds(lambda: round_of(keys, gradients, policy), 5)
    share = per_round(keys, gradients) / encoding
    machine = WorkerStateMachine(Config(), Member(Config(), Role.WORKER, scheduler="tcp://127.0.0.1:1"))

    def report() -> Report | None:
        return Reporter(lambda: keys, LoggedMetrics(), machine, Participation())()

    once = seconds(report, 50)
    print(f"ResNet-50, {len(keys)} keys: encoding a round takes {1e3 * encoding:.1f} ms")
    print(f"in each round                  {share:8.3%} of that")
    print(f"a worker's report, each second {once:8.3%} of the time")
    print(f"scheduler, {WORKERS} workers         {follow(report() or Report()):8.3%} of the time of its own process")
    verdict = "ok" if share + once <= BAR else "ABOVE THE BAR"
    print(f"a worker in all                {share + once:8.3%}, bar {BAR:.1%}: {verdict}")
    return int(share + once > BAR)


if __name__ == "__main__":
    sys.exit(main())
