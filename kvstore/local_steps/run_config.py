"""`RunConfig`: the settings of a training run and the facts about its script, and the features that follow from them.

A script reveals these facts over time: it may call `share_data`, `add_interval` or `add_optimizer` after the
constructor. Each call replaces the whole value, through `Schedule.reconfigure`. No other object keeps a copy of a fact,
so none has to be updated.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

from kvstore.local_steps.auto_scale.division import INDIVISIBLE, StepSize
from kvstore.local_steps.rounds.assignment import Split
from kvstore.local_steps.settings import Settings


class Milestones(NamedTuple):
    """The steps at which the job and its epochs end, by the current plan for its shared data.

    Attributes:
        end: The job's last step, or None without a plan.
        ends_epoch: Says whether an epoch ends at a step.
        intervals_at: Counts the intervals that have passed at a step, for an interval that is a share of the job.
    """

    end: int | None = None
    ends_epoch: Callable[[int], bool] = lambda step: False
    intervals_at: Callable[[int, float], int] = lambda step, share: 0


@dataclass(frozen=True, kw_only=True)
class RunConfig:
    """Everything that decides whether one worker scales, balances, skips steps and may go on standby.

    The defaults describe a script about which nothing is known.
    """

    settings: Settings
    slots: int = 1
    """The number of workers that the job may have."""
    workers_replaceable: bool = False
    """Whether the job continues if a worker is lost."""
    split: Split = field(default_factory=Split)
    """How this worker would split its arrays into fragments."""

    outer_obstacle: str | None = None
    inner_obstacle: str | None = None
    """The reason why the outer or the inner optimizer cannot follow `auto_scale`, if there is one."""

    job_runs_loop: bool = False
    """Whether the job's data ends the script's loop, and the loop has no collectives with other workers."""
    allows_skipping: bool | None = None
    """Whether the script misses nothing at the step counts that a straggler skips. None if it has not said so."""
    intervals: frozenset[float] = frozenset()
    """The intervals at which the script acts: numbers of steps or, below 1, shares of the job."""

    script_step: StepSize = INDIVISIBLE
    """The script's step on this worker, as far as the job may divide it."""
    ends_by_data: bool = False
    """Whether the job ends after an amount of shared data, so that more machines may take fewer steps."""
    keeps_steps: bool = False
    """Whether each machine takes all of the script's steps, undivided, so that the job lacks no steps."""
    milestones: Milestones = field(default_factory=Milestones)

    @property
    def length_adapts(self) -> bool:
        """Whether the job chooses the length of its rounds, as under `sync_every="auto"`."""
        return self.settings.sync_every == "auto"

    @cached_property
    def has_auto_scale(self) -> bool:
        """Whether the settings turn `auto_scale` on, and the job may have several machines to scale to."""
        return self.settings.is_scaled and self.slots > 1

    @property
    def obstacle(self) -> str | None:
        """The reason why `auto_scale` cannot apply, or None. Its parts work only together, so either one suffices."""
        return self.outer_obstacle or self.inner_obstacle

    @property
    def is_scaled(self) -> bool:
        """Whether the job has `auto_scale`, and nothing prevents it."""
        return self.has_auto_scale and not self.obstacle

    @cached_property
    def balances(self) -> bool:
        """Whether the workers compare their speeds, so that stragglers can take fewer steps.

        If `balance` is unset, that needs an automatic round length, and a loop that a straggler can shorten.
        """
        if self.settings.balance is not None:
            return self.settings.balance
        return self.length_adapts and self.job_runs_loop and self.slots > 1

    @property
    def may_skip(self) -> bool:
        """Whether this worker may skip step counts. Setting `balance` allows it, unless the script says otherwise."""
        return self.settings.balance is not None if self.allows_skipping is None else self.allows_skipping

    @property
    def allows_standby(self) -> bool:
        """Whether a straggler may sit out whole rounds, instead of taking at least one step in each."""
        # A worker on standby pushes a whole round early, which would start the deadline for the others.
        may_idle = self.job_runs_loop and self.settings.round_deadline is None
        return may_idle and (self.length_adapts or self.settings.is_scaled)

    @property
    def shares_may_change(self) -> bool:
        """Whether this worker's share of the data depends on events: joins, losses, or the speed of the workers."""
        may_lose_workers = self.workers_replaceable or self.settings.round_deadline is not None
        return may_lose_workers or (self.balances and self.may_skip)

    def is_common_step(self, step: int) -> bool:
        """Return whether no worker may skip this step count: the end of the job, of an epoch or of an interval.

        Scripts evaluate and save at these *common steps*.
        """
        end, ends_epoch, intervals_at = self.milestones
        ends_intervals = (
            intervals_at(step, interval) > intervals_at(step - 1, interval) if interval < 1 else step % interval == 0
            for interval in self.intervals
        )
        return step == end or ends_epoch(step) or any(ends_intervals)
