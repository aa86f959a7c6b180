"""`Schedule`: the steps at which one worker's rounds begin and end.

It owns the step count, and the rounds' length, delay, balance, parts and fragments. The values that adapt follow one
cycle: `before_round` sends this worker's `RoundReport` with a round of fragment 0, and `after_round` derives them from
the `RoundResult` that all workers receive.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from kvstore.local_steps.auto_scale.rule import Scaling, scaling_for
from kvstore.local_steps.run_config import RunConfig
from kvstore.local_steps.settings import Delay, check_delay
from kvstore.local_steps.time_split import RoundTiming, TimeSplit
from kvstore.local_steps.timing.agreement import Grid
from kvstore.local_steps.timing.auto_length_rule import LengthRule, longest_delay
from kvstore.local_steps.timing.balance import Balancer, Conditions
from kvstore.local_steps.timing.meter import WorkerMeter
from kvstore.local_steps.timing.round_report import RoundResult, ScheduleTables
from kvstore.local_steps.timing.tracker import AgreementTracker
from kvstore.piggyback import Piggyback
from kvstore.validation import wrong_parameter
from kvstore.values.work import Work

AUTO_PERIOD = 6
"""The `period` under `sync_every="auto"`, in steps. The data plans in checkpoints depend on this value."""


class Schedule:
    """Counts one worker's steps, and decides which rounds begin and end in each step.

    Attributes:
        config: The run's current configuration. Read it when it is needed, since `reconfigure` replaces it.
        steps: The job's step count. Under `balance`, one step of a slow worker advances it by several.
        fragments: The current number of fragments.
        machines: N, the sum of the machines' speeds in the last round, with the fastest as 1.
        exchange: The steps for which a round overlaps with training, if the job balances and has measured that.
        auto: Holds the rounds' length and parts, even if they are fixed.
        meter: Collects this worker's measurements for its next report.
        tables: Carry the reports and the results.
        period: The steps over which a data plan counts throughput: a fixed `sync_every`, or about `AUTO_PERIOD`.
        is_idle: Whether the steps that are being counted are ones that only other workers train.
    """

    def __init__(self, config: RunConfig, rank: int, machines: int, now: float) -> None:
        """Start at step 0, with the first rounds that `config` allows and with so many equal `machines`.

        `now` is the time from which training is measured.
        """
        settings = config.settings
        self.config = config
        self.steps = 0
        self.fragments = settings.fragments or 1
        self.machines = float(machines)
        self.exchange = 0.0
        self.is_idle = False

        self.time = TimeSplit(now)
        self.meter = WorkerMeter(self.time)
        self._balancer = Balancer(rank, config.slots, self.time)

        # A fixed `sync_every` is a rule that is pinned to one length.
        pinned = None if settings.sync_every == "auto" else settings.sync_every
        rule = LengthRule(settings.delay != 0, self.fragments, settings.may_split, pinned=pinned)
        self.auto = AgreementTracker(rule, config.has_auto_scale)
        self.period = rule.round_up_length(AUTO_PERIOD)
        self.tables = ScheduleTables(config, rank, self.is_timed, self.auto.first_agreement)

    # The configuration

    def reconfigure(self, **facts: Any) -> None:
        """Replace `config` with a copy in which these fields have new values. Nothing else changes it."""
        self.config = replace(self.config, **facts)

    def set_delay(self, delay: Delay) -> None:
        """Use a fixed delay from now on, and stop the job from splitting its model. The current value is ignored.

        Raises `ParameterError` if `delay` is invalid or "auto", or if the length is not fixed.
        """
        if delay == self.config.settings.delay:
            return

        checked = check_delay(delay, self.length)
        if self.config.length_adapts or checked == "auto":
            allowed = "a number of steps, with a fixed sync_every; pass anything else to the constructor"
            raise wrong_parameter("LocalSteps", "delay", delay, allowed)

        self.reconfigure(settings=self.config.settings.with_setting("delay", checked))

    @property
    def is_timed(self) -> bool:
        """Whether measured times decide the length of rounds, or their delay."""
        return self.config.length_adapts or (self.config.settings.delay == "auto" and self.max_delay > 0)

    @property
    def balancer(self) -> Balancer | None:
        """The balancer that sets this worker's steps per round, or None if the job does not balance."""
        return self._balancer if self.config.balances else None

    @property
    def piggybacks(self) -> list[Piggyback]:
        """The tables that the rounds of fragment 0 have to carry for this schedule."""
        return self.tables.sent_under(self.config)

    # Reports and results

    def before_round(self) -> None:
        """Write this worker's report into the tables, for the round of fragment 0 that begins."""
        agreement = self.auto.proposal(self.steps, self.config.split.seed)
        self.tables.write(self.meter.report(agreement, self.config, self.balancer, is_regular=self.is_at_round))

    def result(self) -> RoundResult:
        """Return the result of the last round whose tables were pulled. No pull may be in flight."""
        return self.tables.read(self.config, self.machines)

    def after_round(self, with_speeds: bool = True) -> None:
        """Derive this worker's steps per round, the number of machines and the next agreement from a round's result.

        A worker that starts passes `with_speeds=False`, since the speeds in a checkpoint may be other machines'.
        """
        result = self.result()
        if with_speeds and self.balancer is not None:
            self.balancer.after_round(result.speeds, self._conditions(result))
        self.machines = result.machines
        self.follow_agreement(result)

    def follow_agreement(self, result: RoundResult) -> None:
        """Advance the agreement by `result`, and keep the duration of an exchange for the next round's balancing."""
        self.auto.follow(result)
        if self.config.balances and self.config.length_adapts and result.measured_costs():
            self.exchange = self.auto.rule.overlapped_exchange(list(self.auto.costs.values()))

    def after_catch_up(self, keeps_step: bool, parts: float) -> None:
        """Restart the speed measurement of a worker that has caught up, as `Balancer.after_catch_up` describes."""
        if self.balancer is not None:
            result = self.result()
            self.balancer.after_catch_up(result.speeds, self._conditions(result), keeps_step, parts)

    def _conditions(self, result: RoundResult) -> Conditions:
        """Return the state of the job that the balancer needs, after the round of `result`."""
        return Conditions(
            is_held=result.is_held or not self.config.may_skip,
            allows_standby=self.config.allows_standby,
            exchange=self.exchange,
            fragments=self.fragments,
            steps_left=(self.config.milestones.end or 0) - self.steps,
        )

    def note_optimizer(self, rate: float, beta1: float) -> None:
        """Record the script's learning rate and beta1 in this step, for the next report.

        A job that `keeps_steps` reports no rate. Its gain then never exceeds 1, because a warm-up could pass for a low
        rate.
        """
        self.meter.note_optimizer(0.0 if self.config.keeps_steps else rate, beta1)

    def note_round(self, flight: RoundTiming) -> None:
        """Record the times of a completed exchange, for the statistics and for the choice of the length."""
        self.time.note_round(flight)
        self.meter.note_round(flight)

    # Steps and rounds

    def parts_at(self, step: int) -> float:
        """Return the number of parts into which the accumulation is divided, for the step after this step count."""
        return self.auto.agreement.parts_at(step)

    @property
    def scaling(self) -> Scaling:
        """The factors of `auto_scale` for the next step. They change nothing if it is off or cannot apply."""
        if not self.config.is_scaled:
            return Scaling()
        return scaling_for(self.machines, self.length, self.parts_at(self.steps), self.auto.agreement.gain)

    @property
    def own_steps(self) -> int:
        """The steps that this worker takes in the current round."""
        return self.length if self.balancer is None else self.balancer.own_steps(self.length)

    @property
    def stands_by(self) -> bool:
        """Whether this worker should count an idle step now, instead of returning to its training loop.

        It should if the balancer gives it no steps in this round, the job's end is known and still ahead, and the
        current count is not a common step.
        """
        end = self.config.milestones.end
        if end is None or self.own_steps:
            return False
        return self.steps < end and not self.config.is_common_step(self.steps)

    @contextmanager
    def idling(self) -> Iterator[None]:
        """Count the steps within this context as idle ones, which only other workers train."""
        was_idle = self.is_idle
        self.is_idle = True
        try:
            yield
        finally:
            self.is_idle = was_idle

    def work(self, own_steps: int) -> Work | None:
        """Return the description that the servers get with a pseudo-gradient of `own_steps` steps that is pushed now.

        It is None without `auto_scale` and `balance`, and then all workers count equally.
        """
        if not self.config.is_scaled and self.balancer is None:
            return None

        # The step count has already advanced, so the round that is pushed is the one that contains the previous count.
        last_step = self.steps - 1
        return Work(
            steps=own_steps,
            length=self.grid.length(last_step),
            is_scaled=self.config.is_scaled,
            parts=self.parts_at(last_step),
            gain=self.auto.agreement.gain,
        )

    @property
    def grid(self) -> Grid:
        """The steps at which the rounds of fragment 0 begin. The next one is certain, but later ones may still move."""
        return self.auto.agreement.grid

    @property
    def length(self) -> int:
        """The number of steps in the current round."""
        return self.grid.length(self.steps)

    @property
    def is_at_round(self) -> bool:
        """Whether a round of fragment 0 has begun in the last step."""
        return self.grid.last_start(self.steps) == self.steps

    @property
    def max_delay(self) -> int:
        """The longest delay, in steps, that the current round may have."""
        return self.max_delay_at(self.steps)

    def max_delay_at(self, step: int) -> int:
        """Return the longest delay, in steps, of the last round that begins at or before `step`.

        A fixed delay is returned as it is. Otherwise it is a third of the shorter of this round and the preceding one,
        so it never exceeds what the data plan has assumed. The first round is exempt from the second limit, since it
        comes early even if the exchange needs many steps.
        """
        delay = self.config.settings.delay
        if delay != "auto":
            return delay

        grid = self.grid
        start = grid.last_start(step)
        preceding = grid.length(start - 1)
        length = grid.length(start)

        # The first round begins after exactly one round's length from step 0.
        is_first = start == preceding
        return longest_delay(length if is_first else min(preceding, length))

    def delay_at(self, step: int) -> int:
        """Return the delay, in steps, of the round at `step`: the fixed one, or what the link needs up to the limit."""
        longest = self.max_delay_at(step)
        return min(self.auto.needed_delay, longest) if self.config.settings.delay == "auto" else longest

    @property
    def rounds_synchronize_all(self) -> bool:
        """Whether all workers have the same weights after a round's first step: with no delay and one fragment."""
        return self.max_delay == 0 and self.fragments == 1

    def next_step(self, steps: int) -> int:
        """Return the step count after one more step of this worker, without advancing it.

        That is `steps + 1`, unless the balancer lets a slow worker skip counts. Idle steps always count one by one.
        """
        if self.balancer is None or self.is_idle:
            return steps + 1
        return self.balancer.next_step(steps, self.grid, self.config.is_common_step)

    def count_step(self) -> None:
        """Advance the step count by one step of this worker, and count the step for the time measurements."""
        steps = self.next_step(self.steps)
        self.time.count_step(steps - self.steps, None if self.is_idle else self.parts_at(self.steps))
        self.steps = steps

    def move_to(self, steps: int) -> None:
        """Set the step count, without counting the steps in between as this worker's."""
        self.steps = steps

    def common_step(self) -> int:
        """Return a step count, from the current one on, that no worker skips under `balance`.

        It is the current count if there is no balancer, or if the job's end is known. Otherwise it is the
        first count, from the current one on, at which a round begins.
        """
        if self.balancer is None or self.config.milestones.end is not None:  # No worker skips the job's end.
            return self.steps
        return self.grid.next_start(self.steps - 1)

    def last_start(self, fragment: int, step: int) -> int:
        """Return the last step count, up to `step`, at which a round of this fragment begins.

        The fragments are staggered: fragment `i` begins `i * length // fragments` steps after fragment 0.
        """
        grid = self.grid

        def within_round_of(step: int) -> int:
            """Return the step count at which the fragment's round begins, within fragment 0's round around `step`."""
            return grid.last_start(step) + fragment * grid.length(step) // self.fragments

        # If the fragment's turn in this round is still to come, its last start was in the previous round.
        start = within_round_of(step)
        return start if start <= step else within_round_of(grid.last_start(step) - 1)

    def due(self, fragment: int, is_pending: bool) -> tuple[bool, bool]:
        """Return whether a round of this fragment begins in the next step, and whether one ends in it.

        A round can end only if it `is_pending` or begins in that step. It ends once its delay has passed, or at this
        worker's last step before the fragment's next round.
        """
        step = self.next_step(self.steps)
        start = self.last_start(fragment, step)

        # With `balance`, a step may pass over the count at which a round begins.
        starts = start > self.steps
        if fragment and self.config.settings.may_split and self.auto.fragments_at(start) == 1:
            # A straggler's step can reach the split from a count at which this fragment did not exist.
            starts = False
        if not (starts or is_pending):
            return False, False

        # With `balance`, a slow worker may have no step between the end of the delay and the next round.
        is_last_chance = self.last_start(fragment, self.next_step(step)) > start
        return starts, is_last_chance or step >= start + self.delay_at(step)

    def update_fragments(self) -> bool:
        """Set `fragments` to the agreed number for the next step, and return whether it has changed.

        It changes only in a job that may split its model. A change discards the measured costs of earlier rounds.
        """
        if not self.config.settings.may_split:
            return False
        count = self.auto.fragments_at(self.next_step(self.steps))
        if count == self.fragments:
            return False

        self.fragments = count
        self.meter.forget_rounds()
        self.auto.forget_rounds()
        return True
