"""`Shortfall`: detects that a job cannot compensate for taking fewer steps than one machine would.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math

from kvstore.local_steps.auto_scale.rule import Scaling
from kvstore.wording import setting

MIN_MEAN_REACH = 0.75
"""The mean `reach` below which a job warns. Such jobs were worth as little as a quarter of their machines."""


def reach(scaling: Scaling, machines: float, parts: float) -> float:
    """Estimate how far a round moves the weights, as a share from 0 to 1 of one machine's distance on the same data.

    With fewer than 3 machines, or fewer than two for each part, it is 1.
    """
    if round(machines) < max(2 * parts, 3):  # Few steps are missing.
        return 1.0

    # Noisy updates need steps that are machines / sqrt(parts) times as long. The merge gives at most sqrt(machines).
    lengthening = scaling.lr_factor / (1 - scaling.outer_momentum) * math.sqrt(machines)
    return min(lengthening * math.sqrt(parts) / machines, 1.0)


class Shortfall:
    """Sums over the rounds how far a job falls short of one machine's progress, and words the warning.

    Attributes:
        steps: The steps of the rounds that this worker has seen.
    """

    def __init__(self) -> None:
        self.steps = 0
        self._lost_steps = 0.0

    def note_round(self, steps: int, reach: float) -> None:
        """Count a round of `steps` steps, of which the share `1 - reach` is lost."""
        self.steps += steps
        self._lost_steps += steps * (1 - reach)

    def describe(self, remaining_steps: int, obstacle: str | None) -> str | None:
        """Return a warning if the mean reach cannot attain `MIN_MEAN_REACH` in the remaining steps, or else None.

        The remaining steps are assumed to have a reach of 1. Nothing is remembered, so a repeated call repeats the
        warning.

        `obstacle` is the reason why `auto_scale` is off, if it is. The remaining steps then cannot help.
        """
        total_steps = self.steps + (0 if obstacle else remaining_steps)
        if self._lost_steps <= (1 - MIN_MEAN_REACH) * total_steps:
            return None

        remedy = (
            "Use fewer machines, or let them divide a step: its gradient accumulation with "
            f"{setting('divide_accumulation', True)}, and its batches with {setting('divide_batch', True)} if the "
            "loss is a sum over samples"
        )
        if obstacle:
            remedy = f"Use fewer machines, or let auto_scale apply: {obstacle}"

        mean_reach = 1 - self._lost_steps / self.steps
        return (
            "the model may be worse than one machine's on the same data: the job takes fewer optimizer steps, and "
            f"could scale them up to only {100 * mean_reach:.0f} % of the size that would compensate. {remedy}"
        )
