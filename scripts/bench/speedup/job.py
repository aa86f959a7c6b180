"""Runs and times one job under `gradkv launch --local-steps` and `gradkv join`."""

from __future__ import annotations

import json
import os
import re
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Any

import click

from scripts.accuracy.worth.typical import TYPICAL_PARAMETERS, TYPICAL_STEP_SECONDS
from scripts.bench.network import FIRST, Hosts, hosts, traffic
from scripts.bench.speedup.case import Case

ROOT = Path(__file__).resolve().parents[3]
TIMEOUT = 900.0
TIMEOUT_IN_STEPS = 2000
"""For the training itself: four times as long as one machine takes."""


def measure(case: Case, seed: int, share: float, folder: Path) -> dict[str, Any]:
    """Return the measured fields of a `Result`, for that share of the task's epochs.

    `folder` keeps each machine's log and timeline.
    """
    path = os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH"))))
    variables = {"PYTHONPATH": path, "PYTHONSAFEPATH": "1", "HF_HUB_OFFLINE": "1"}
    # Fragments, bits and the first rounds depend on seconds and parameters, which have to be the typical job's.
    timings = {"scale": TYPICAL_STEP_SECONDS / case.step_time, "parameters": TYPICAL_PARAMETERS}
    variables["KVSTORE_TIMINGS"] = json.dumps(timings)
    with (
        tempfile.TemporaryDirectory() as checkpoints,
        case.network() as network,
        hosts(network, **variables) as machines,
    ):
        job = _Job(machines, folder, [seed, case.step_time, share, case.task])
        remote = ["--remote-workers", case.machines - 1, "--host", FIRST] if case.machines > 1 else []
        job.start("launch", "--local-steps", "-n", case.machines, *remote, "--checkpoint-dir", checkpoints)
        for _ in range(case.machines - 1):
            job.start("join", job.wait("the token", job.find_token)[1])
        began, sent_before = job.open_barrier("loaded", TIMEOUT)
        kernels = _cached_kernels()
        _, sent_after = job.open_barrier("trained", TIMEOUT + TIMEOUT_IN_STEPS * case.step_time)
        job.wait("the exit", lambda: all(process.poll() == 0 for process in machines.started))
    records = [json.loads((folder / f"machine{machine}.json").read_text()) for machine in range(case.machines)]
    summary = summarize(began, records)
    summary["details"] |= {
        "sent_bytes": [after - before for before, after in zip(sent_before, sent_after, strict=True)],
        "compiled": _cached_kernels() != kernels,
        "logs": folder.name,
    }
    return summary


def summarize(began: float, records: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Start-up lasts until all machines train, and the last round begins when none does any more."""
    # A straggler's callbacks also see the steps that it skips.
    timelines = [[step for step in record["timeline"] if "ended" in step] for record in records]
    ended = max(record["ended"] for record in records)
    details = {
        "start_up": max(timeline[0]["began"] for timeline in timelines) - began,
        "last_round": ended - max(timeline[-1]["ended"] for timeline in timelines),
        "rounds": [(length, len(list(steps))) for length, steps in groupby(step["round"] for step in timelines[0])],
        "training_share": min(map(_training_share, timelines)),
        "batches": [(size, len(list(steps))) for size, steps in groupby(step["batches"] for step in timelines[0])],
        "overruns": sum(record["overruns"] for record in records),
    }
    return {
        "loss": records[0]["loss"],
        "accuracy": records[0].get("accuracy"),
        "curve": [point | {"time": point["time"] - began} for point in records[0]["curve"]],
        "steps": max(map(len, timelines)),
        "seconds": ended - began,
        "details": details,
    }


def _training_share(timeline: Sequence[dict[str, Any]]) -> float:
    """Optimizer steps, the Trainer's own work and rounds all count as lost."""
    trained = sum(step["ended"] - step["began"] for step in timeline)
    return float(trained / (timeline[-1]["ended"] - timeline[0]["began"]))


def _cached_kernels() -> dict[Path, float]:
    folder = Path(os.environ.get("NUMBA_CACHE_DIR") or ROOT / "compression")
    return {path: path.stat().st_mtime for path in folder.rglob("*.nbc")}


@dataclass(frozen=True)
class _Job:
    machines: Hosts
    folder: Path
    worker_arguments: list[object]

    def start(self, *arguments: object) -> None:
        """Run a `gradkv` command on the next machine."""
        machine = len(self.machines.started)
        worker = [sys.executable, "-m", "scripts.bench.speedup.worker", self.folder, machine, *self.worker_arguments]
        command = [sys.executable, "-m", "kvstore.server", *arguments, "--", *worker]
        with self._log(machine).open("w") as log:
            self.machines.start(machine, list(map(str, command)), stdout=log, stderr=log)

    def find_token(self) -> re.Match[str] | None:
        return re.search(r"gradkv join (\S+) ", self._log(0).read_text())

    def open_barrier(self, name: str, timeout: float) -> tuple[float, list[int]]:
        """Wait for all machines. Return the time, and the bytes that each has sent until then."""
        arrivals = [self.folder / f"{name}.{machine}" for machine in range(len(self.machines.started))]
        self.wait(f"the barrier {name!r}", lambda: all(map(Path.exists, arrivals)), timeout)
        sent = [traffic(process.pid)[1] for process in self.machines.started]
        now = time.monotonic()
        (self.folder / name).touch()
        return now, sent

    def wait(self, subject: str, condition: Callable[[], Any], timeout: float = TIMEOUT) -> Any:
        deadline = time.monotonic() + timeout
        while not (value := condition()):
            for machine, process in enumerate(self.machines.started):
                if code := process.poll():
                    raise click.ClickException(f"machine {machine} exited with code {code}: see {self._log(machine)}")
            if time.monotonic() > deadline:
                raise click.ClickException(f"waited {timeout:g} s for {subject}: see the logs in {self.folder}")
            time.sleep(0.1)
        return value

    def _log(self, machine: int) -> Path:
        return self.folder / f"machine{machine}.log"
