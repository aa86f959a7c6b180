"""One worker's part in `auto_scale`: it follows N from round to round, and reports marked changes. Pure."""

from __future__ import annotations

from kvstore.local_steps.scaling import Scaling, count_machines, scaling_for
from kvstore.local_steps.time_split import LapTimer, TimeSplit
from kvstore.piggyback import Piggyback
from kvstore.values.dtypes import NDArray
from kvstore.wording import setting

MARKED_RATIO = 1.3
MARKED_MOMENTUM = 0.15
STEADY_ROUNDS = 2
"""A change of N by that ratio, or of the momentum by that much, is reported once it has lasted so many rounds."""


class AutoScale(Piggyback):
    """The table has the steps that each rank took in the last round, so joins, leaves and stragglers all show in it.

    Attributes:
        outer_obstacle, inner_obstacle: why the outer or the inner optimizer cannot follow the rule, or None. Its parts
            only work together, so either turns it off.
    """

    def __init__(self, rank: int, slots: int, present: int, time: TimeSplit) -> None:
        super().__init__("machines", (slots, 1))
        self.outer_obstacle: str | None = None
        self.inner_obstacle: str | None = None
        self._rank = rank
        self._machines = float(present)
        self._laps = LapTimer(time)
        self._reported: Scaling | str | None = None
        self._changed_rounds = 0

    @property
    def obstacle(self) -> str | None:
        return self.outer_obstacle or self.inner_obstacle

    def scaling(self, sync_every: int) -> Scaling:
        if self.obstacle:
            return Scaling()
        return scaling_for(self._machines, sync_every)

    def before_round(self) -> NDArray:
        self.own[self._rank] = self._laps.take().own_steps
        return self.own

    def after_round(self) -> None:
        super().after_round()
        if self.result.any():
            self._machines = count_machines(self.result[:, 0].tolist())

    def after_reset(self) -> None:
        self._laps.take()

    def take_report(self, sync_every: int, is_round: bool) -> str | None:
        """Return what the job applies, the first time and after a marked change. Call it in each step."""
        current = self.obstacle or self.scaling(sync_every)
        if isinstance(current, Scaling) and isinstance(self._reported, Scaling):
            if not _differ_markedly(current, self._reported):
                self._changed_rounds = 0
            elif is_round:
                self._changed_rounds += 1
            if self._changed_rounds < STEADY_ROUNDS:
                return None
        elif current == self._reported:
            return None
        self._reported, self._changed_rounds = current, 0
        return _describe(current)


def _differ_markedly(one: Scaling, other: Scaling) -> bool:
    fewer, more = sorted((one.machines, other.machines))
    if fewer == 1 < more:
        return True
    return more >= MARKED_RATIO * fewer or abs(one.outer_momentum - other.outer_momentum) >= MARKED_MOMENTUM


def _describe(scaling: Scaling | str) -> str:
    if isinstance(scaling, str):
        return f"auto_scale is off, so added machines gain less: {scaling}"
    if scaling.machines == 1:
        return "auto_scale for 1 machine: the optimizer's settings apply unchanged"
    return (
        f"auto_scale for {scaling.machines:.3g} machines, counted by speed: learning rate x {scaling.lr_factor:.2f}, "
        f"Adam's beta1 to the power {scaling.beta1_power}, outer momentum {scaling.outer_momentum:.2f}. Keep the "
        f"learning rate that suits one machine, or set {setting('auto_scale', False)}"
    )
