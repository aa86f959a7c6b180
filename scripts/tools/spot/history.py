"""The two files between the driver and the training processes: their log, and the gate that the driver sets."""

from __future__ import annotations

import os
from collections import Counter
from pathlib import Path
from typing import Any, Literal

import msgspec

FOLDER, MACHINE = "SPOT_FOLDER", "SPOT_MACHINE"
"""The variables that give a training process the folder of these files, and its machine's number."""
type Process = tuple[int, int, int]


class Gate(msgspec.Struct):
    """What the driver tells the training processes.

    Attributes:
        epochs, settings, pretrained: of the plan.
        run: how often the job has been restarted.
        step: a process waits before this step of the job, and before later ones.
        may_finish: otherwise a process waits before `LocalSteps.finish`.
        faults: for each faulty step that was ordered so far, the machine and the kind.
    """

    epochs: int
    settings: dict[str, Any]
    pretrained: str = ""
    run: int = 0
    step: int = 0
    may_finish: bool = False
    faults: list[tuple[int, str]] = msgspec.field(default_factory=list)

    @classmethod
    def read(cls, folder: Path) -> Gate:
        return msgspec.json.decode((folder / "gate.json").read_bytes(), type=cls)

    def write(self, folder: Path) -> None:
        (folder / "gate.new").write_bytes(msgspec.json.encode(self))
        (folder / "gate.new").replace(folder / "gate.json")


class Record(msgspec.Struct, omit_defaults=True):
    """One line of the log. A process has started, waits at the gate, has taken an optimizer step, or finishes.

    Attributes:
        run: that of the gate when the process started.
        step: the job's steps before this one.
        updates: the steps in the optimizer's state, this one included.
        left_out: `LocalSteps.times_left_out`.
        values: more that a script has to say. Only `tests/whole_job` uses it, and the kind 'note'.
    """

    kind: Literal["start", "wait", "step", "finish", "note"]
    machine: int
    pid: int
    run: int
    step: int = 0
    rate: float = 0.0
    samples: list[int] = msgspec.field(default_factory=list)
    updates: int = 0
    left_out: int = 0
    values: dict[str, Any] = msgspec.field(default_factory=dict)

    @property
    def process(self) -> Process:
        return self.machine, self.run, self.pid

    def append_to(self, folder: Path) -> None:
        """One write to a file in append mode, so that the lines of several processes do not mix."""
        descriptor = os.open(folder / "log.jsonl", os.O_WRONLY | os.O_APPEND)
        os.write(descriptor, msgspec.json.encode(self) + b"\n")
        os.close(descriptor)


class History:
    """The log so far. `step` is the highest step count of the latest run; `run` is that run."""

    def __init__(self, folder: Path) -> None:
        self.records: list[Record] = []
        self.run = self.step = 0
        self.is_finishing = False
        self._samples_at: Counter[int] = Counter()
        self._path, self._offset = folder / "log.jsonl", 0
        self._path.touch()

    @property
    def samples(self) -> int:
        """About how many samples the job has trained on: steps that a restart repeats count once."""
        return self._samples_at.total()

    def update(self) -> None:
        with self._path.open("rb") as file:
            file.seek(self._offset)
            *lines, _incomplete = file.read().split(b"\n")
        for line in lines:
            self._offset += len(line) + 1
            self._add(msgspec.json.decode(line, type=Record))

    def steps_by_process(self, since: int = 0) -> list[list[Record]]:
        """Return the optimizer steps of each process, from this place of `records` on."""
        found: dict[Process, list[Record]] = {}
        for record in self.records[since:]:
            if record.kind == "step":
                found.setdefault(record.process, []).append(record)
        return list(found.values())

    def _add(self, record: Record) -> None:
        self.records.append(record)
        if record.kind == "finish":
            self.is_finishing = True
        if record.kind == "wait" and record.run == self.run:  # with `balance`, a step may count for several
            self.step = max(self.step, record.step)
        if record.kind != "step" or record.run < self.run:
            return
        if record.run > self.run:
            self.run, self.step = record.run, record.step
            self._samples_at = Counter({step: count for step, count in self._samples_at.items() if step < record.step})
        self.step = max(self.step, record.step + 1)
        self._samples_at[record.step] += len(record.samples)
