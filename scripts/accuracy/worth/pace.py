"""Emulates a slower machine by padding its steps."""

from __future__ import annotations

import math
import time
from typing import Any

from transformers import TrainerCallback


class Pace(TrainerCallback):  # type: ignore[misc]  # transformers is not read by mypy
    """Sleeps until a step has taken `seconds`. The optimizer and rounds follow the sleep, so their time counts.

    A step with a share of the script's accumulation gets that share of the time. `batches` has each step's number.
    `steps` counts this worker's own steps, and `overruns` those whose computation alone took longer than `seconds`.
    """

    may_skip_steps = True

    def __init__(self, seconds: float) -> None:
        self.steps = 0
        self.overruns = 0
        self.began = math.inf
        self._seconds = seconds
        self.batches: list[int] = []
        self._accumulation = 1
        self._step_began = 0.0

    def on_train_begin(self, args: Any, *_: Any, **others: Any) -> None:
        self._accumulation = args.gradient_accumulation_steps

    def on_step_begin(self, *args: Any, **others: Any) -> None:
        self._step_began = time.monotonic()
        self.began = min(self.began, self._step_began)

    def on_pre_optimizer_step(self, args: Any, *_: Any, **others: Any) -> None:
        self.steps += 1
        self.batches.append(int(args.gradient_accumulation_steps))
        remaining = self._step_began + self._seconds * self.batches[-1] / self._accumulation - time.monotonic()
        if remaining > 0:
            time.sleep(remaining)
        elif self._seconds:
            self.overruns += 1
