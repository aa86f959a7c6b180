"""Emulates a slower machine by padding its steps."""

from __future__ import annotations

import math
import time
from typing import Any

from transformers import TrainerCallback


class Pace(TrainerCallback):  # type: ignore[misc]  # transformers is not read by mypy
    """Sleeps until a step has taken `seconds`. Rounds follow the sleep, so it does not hide their time.

    `steps` counts this worker's own steps, and `overruns` those whose computation alone took longer than `seconds`.
    """

    def __init__(self, seconds: float) -> None:
        self.steps = 0
        self.overruns = 0
        self.began = math.inf
        self._seconds = seconds
        self._deadline = 0.0

    def on_step_begin(self, *args: Any, **others: Any) -> None:
        now = time.monotonic()
        self.began = min(self.began, now)
        self._deadline = now + self._seconds

    def on_optimizer_step(self, *args: Any, **others: Any) -> None:
        self.steps += 1
        remaining = self._deadline - time.monotonic()
        if remaining > 0:
            time.sleep(remaining)
        elif self._seconds:
            self.overruns += 1
