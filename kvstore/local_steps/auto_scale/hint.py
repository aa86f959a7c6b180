"""`DivisionHint`: tells the author of a training loop what `divide_accumulation=True` would gain.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from kvstore.local_steps.auto_scale.division import StepSize, parts_for
from kvstore.local_steps.auto_scale.machine_count import MachineCounter
from kvstore.local_steps.settings import Settings


class DivisionHint:
    """Suggests `divide_accumulation=True` once, to a job whose machines could then take more optimizer steps.

    It is silent in a job that would refuse the argument. `ends_by_data` says that the job's length is given in epochs.
    """

    def __init__(self, settings: Settings, ends_by_data: bool) -> None:
        """Make the hint due only if `settings` would allow `divide_accumulation=True`."""
        self._is_due = replace(settings, divide_accumulation=True).is_scaled
        self._ends_by_data = ends_by_data

    def take(self, accumulations: Collection[int], auto_scale: MachineCounter | None) -> str | None:
        """Return the hint the first time that dividing would give more than one part, and otherwise None.

        There is no hint if the settings rule out a division, the smallest accumulation is below 2, or `auto_scale` has
        an obstacle.

        `accumulations` has the batches per step of each worker in the last round, with 0 for a worker that opts out.
        """
        accumulation = min(accumulations, default=0)
        if not self._is_due or accumulation < 2 or (auto_scale is not None and auto_scale.obstacle):
            return None

        # Find the parts with which a job that divides its accumulation would begin.
        machines = len(accumulations) if auto_scale is None else min(auto_scale.machines, len(accumulations))
        parts = parts_for(machines, StepSize(accumulation))
        if parts == 1:
            return None

        self._is_due = False
        text = (
            f"with share_data(..., divide_accumulation=True), these {len(accumulations)} machines would take up to "
            f"{parts:.3g} times as many optimizer steps on the same data, by accumulating "
            f"{round(accumulation / parts)} of {accumulation} batches. The loop must then step after "
            "loader.accumulation_steps batches, as accelerator.accumulate does, and run until the loader ends. "
        )
        if auto_scale is None:  # Such a job has not looked at its optimizer.
            text += "This turns on auto_scale, which needs Adam or AdamW. "
        if not self._ends_by_data:
            text += "`steps` then stands for the data that one machine reads in that many steps. "
        return text + "Pass divide_accumulation=False to hide this message"
