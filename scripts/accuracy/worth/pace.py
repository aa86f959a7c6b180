"""Emulates a slower machine by padding its steps."""

from __future__ import annotations

import math
import time
from typing import Any

from transformers import TrainerCallback

from kvstore.local_steps.auto_scale.division import StepSize
from kvstore.local_steps.timing.source import share_of_time
from kvstore.timings import PASS_FLOOR_SECONDS
from scripts.accuracy.worth.typical import TYPICAL_STEP_SECONDS


class Pace(TrainerCallback):  # type: ignore[misc]  # transformers is not read by mypy
    """Sleeps until a step has taken `seconds`. The optimizer and rounds follow the sleep, so their time counts.

    A part of the script's step gets the share of the time that it has in the typical job, whose passes take at least
    `floor` seconds. `sizes` has the size of each of this worker's steps, and `overruns` counts those whose computation
    alone took longer than their share.
    """

    may_skip_steps = True

    def __init__(self, seconds: float, trainer: Any, floor: float = PASS_FLOOR_SECONDS) -> None:
        self.sizes: list[StepSize] = []
        self.overruns = 0
        self.began = math.inf
        self._seconds = seconds
        self._trainer = trainer
        self._floor = floor
        self._whole = StepSize()
        self._step_began = 0.0

    @property
    def efficiency(self) -> float:
        """The emulated samples per second so far, as a share of those in the script's whole steps."""
        return sum(size.units for size in self.sizes) / self._whole.units / sum(map(self._share_of_time, self.sizes))

    def on_train_begin(self, args: Any, *_: Any, **others: Any) -> None:
        self._whole = StepSize(args.gradient_accumulation_steps, args.per_device_train_batch_size)

    def on_step_begin(self, *args: Any, **others: Any) -> None:
        self._step_began = time.monotonic()
        self.began = min(self.began, self._step_began)

    def on_pre_optimizer_step(self, args: Any, *_: Any, **others: Any) -> None:
        # gradkv's loader has the size of the current batches, except that GRPO's batches span several steps.
        whole_size = self._whole.batch_units
        batch_size = getattr(self._of_job("loader"), "batch_size", None) or whole_size
        self.sizes.append(StepSize(args.gradient_accumulation_steps, min(batch_size, whole_size)))

        remaining = self._step_began + self._seconds * self._share_of_time(self.sizes[-1]) - time.monotonic()
        if remaining > 0:
            time.sleep(remaining)
        elif self._seconds:
            self.overruns += 1

    def _of_job(self, name: str) -> Any:
        """Return this attribute of gradkv's callback, or None if the Trainer runs without one."""
        attached = (one for one in self._trainer.callback_handler.callbacks if getattr(one, "local", None) is not None)
        return getattr(next(attached, None), name, None)

    def _share_of_time(self, size: StepSize) -> float:
        return share_of_time(TYPICAL_STEP_SECONDS, self._whole, size, self._floor)


def describe(size: StepSize) -> str:
    """Return a step's batches and their size, as in '4x2'."""
    return f"{size.batches}x{size.batch_units}"
