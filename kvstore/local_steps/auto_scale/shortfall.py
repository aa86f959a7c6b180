"""`Shortfall`: counts whether a job takes far fewer optimizer steps than one machine would on the same data.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from kvstore.wording import setting

MIN_SHARE_OF_STEPS = 0.75
"""The mean `share_of_steps` below which a job warns."""


def share_of_steps(machines: float, parts: float) -> float:
    """Return a job's optimizer steps as a share of one machine's on the same data, if each step has so many `parts`.

    With fewer than 3 machines, or fewer than two for each part, it is 1, because the scaling makes up for that.
    """
    return 1.0 if round(machines) < max(2 * parts, 3) else parts / machines


class Shortfall:
    """Sums over the rounds how far a job falls short of one machine's steps, and words the warning.

    Attributes:
        steps: The steps of the rounds that this worker has seen.
    """

    def __init__(self) -> None:
        self.steps = 0
        self._lost_steps = 0.0

    def note_round(self, steps: int, share: float) -> None:
        """Count a round of `steps` steps, with their `share_of_steps`."""
        self.steps += steps
        self._lost_steps += steps * (1 - share)

    def describe(self, remaining_steps: int, obstacle: str | None) -> str | None:
        """Return a warning if the remaining steps cannot raise the mean share to `MIN_SHARE_OF_STEPS`, or else None.

        The remaining steps are assumed to have a share of 1. Nothing is remembered, so a repeated call repeats the
        warning.

        `obstacle` is the reason why `auto_scale` is off, if it is. The remaining steps then cannot help.
        """
        total_steps = self.steps + (0 if obstacle else remaining_steps)
        if self._lost_steps <= (1 - MIN_SHARE_OF_STEPS) * total_steps:
            return None

        remedy = (
            "Use fewer machines, or let them divide a step: its gradient accumulation with "
            f"{setting('divide_accumulation', True)}, and its batches with {setting('divide_batch', True)} if the "
            "loss is a sum over samples"
        )
        if obstacle:
            remedy = f"Use fewer machines, or let auto_scale apply: {obstacle}"

        mean_share = 1 - self._lost_steps / self.steps
        return (
            "the model may be worse than one machine's on the same data: the job takes only about "
            f"{100 * mean_share:.0f} % as many optimizer steps. {remedy}"
        )
