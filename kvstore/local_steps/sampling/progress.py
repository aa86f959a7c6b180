"""`ProgressPlan`: a job's progress at each step. The ledger carries it, and `plan.py` computes it.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math

import msgspec


class ProgressPlan(msgspec.Struct, frozen=True, omit_defaults=True):
    """A job's progress in samples, rising linearly from `start_samples` at step `start` to `end_samples` at `end`.

    Attributes:
        initial_steps: The number of steps that the workers who began the job would have needed. In a job that divides
            its accumulation, the number that the first machine alone would have needed.
        throughput: The samples that the job trains on in the planner's `period`.
        earlier: The plan for the steps before `start`. With a `delay`, a joiner needs it.
    """

    start: int
    start_samples: int
    end: int
    end_samples: int
    initial_steps: int
    throughput: int
    earlier: ProgressPlan | None = None

    def intervals_at(self, step: int, share: float) -> int:
        """Return how many intervals, each the fraction `share` of the job, have ended at `step`.

        Progress is measured by the fraction of `end_samples` that is trained at `step`. An interval that ends with the
        job counts only from `end` on.

        As in the Trainer, an interval is a whole number of steps, here out of `initial_steps`.
        """
        # Convert the progress to a position among the initial steps. Only the job's end reaches the last of them.
        position = self.initial_steps
        if step < self.end:
            position = min(round(self.initial_steps * self.samples_at(step) / self.end_samples), position - 1)
        interval_steps = math.ceil(share * self.initial_steps)
        return position // interval_steps

    def samples_at(self, step: int) -> float:
        """Return the samples trained at `step`, by linear interpolation.

        From `end` on, that is `end_samples`. Before `start`, it comes from the earlier plan, or is `start_samples`
        without one.
        """
        if step >= self.end:
            return self.end_samples
        if step < self.start:
            if self.earlier is None:
                return self.start_samples
            return self.earlier.samples_at(step)
        fraction = (step - self.start) / (self.end - self.start)
        return self.start_samples + fraction * (self.end_samples - self.start_samples)
