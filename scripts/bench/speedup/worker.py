"""One machine's Trainer script. It leaves all distribution to `gradkv launch --local-steps`.

    python -m scripts.bench.speedup.worker FOLDER MACHINE SEED STEP_TIME SHARE TASK

Files in FOLDER are the barriers before and after the timed part. `job.py` opens them.
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from typing import Any

from scripts.accuracy.worth.curve import Curve
from scripts.accuracy.worth.execute import load_task
from scripts.accuracy.worth.pace import Pace, describe
from scripts.accuracy.worth.run import Run
from scripts.accuracy.worth.train import evaluate, trained_weights, trainer_of
from scripts.bench.speedup.case import CURVE_POINTS, TRAINABLE_PARAMETERS

BARRIER_TIMEOUT = 900.0


class RecordedPace(Pace):
    """Records when each padded step began and ended, its batches, and the length of its round."""

    def __init__(self, seconds: float, trainer: Any) -> None:
        super().__init__(seconds, trainer)
        self.timeline: list[dict[str, Any]] = []

    def on_step_begin(self, *args: Any, **others: Any) -> None:
        self.timeline.append({"began": time.monotonic(), "cpu": time.process_time(), "round": self._round_length()})
        super().on_step_begin()

    def on_pre_optimizer_step(self, args: Any, *_: Any, **others: Any) -> None:
        super().on_pre_optimizer_step(args)
        self.timeline[-1] |= {"ended": time.monotonic(), "batches": describe(self.sizes[-1])}

    def _round_length(self) -> int | None:
        return getattr(self._of_job("local"), "sync_every", None)


def barrier(path: Path, machine: int) -> None:
    path.with_suffix(f".{machine}").touch()
    deadline = time.monotonic() + BARRIER_TIMEOUT
    while not path.exists():
        if time.monotonic() > deadline:
            raise SystemExit(f"{path} did not appear within {BARRIER_TIMEOUT:g} s: see the other machines' logs")
        time.sleep(0.02)


def main(folder: Path, machine: int, seed: int, step_time: float, share: float, name: str) -> None:
    run = Run(name, seed)
    task = load_task(run.task_module, seed)
    start = trained_weights(task)
    count = len(start)
    if count != TRAINABLE_PARAMETERS[name]:
        raise SystemExit(f"the task trains {count} parameters: update TRAINABLE_PARAMETERS, which scales the link")
    epochs = share * task.arguments.get("num_train_epochs", 1)
    barrier(folder / "loaded", machine)
    record: dict[str, Any] = {"cpu_at_start": time.process_time()}
    with trainer_of(task, run.arguments | {"seed": seed, "num_train_epochs": epochs}) as trainer:
        pace = RecordedPace(step_time, trainer)
        trainer.add_callback(pace)
        trainer.add_callback(curve := Curve(task, CURVE_POINTS))
        trainer.train()
        record |= {"ended": time.monotonic(), "cpu_at_end": time.process_time()}
        record |= {"overruns": pace.overruns, "timeline": pace.timeline}
        barrier(folder / "trained", machine)
        if machine == 0:  # all have the same model
            record |= evaluate(task, trainer, start) | {"curve": curve.evaluate(trainer)}
    (folder / f"machine{machine}.json").write_text(json.dumps(record))


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]), float(sys.argv[4]), float(sys.argv[5]), sys.argv[6])
