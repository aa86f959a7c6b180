"""`Schedule`: the steps at which one worker's rounds begin and end. Pure.

It owns the step count, and the rounds' length, delay, balance and fragments. Those that adapt follow two piggybacks,
`balancer` and `auto`, which the caller sends with the rounds of fragment 0.
"""

from __future__ import annotations

from kvstore.local_steps.auto_length import AutoLength, LengthRule
from kvstore.local_steps.balance import Balancer
from kvstore.local_steps.grid import Grid
from kvstore.local_steps.overlap import AutoDelay, longest_delay
from kvstore.local_steps.settings import Delay, Timing, check_delay
from kvstore.local_steps.time_split import Flight, TimeSplit
from kvstore.validation import wrong_parameter


class Schedule:
    """Attributes:
        fragments: their current number.
        auto: the piggyback that adapts the rounds, if a setting is "auto".
        first_length: that of a new job's first round.
    """  # fmt: skip

    def __init__(self, timing: Timing, rank: int, workers: int, now: float) -> None:
        self.steps = 0
        self.fragments = timing.fragments
        self.time = TimeSplit(now)
        self.balancer = Balancer(rank, workers, self.time) if timing.balance else None
        self.auto: AutoLength | AutoDelay | None = None
        self._delay = timing.delay
        if timing.sync_every == "auto":
            rule = LengthRule(timing.delay != 0, timing.fragments, timing.may_split, timing.balance)
            self.auto = AutoLength(rule, rank, workers, self.time)
            self.first_length = rule.first().after
        else:
            self.first_length = timing.sync_every
            if timing.delay == "auto" and self.max_delay > 0:
                self.auto = AutoDelay(timing.sync_every, rank, workers, self.time, timing.may_split)

    @property
    def length_adapts(self) -> bool:
        return isinstance(self.auto, AutoLength)

    @property
    def grid(self) -> Grid:
        """The rounds of fragment 0. The next one is certain; later ones may still move."""
        if isinstance(self.auto, AutoLength):
            return self.auto.agreement.grid
        return Grid.regular(self.first_length)

    @property
    def length(self) -> int:
        return self.grid.length(self.steps)

    @property
    def is_at_round(self) -> bool:
        """Whether a round of fragment 0 has begun in the last step."""
        return self.grid.last_start(self.steps) == self.steps

    @property
    def max_delay(self) -> int:
        return self.max_delay_at(self.steps)

    def max_delay_at(self, step: int) -> int:
        """Return the longest delay of the last round up to this step.

        The preceding round's length limits it too. So it never exceeds what the plan of the data has counted on.
        """
        grid = self.grid
        start = grid.last_start(step)
        return longest_delay(self._delay, min(grid.length(start - 1), grid.length(start)))

    def delay_at(self, step: int) -> int:
        longest = self.max_delay_at(step)
        return longest if self.auto is None else min(self.auto.steps, longest)

    def set_delay(self, delay: Delay) -> None:
        """Use a fixed delay from now on. Raises ParameterError."""
        if delay == self._delay:
            return
        checked = check_delay(delay, self.length)
        if self.length_adapts or checked == "auto":
            allowed = "a number of steps, with a fixed sync_every; pass anything else to the constructor"
            raise wrong_parameter("LocalSteps", "delay", delay, allowed)
        self._delay, self.auto = checked, None

    @property
    def rounds_synchronize_all(self) -> bool:
        """Whether all workers have the same weights after the step in which a round begins."""
        return self.max_delay == 0 and self.fragments == 1

    def next_step(self, steps: int) -> int:
        """Return the step count after one more step of this worker."""
        return steps + 1 if self.balancer is None else self.balancer.next_step(steps, self.grid)

    def count_step(self) -> None:
        steps = self.next_step(self.steps)
        self.time.steps += steps - self.steps
        self.time.own_steps += 1
        self.move_to(steps)

    def move_to(self, steps: int) -> None:
        self.steps = steps
        if self.auto is not None:
            self.auto.job_step = steps

    def common_step(self) -> int:
        """Return the first step count, from this one on, that all workers have. With `balance` they skip some."""
        return self.steps if self.balancer is None else self.grid.next_start(self.steps - 1)

    def last_start(self, fragment: int, step: int) -> int:
        """Return the last step count, up to `step`, at which a round of this fragment begins."""
        grid = self.grid

        def within_round_of(step: int) -> int:
            return grid.last_start(step) + fragment * grid.length(step) // self.fragments

        start = within_round_of(step)
        return start if start <= step else within_round_of(grid.last_start(step) - 1)

    def due(self, fragment: int, is_pending: bool) -> tuple[bool, bool]:
        """Return whether a round of this fragment begins in the next step, and whether one ends in it."""
        step = self.next_step(self.steps)
        start = self.last_start(fragment, step)
        starts = start > self.steps  # with `balance`, a step may pass the count at which a round begins
        if not (starts or is_pending):
            return False, False
        # With `balance`, a slow worker may have no step between the end of the delay and the next round.
        is_last_chance = self.last_start(fragment, self.next_step(step)) > start
        return starts, is_last_chance or step >= start + self.delay_at(step)

    def note_round(self, flight: Flight) -> None:
        if self.auto is not None:
            self.auto.note_round(flight)

    def update_fragments(self) -> bool:
        """Set `fragments` for the next step, and return whether it has changed."""
        if self.auto is None or not self.auto.may_split:
            return False
        count = self.auto.fragments_at(self.next_step(self.steps))
        if count == self.fragments:
            return False
        self.fragments = count
        self.auto.forget_rounds()
        return True
