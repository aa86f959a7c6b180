"""One job on two machines, each of which is a directory and a process tree on this host.

The second machine joins the running job. Then the first is pre-empted, and its next launch resumes with both.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import socket
import subprocess
import time
from collections import Counter
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import psutil

from scripts.tools.unchanged.tools import EPOCHS, RECORDS, Tool

JOIN_AT, PREEMPT_AT, NO_LIMIT = 20, 64, 1 << 30
PROBE = Path(__file__).with_name("probe")
STUCK = 300.0
"""Seconds without output or steps after which a run is given up."""
MOST_REPEATED = 0.25
"""The share of extra samples: steps after the last checkpoint, a joiner's first step, and those that fill the end."""
_JOINED = "gradkv: worker 1 begins to train"
_NO_TELEMETRY = dict.fromkeys(
    ("HF_HUB_DISABLE_TELEMETRY", "AXOLOTL_DO_NOT_TRACK", "UNSLOTH_DISABLE_STATISTICS", "DO_NOT_TRACK"), "1"
)


class Machine:
    def __init__(self, tool: Tool, python: Path, folder: Path) -> None:
        self.folder = folder
        self._process: subprocess.Popen[bytes] | None = None
        self._environment = os.environ | _NO_TELEMETRY
        self._environment |= {
            "PATH": f"{python.parent}{os.pathsep}{os.environ['PATH']}",
            "PYTHONPATH": str(PROBE),
            "KVSTORE_STATE_DIR": str(folder / "state"),
            "HF_DATASETS_CACHE": str(folder / "datasets"),
            "HF_UPDATE_DOWNLOAD_COUNTS": "0",
            "OMP_NUM_THREADS": "1",
            **tool.variables,
        }
        folder.mkdir()
        for name, text in {**tool.files, "output.txt": "", "steps.jsonl": ""}.items():
            (folder / name).write_text(text)

    def start(self, command: str) -> None:
        with (self.folder / "output.txt").open("a") as output:
            self._process = subprocess.Popen(
                shlex.split(command), cwd=self.folder, env=self._environment, stdout=output, stderr=output
            )

    def processes(self) -> list[psutil.Process]:
        if self._process is None or self.exit_code is not None:
            return []
        root = psutil.Process(self._process.pid)
        return [root, *root.children(recursive=True)]

    def preempt(self) -> None:
        for process in self.processes():
            with suppress(psutil.NoSuchProcess):
                process.terminate()

    def close(self) -> None:
        for process in self.processes():
            with suppress(psutil.NoSuchProcess):
                process.kill()
        if self._process is not None:
            self._process.wait()

    @property
    def exit_code(self) -> int | None:
        return None if self._process is None else self._process.poll()

    @property
    def output(self) -> str:
        return (self.folder / "output.txt").read_text(errors="replace")

    @property
    def runs(self) -> list[list[dict[str, Any]]]:
        """The steps of each training process, in order."""
        by_process: dict[int, list[dict[str, Any]]] = {}
        for line in (self.folder / "steps.jsonl").read_text().split("\n")[:-1]:
            step = json.loads(line)
            by_process.setdefault(step["pid"], []).append(step)
        return list(by_process.values())

    def has_reached(self, step: int) -> bool:
        runs = self.runs
        return bool(runs) and runs[-1][-1]["step"] >= step


def run(tool: Tool, python: Path, folder: Path) -> str:
    """Return a summary. Raises RuntimeError, with both machines' output, if the job or its result is wrong."""
    with (
        closing(Machine(tool, python, folder / "first")) as first,
        closing(Machine(tool, python, folder / "other")) as other,
    ):
        try:
            for machine in (first, other):
                machine.start(tool.prepare)
                wait_for_success(machine)
            _train(tool, first, other)
            summary = _check(tool, first, other)
            other.start(tool.load)
            wait_for_success(other)
        except RuntimeError as error:
            raise RuntimeError(f"{folder}: {error}\n{first.output[-6000:]}\n-----\n{other.output[-6000:]}") from None
    return summary


def _train(tool: Tool, first: Machine, other: Machine) -> None:
    def hold_at(step: int) -> None:
        (first.folder / "gate").write_text(str(step))
        (first.folder / "gate").replace(first.folder.with_name("gate"))

    options = f"-n 1 --max-workers 8 --host 127.0.0.1:{free_port()} --checkpoint-dir saved"
    launch = f"gradkv launch --local-steps {options} -- {tool.train}"
    hold_at(JOIN_AT)
    first.start(launch)
    token = wait(lambda: re.search(r"gradkv join (\S+) --", first.output), first)[1]
    # A worker that is ready before worker 0 begins with the job, and so would not test a join.
    wait(lambda: first.runs, first)
    other.start(f"gradkv join {token} -- {tool.train}")
    wait(lambda: first.has_reached(JOIN_AT) and other.runs, first, other)

    hold_at(PREEMPT_AT)
    # A slower machine may skip that step, and wait in the next round for the one that is held.
    wait(lambda: first.has_reached(PREEMPT_AT) or other.has_reached(PREEMPT_AT), first, other)
    wait(lambda: _JOINED in first.output, first, other)  # the first machine learns of it by a heartbeat
    first.preempt()
    wait(lambda: first.exit_code is not None, other)

    hold_at(PREEMPT_AT + JOIN_AT)
    first.start(launch)
    wait(lambda: len(first.runs) == len(other.runs) == 2, first, other)
    hold_at(NO_LIMIT)
    wait_for_success(first)
    wait_for_success(other)


def _check(tool: Tool, first: Machine, other: Machine) -> str:
    counts: Counter[int] = Counter()
    for steps in first.runs + other.runs:
        for step in steps:
            counts.update({int(number) for number in re.findall(r"record (\d+)", step["text"])})
    epochs, fewest = counts.total() / RECORDS, min(counts[number] for number in range(RECORDS))
    resumed_at = first.runs[1][0]["step"]
    joiner_steps = [len(steps) for steps in other.runs]
    models = {next((machine.folder / "out").glob(tool.weights)).read_bytes() for machine in (first, other)}
    reports = [machine.output.count("gradkv: attached LocalStepsCallback") for machine in (first, other)]
    story = rf"{_JOINED}.*gradkv: the job has succeeded[^\n]* of the samples, worker 1 on"
    is_told = all(re.search(story, machine.output, re.DOTALL) for machine in (first, other))
    # The first step of the resumed run is recorded before it trains, so its optimizer state is the checkpoint's.
    probed = [first.runs[1][0], first.runs[1][-1], other.runs[1][-1]]
    quantized = [(step["has_4bit_weights"], step["has_8bit_state"]) for step in probed]
    for is_wrong, text in (
        (tool.is_quantized and not all(map(all, quantized)), f"4-bit weights and 8-bit optimizer state: {quantized}"),
        (not is_told, "a machine did not report the joiner's start, or the shares of the samples"),
        (len(models) > 1, "the machines saved different models"),
        (fewest < EPOCHS, f"a record was seen only {fewest} times"),
        (epochs > EPOCHS * (1 + MOST_REPEATED), f"the data was seen {epochs:.2f} times"),
        (resumed_at <= JOIN_AT, f"the job resumed at step {resumed_at}"),
        (min(joiner_steps) < 10, f"the joiner took {joiner_steps} steps"),
        (reports != [2, 2], f"the machines reported the callback {reports} times"),
    ):
        if is_wrong:
            raise RuntimeError(text)
    return f"one model, {epochs:.2f} epochs, resumed at step {resumed_at}, {sum(joiner_steps)} steps by the joiner"


def wait(condition: Callable[[], Any], *running: Machine) -> Any:
    """Return the first true result. The machines must not exit before it."""
    progress, deadline = None, 0.0
    while True:
        codes = [machine.exit_code for machine in running]
        if result := condition():
            return result
        if any(code is not None for code in codes):
            raise RuntimeError(f"a command has ended early; the exit codes are {codes}")
        sizes = [(each.folder / name).stat().st_size for each in running for name in ("output.txt", "steps.jsonl")]
        if sizes != progress:
            progress, deadline = sizes, time.monotonic() + STUCK
        elif time.monotonic() > deadline:
            raise RuntimeError(f"no progress for {STUCK:g} s")
        time.sleep(0.2)


def wait_for_success(machine: Machine) -> None:
    wait(lambda: machine.exit_code == 0, machine)


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])
