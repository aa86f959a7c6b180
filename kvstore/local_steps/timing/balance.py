"""Straggler balancing: slower workers take fewer steps per round, so that all reach the round at the same time.

Each worker measures its speed, and sends it with every round. The fastest takes `sync_every` steps until the next
round, and a worker of half its speed half as many (`speeds`). The step count is the fastest worker's: each step of a
worker of half its speed advances it by two.

A worker that is too slow for even one step is on *standby*. It counts idle steps, so it keeps the global weights and
takes part in checkpoints. It trains again once the rounds are long enough, or the faster workers have left.

A new worker may be slow only because it is compiling, which ends after a number of steps and not after a time. So it
has a *warm-up*, in which it does not go on standby. The warm-up is limited, because the others wait for each of its
steps.

A script may act at any step count, so by default a worker skips no count until its script allows that. Until all
scripts have, the job is *held*: all workers count as equally fast.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from statistics import median_high
from typing import NamedTuple

from kvstore.local_steps.time_split import LapTimer, TimeSplit
from kvstore.local_steps.timing.agreement import Grid
from kvstore.local_steps.timing.speeds import Speeds, steps_per_round

SPEEDS = "LocalSteps: speeds"
"""The store's key for the speeds under `balance=True`. Checkpoints contain it."""
SPEED_SCALE = 1e6
"""Speeds are multiplied by this and sent as integers, which pass through any optimizer and compression unchanged."""
RECENT_ROUNDS = 5
"""A worker's speed is the median of this many rounds, which ignores a round with an evaluation or a checkpoint."""
STANDBY_STEPS = 50
"""After the time of this many of its own steps, a worker on standby takes one to measure its speed. The others wait."""
WARM_UP_STEPS = 4
"""The minimum number of steps in the warm-up."""
WARM_UP_SHARE = 0.05
"""The warm-up continues while its steps have taken less than this share of the job's remaining time."""
SPEED_JUMP = 3
"""A step or round that is this many times faster than the worker's measured speed shows that speed to be outdated."""
WARM_UP_ROUNDS = 20
"""The maximum number of measured rounds in the warm-up."""


class Conditions(NamedTuple):
    """The state of the job that decides, together with the workers' speeds, how many steps a straggler takes.

    Attributes:
        is_held: Whether any worker's script forbids it to skip step counts.
        allows_standby: Whether the caller counts idle steps while `own_steps` is 0. If not, that is at least 1.
        exchange, fragments: The values for `Speeds`.
        steps_left: The steps until the job's end. It is not positive if the end is unknown.
    """

    is_held: bool = False
    allows_standby: bool = False
    exchange: float = 0.0
    fragments: int = 1
    steps_left: int = 0


class Balancer:
    """Measures this worker's speed, and derives its number of steps per round from the speeds of all workers.

    Attributes:
        is_held: Whether the job was held in the last round.
        standby_rounds: The number of consecutive rounds in which this worker has taken no step.
    """

    def __init__(self, rank: int, workers: int, time: TimeSplit) -> None:
        """Start with all workers equally fast. `time` supplies this worker's steps and training time."""
        self.is_held = False
        self.standby_rounds = 0

        self._rank = rank
        self._top_speed = 0  # The highest speed that a worker has sent with the last round.
        self._speed = 0  # In steps per 1e6 seconds, as it is sent.
        self._kept_seconds = 0.0  # Time from before a catch-up that counts towards the next measurement.
        self._time = time
        self._laps = LapTimer(time)
        self._measured_laps = 0
        self._step_seconds = 0.0  # The duration of a step at the measured speed.
        self._recent: deque[float] = deque(maxlen=RECENT_ROUNDS)  # The recent speeds, in steps per second.

        # The first round may include a compilation, so it alone puts no worker on standby.
        self._missing_laps = 2
        self._idle_steps = 0  # The steps on standby since this worker last trained.
        self._speeds = Speeds((1.0,) * workers)
        self._fewest_steps = 1  # 0 if this worker may go on standby.
        self._previous = self._speeds, self._fewest_steps

    @property
    def relative_speed(self) -> float:
        """This worker's speed as a fraction of the fastest worker's."""
        return self._speeds.relative[self._rank]

    def fastest_pace(self, own_pace: float) -> float:
        """Return the fastest worker's steps per second: `own_pace` divided by this worker's relative speed.

        If that exceeds `SPEED_JUMP` times the highest speed of the last round, the relative speed is outdated. The
        result is then the larger of `own_pace` and that highest speed.
        """
        pace = own_pace / self.relative_speed
        reported = self._top_speed / SPEED_SCALE
        return pace if pace <= SPEED_JUMP * reported else max(own_pace, reported)

    def own_steps(self, length: int) -> int:
        """Return how many steps this worker takes in a round of this length, by `steps_per_round` for its speed.

        The result is at least 1, unless this worker may go on standby.
        """
        return max(steps_per_round(self._speeds, length)[self._rank], self._fewest_steps)

    def next_step(self, steps: int, grid: Grid, is_common_step: Callable[[int], bool]) -> int:
        """Return the step count after one more step of this worker. A slow worker skips counts, but no common step."""
        start = grid.last_start(steps)
        length = grid.length(steps)

        # Spread this worker's steps evenly over the round's counts. Idle steps count one by one.
        own_steps = self.own_steps(length) or length
        taken = -(-(steps - start) * own_steps // length)  # This worker's steps in this round, rounded up.
        following = start + min(taken + 1, own_steps) * length // own_steps

        # Stop earlier at a common step, if there is one on the way.
        return next(filter(is_common_step, range(steps + 1, following)), following)

    def after_catch_up(self, speeds: Sequence[int], conditions: Conditions, keeps_step: bool, parts: float) -> None:
        """Restart the speed measurement after this worker has joined or caught up with the job.

        The time so far, in which it was starting or stalled, counts only with `keeps_step`. A worker without any
        measurement estimates its speed from that time, for one of the `parts` of the script's step. It then calls
        `after_round` with the job's `speeds` and `conditions`.
        """
        lap = self._laps.take()
        self._kept_seconds = lap.training_seconds if keeps_step else 0.0
        if conditions.allows_standby and not self._recent:
            # A joiner has taken one step by now. Without this estimate, the job would wait for a whole round of them.
            self._note_speed(1 / parts, lap.training_seconds)
            self.after_round(speeds, conditions)

    def measure(self) -> int:
        """Measure the round that has just ended, and return this worker's recent speed in steps per 1e6 seconds.

        A round without own steps is counted as one on standby, and leaves the speed unchanged. It is 0 before the
        first measurement.
        """
        # A lap is the time since the last round. It has steps but no own steps if this worker was on standby.
        lap = self._laps.take()
        if lap.own_steps:
            self._note_speed(lap.undivided_steps, lap.training_seconds + self._kept_seconds)
            self._measured_laps += 1
            self._step_seconds = lap.undivided_steps / lap.own_steps / median_high(self._recent)
            self._kept_seconds = 0.0
            self._idle_steps = self.standby_rounds = 0
        elif lap.steps:
            self._note_standby(lap.steps)

        return self._speed

    def after_round(self, reported: Sequence[int], conditions: Conditions) -> None:
        """Set this worker's steps per round, with immediate effect, from the speeds that all ranks have `reported`.

        While the job is held, all present workers count as equally fast.
        This also decides whether this worker may go on standby, and keeps the old values for `keep_previous_steps`.
        """
        self._top_speed = max(reported)
        speeds = list(reported)

        # This worker's entry is 0 if the round has completed without it.
        speeds[self._rank] = self._speed or speeds[self._rank] or max(*speeds, 1)

        # While the job is held, all workers that are present count as equally fast.
        self.is_held = conditions.is_held
        if self.is_held:
            speeds = [min(speed, 1) for speed in speeds]

        self._previous = self._speeds, self._fewest_steps

        # Without standby, some fragments are late in any case.
        fragments = conditions.fragments if conditions.allows_standby else 1
        self._speeds = Speeds.of(speeds, conditions.exchange, fragments)

        # A worker may go on standby only once it has enough measurements, and its warm-up is over.
        is_measured = not (self._missing_laps or self._is_warming_up(conditions.steps_left))
        self._fewest_steps = 0 if conditions.allows_standby and is_measured else 1

    def _is_warming_up(self, steps_left: int) -> bool:
        """Return whether this worker is new enough that its measured speed must not put it on standby yet.

        It is while it has taken fewer than `WARM_UP_STEPS` steps or than `WARM_UP_SHARE` of the job's remaining time
        allows, or while a single step was `SPEED_JUMP` times faster than the measured speed. The warm-up always ends
        after `WARM_UP_ROUNDS` measured rounds.
        """
        if self._measured_laps >= WARM_UP_ROUNDS:
            return False

        # The warm-up also continues while a single step has been much faster than the measured speed.
        affordable_steps = WARM_UP_SHARE * steps_left * self.relative_speed
        has_been_faster = self._step_seconds > SPEED_JUMP * self._time.shortest_step
        return has_been_faster or self._time.own_steps < max(WARM_UP_STEPS, affordable_steps)

    def keep_previous_steps(self) -> None:
        """Restore the steps per round from before the last `after_round`, with which the job's end was planned."""
        self._speeds, self._fewest_steps = self._previous

    def _note_speed(self, steps: float, seconds: float) -> None:
        """Add a measurement of `steps` in `seconds`, and set the speed to the median of the recent ones.

        During the warm-up, a much higher speed discards the earlier measurements.
        """
        speed = steps / max(seconds, 1e-6)
        if self._measured_laps < WARM_UP_ROUNDS and speed > SPEED_JUMP * max(self._recent, default=0.0):
            self._recent.clear()

        self._recent.append(speed)
        self._missing_laps = max(self._missing_laps - 1, 0)
        self._speed = math.ceil(SPEED_SCALE * median_high(self._recent))

    def _note_standby(self, length: int) -> None:
        """Count a round of `length` steps on standby, and schedule a trial step once enough time has passed.

        That is the time of `STANDBY_STEPS` of its own steps for each worker on standby. The recent speeds are then
        discarded, and the missing measurement makes the worker take a step.
        """
        self.standby_rounds += 1
        self._idle_steps += length

        # All workers on standby share the time that the job spends on trial steps.
        by_rank = zip(self._speeds.relative, steps_per_round(self._speeds, length), strict=True)
        on_standby = sum(1 for speed, steps in by_rank if speed and not steps)

        # With a measurement missing, the worker takes at least one step in its next round.
        if on_standby and self._idle_steps * self.relative_speed >= STANDBY_STEPS * on_standby:
            self._recent.clear()
            self._missing_laps = 1
