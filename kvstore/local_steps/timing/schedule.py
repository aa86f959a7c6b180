"""`Schedule`: the steps at which one worker's rounds begin and end.

It owns the step count, and the rounds' length, delay, balance, parts and fragments. The values that adapt follow its
`piggybacks`, which the caller sends with the rounds of fragment 0.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from kvstore.local_steps.auto_scale.direction import Direction
from kvstore.local_steps.auto_scale.machine_count import MachineCounter
from kvstore.local_steps.auto_scale.rule import Scaling, scaling_for
from kvstore.local_steps.settings import Delay, Settings, check_delay
from kvstore.local_steps.time_split import RoundTiming, TimeSplit
from kvstore.local_steps.timing.auto_length_rule import LengthRule, longest_delay
from kvstore.local_steps.timing.balance import Balancer
from kvstore.local_steps.timing.grid import Grid
from kvstore.local_steps.timing.length_agreement import AgreementPiggyback
from kvstore.piggyback import Piggyback
from kvstore.validation import wrong_parameter
from kvstore.values.work import Work

AUTO_PERIOD = 6
"""The `period` under `sync_every="auto"`, in steps. The data plans in checkpoints depend on this value."""


class Schedule:
    """Counts one worker's steps, and decides which rounds begin and end in each step.

    Attributes:
        steps: The job's step count. Under `balance`, one step of a slow worker advances it by several.
        fragments: The current number of fragments.
        auto: The piggyback that holds the rounds' length and parts, even if they are fixed.
        period: The steps over which a data plan counts throughput: a fixed `sync_every`, or about `AUTO_PERIOD`.
        is_idle: Whether the steps that are being counted are ones that only other workers train.
    """

    def __init__(self, settings: Settings, rank: int, workers: int, now: float) -> None:
        """Start at step 0 with the rounds that `settings` allow, and with a balancer if they ask for `balance`.

        `auto_scale` is off until `scale_by` is called. `now` is the time from which training is measured.
        """
        self.steps = 0
        self.fragments = settings.fragments or 1
        self.time = TimeSplit(now)
        self.is_idle = False
        self.balancer: Balancer | None = None
        self.auto_scale: MachineCounter | None = None
        self.direction: Direction | None = None
        self._delay = settings.delay

        # A fixed `sync_every` is a rule that is pinned to one length. The table `auto` is needed if times affect a
        # choice.
        pinned = None if settings.sync_every == "auto" else settings.sync_every
        rule = LengthRule(settings.delay != 0, self.fragments, settings.may_split, pinned=pinned)
        self.auto = AgreementPiggyback(rule, rank, workers, self.time)
        self.period = rule.round_up_length(AUTO_PERIOD)
        self._is_timed = self.length_adapts or (self.delay_adapts and self.max_delay > 0)

        if settings.balance:
            self.balance_by(Balancer(rank, workers, self.time))

    def balance_by(self, balancer: Balancer) -> None:
        """Let `balancer` set this worker's steps per round from now on."""
        self.balancer = self.auto.balancer = balancer
        balancer.fragments = self.fragments

    def scale_by(self, auto_scale: MachineCounter, direction: Direction) -> None:
        """Turn on `auto_scale` with these piggybacks."""
        self.auto_scale = self.auto.auto_scale = auto_scale
        self.direction = self.auto.direction = direction

    @property
    def piggybacks(self) -> list[Piggyback]:
        """The tables that the rounds have to carry, in order. Each may read the results of the earlier ones.

        The order is the balancer's `held`, the balancer, `auto_scale`, `direction` and `auto`, as far as the job has
        them. `auto` is included only if times affect a choice, or the gain adapts.
        """
        agreement_table = self.auto if self._is_timed or self.direction else None
        tables = self.balancer and self.balancer.held, self.balancer, self.auto_scale, self.direction, agreement_table
        return [table for table in tables if table is not None]

    def parts_at(self, step: int) -> float:
        """Return the number of parts into which the accumulation is divided, for the step after this step count."""
        return self.auto.agreement.parts_at(step)

    @property
    def scaling(self) -> Scaling:
        """The factors of `auto_scale` for the next step. They change nothing if it is off or cannot apply."""
        if self.auto_scale is None or self.auto_scale.obstacle:
            return Scaling()
        return scaling_for(self.auto_scale.machines, self.length, self.parts_at(self.steps), self.auto.agreement.gain)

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
        balancer = self.balancer
        if balancer is None or balancer.end is None or self.own_steps:
            return False
        return self.steps < balancer.end and not balancer.is_common_step(self.steps)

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
        if not self.auto.is_scaled and self.balancer is None:
            return None

        # The step count has already advanced, so the round that is pushed is the one that contains the previous count.
        last_step = self.steps - 1
        return Work(
            steps=own_steps,
            length=self.grid.length(last_step),
            is_scaled=self.auto.is_scaled,
            parts=self.parts_at(last_step),
            gain=self.auto.agreement.gain,
        )

    @property
    def length_adapts(self) -> bool:
        """Whether the job chooses the length of its rounds, as under `sync_every="auto"`."""
        return self.auto.rule.pinned is None

    @property
    def delay_adapts(self) -> bool:
        """Whether the job chooses its delay, as under `delay="auto"`."""
        return self._delay == "auto"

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
        if self._delay != "auto":
            return self._delay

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
        return min(self.auto.needed_delay, longest) if self.delay_adapts else longest

    def set_delay(self, delay: Delay) -> None:
        """Use a fixed delay from now on, and stop the job from splitting its model. The current value is ignored.

        Raises `ParameterError` if `delay` is invalid or "auto", or if the length is not fixed.
        """
        if delay == self._delay:
            return

        checked = check_delay(delay, self.length)
        if self.length_adapts or checked == "auto":
            allowed = "a number of steps, with a fixed sync_every; pass anything else to the constructor"
            raise wrong_parameter("LocalSteps", "delay", delay, allowed)

        self._delay = checked
        self.auto.may_split = False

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
        return self.balancer.next_step(steps, self.grid)

    def count_step(self) -> None:
        """Advance the step count by one step of this worker, and count the step for the time measurements."""
        steps = self.next_step(self.steps)
        self.time.steps += steps - self.steps
        if not self.is_idle:
            self.time.count_own_step(self.parts_at(self.steps))
        self.move_to(steps)

    def move_to(self, steps: int) -> None:
        """Set the step count, here and in the piggybacks that follow it."""
        self.steps = self.auto.job_step = steps
        if self.balancer is not None:
            self.balancer.job_step = steps

    def common_step(self) -> int:
        """Return a step count, from the current one on, that no worker skips under `balance`.

        It is the current count if there is no balancer, or if the balancer knows the job's end. Otherwise it is the
        first count, from the current one on, at which a round begins.
        """
        if self.balancer is None or self.balancer.end is not None:  # No worker skips the end of the job.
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
        if fragment and self.auto.may_split and self.auto.fragments_at(start) == 1:
            # A straggler's step can reach the split from a count at which this fragment did not exist.
            starts = False
        if not (starts or is_pending):
            return False, False

        # With `balance`, a slow worker may have no step between the end of the delay and the next round.
        is_last_chance = self.last_start(fragment, self.next_step(step)) > start
        return starts, is_last_chance or step >= start + self.delay_at(step)

    def note_round(self, flight: RoundTiming) -> None:
        """Record the times of a completed exchange, for the statistics and for the choice of the length."""
        self.time.note_round(flight)
        self.auto.note_round(flight)

    def update_fragments(self) -> bool:
        """Set `fragments` to the agreed number for the next step, and return whether it has changed.

        It changes only in a job that may split its model. A change also goes to the balancer, and discards the measured
        costs of earlier rounds.
        """
        if not self.auto.may_split:
            return False
        count = self.auto.fragments_at(self.next_step(self.steps))
        if count == self.fragments:
            return False

        self.fragments = count
        if self.balancer is not None:
            self.balancer.fragments = count
        self.auto.forget_rounds()
        return True
