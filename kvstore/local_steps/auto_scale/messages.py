"""The messages of `auto_scale`: how it scales the job, and whether the job takes far fewer steps than one machine.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math

from kvstore.local_steps.auto_scale.division import StepSize
from kvstore.local_steps.auto_scale.rule import Scaling, scaling_for
from kvstore.wording import setting

MARKED_RATIO = 1.3
"""The ratio by which the number of machines must change to be reported."""
STEADY_ROUNDS = 2
"""The number of rounds for which such a change must last before it is reported."""
MIN_SHARE_OF_STEPS = 0.75
"""The mean `share_of_steps` below which a job warns."""


class ScalingMessages:
    """Remembers which scaling the user was last told about, so that only large and lasting changes are reported."""

    def __init__(self) -> None:
        self._reported: Scaling | str | None = None  # The last scaling or obstacle that was reported.
        self._changed_rounds = 0  # The consecutive rounds in which the scaling has differed markedly from it.
        self._has_reported_division = False  # If not, another report follows once the job divides its accumulation.

    def take(
        self, machines: float, obstacle: str | None, is_round: bool, own_step: StepSize, script_step: StepSize
    ) -> str | None:
        """Return a message with the job's scaling, the first time and after a large and lasting change. Otherwise None.

        Call this in each step.

        Args:
            machines: N, the sum of the machines' speeds.
            obstacle: The reason why `auto_scale` cannot apply, or None.
            is_round: Whether a round has begun in this step.
            own_step: This worker's current step.
            script_step: The script's whole step.
        """
        # The current state is either the reason why `auto_scale` is off, or the upper bounds of its factors.
        current = obstacle or scaling_for(machines, sync_every=1, gain=math.inf)

        # The start of a division is always reported. Other changes must be large, and last for some rounds.
        divides = own_step != script_step and machines > 1
        if divides and not self._has_reported_division:
            self._reported = None
        if isinstance(current, Scaling) and isinstance(self._reported, Scaling):
            if not _differ_markedly(current, self._reported):
                self._changed_rounds = 0
            elif is_round:
                self._changed_rounds += 1
            if self._changed_rounds < STEADY_ROUNDS:
                return None
        elif current == self._reported:
            return None

        # A job that begins with one machine has nothing to report.
        begins_alone = self._reported is None and isinstance(current, Scaling) and current.machines == 1
        self._reported = current
        self._changed_rounds = 0
        self._has_reported_division = divides
        return None if begins_alone else _describe(current, own_step, script_step)


def _differ_markedly(first: Scaling, second: Scaling) -> bool:
    """Return whether only one of two scalings has a single machine, or their machines differ by `MARKED_RATIO`."""
    fewer, more = sorted((first.machines, second.machines))
    return fewer == 1 < more or more >= MARKED_RATIO * fewer


def _describe(scaling: Scaling | str, own_step: StepSize, script_step: StepSize) -> str:
    """Return the message that explains a scaling to the user. A string is the reason why `auto_scale` is off."""
    if isinstance(scaling, str):
        return f"auto_scale is off, so added machines gain less: {scaling}"
    if scaling.machines == 1:
        return "auto_scale for 1 machine: the optimizer's settings apply unchanged"

    # Show decimals unless the count is a whole number of at least 2, to within one decimal.
    heading = f"auto_scale for {scaling.machines:.0f} machines, counted by speed"
    if scaling.machines < 1.5 or round(scaling.machines, 1) % 1:
        heading = f"auto_scale for unequal machines, together {scaling.machines:.3g} times as fast as the fastest"

    if own_step != script_step:
        return f"{heading}: {_describe_division(own_step, script_step)}"

    return (
        f"{heading}: learning rate up to x {scaling.lr_factor:.2f}, Adam's beta1 to the power {scaling.beta1_power}, "
        f"outer momentum up to {scaling.outer_momentum:.2f}. Keep the learning rate that suits one machine, or set "
        f"{setting('auto_scale', False)}"
    )


def _describe_division(own: StepSize, script: StepSize) -> str:
    """Return the sentences that tell the user which part of the `script`'s step is each machine's `own` step."""
    if own.batch_units == script.batch_units:
        return (
            f"they divide the accumulation of {script.batches} batches, and each takes an optimizer step after "
            f"{own.batches} of them. The job adapts the learning rate, so keep the settings that suit one machine, or "
            f"set {setting('divide_accumulation', False)}"
        )
    return (
        f"they divide the step of {script.batches} x {script.batch_units} samples (accumulation x batch size), and "
        f"each takes an optimizer step after {own.batches} x {own.batch_units}. The job adapts the learning rate, so "
        "keep the settings that suit one machine. If the samples of a batch must stay together, set "
        f"{setting('divide_batch', False)}"
    )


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
