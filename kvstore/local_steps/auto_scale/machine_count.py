"""Counts a job's machines by their speed from round to round, and reports large changes of the scaling.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math

from kvstore.local_steps.auto_scale.division import StepSize
from kvstore.local_steps.auto_scale.rule import Scaling, count_machines, scaling_for
from kvstore.local_steps.time_split import LapTimer, TimeSplit
from kvstore.piggyback import Piggyback
from kvstore.values.dtypes import NDArray
from kvstore.wording import setting

MARKED_RATIO = 1.3
"""The ratio by which the number of machines must change to be reported."""
STEADY_ROUNDS = 2
"""The number of rounds for which such a change must last before it is reported."""


class MachineCounter(Piggyback):
    """The piggyback that counts the job's machines by speed, for `auto_scale`.

    The table has the steps that each rank took in the last round, so joins, departures and stragglers all show in it.

    Attributes:
        machines: N, the sum of the machines' speeds in the last round, with the fastest as 1.
        outer_obstacle, inner_obstacle: The reason why the outer or the inner optimizer cannot follow the rule, or None.
            The rule's parts work only together, so either reason turns it off.
        has_reported_division: Whether the last report said that the job divides its accumulation. If not, another
            report follows once it does.
    """

    def __init__(self, rank: int, slots: int, present: int, time: TimeSplit) -> None:
        """Create a table with a row for each of the job's `slots`, and start from `present` equal machines.

        `time` supplies this worker's step counts.
        """
        super().__init__("machines", (slots, 1))
        self.outer_obstacle: str | None = None
        self.inner_obstacle: str | None = None
        self.has_reported_division = False
        self._rank = rank
        self.machines = float(present)
        self._laps = LapTimer(time)
        self._reported: Scaling | str | None = None  # The last scaling or obstacle that was reported.
        self._changed_rounds = 0  # The consecutive rounds in which the scaling has differed markedly from it.

    @property
    def obstacle(self) -> str | None:
        """The reason why `auto_scale` cannot apply: `outer_obstacle`, else `inner_obstacle`, else None."""
        return self.outer_obstacle or self.inner_obstacle

    def before_round(self) -> NDArray:
        """Return the table with the number of steps that this worker has taken since the last round."""
        self.own[self._rank] = self._laps.take().own_steps
        return self.own

    def after_round(self) -> None:
        """Update `machines` from the table, unless no worker has taken a step."""
        super().after_round()
        if self.result.any():
            self.machines = count_machines(self.result.ravel().tolist())

    def after_reset(self) -> None:
        """Start a new lap of the step counter, so that the discarded steps are left out of the next count."""
        self._laps.take()

    def take_report(self, is_round: bool, own_step: StepSize, script_step: StepSize) -> str | None:
        """Return a message with the job's scaling, the first time and after a large and lasting change. Otherwise None.

        Call this in each step.

        Args:
            is_round: Whether a round has begun in this step.
            own_step: This worker's current step.
            script_step: The script's whole step.
        """
        # The current state is either the reason why `auto_scale` is off, or the upper bounds of its factors.
        current = self.obstacle or scaling_for(self.machines, sync_every=1, gain=math.inf)

        # The start of a division is always reported. Other changes must be large, and last for some rounds.
        divides = own_step != script_step and self.machines > 1
        if divides and not self.has_reported_division:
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
        self.has_reported_division = divides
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
