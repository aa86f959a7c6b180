"""Words the messages that tell the user how `auto_scale` scales the job, and decides when one is due.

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
