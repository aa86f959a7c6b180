"""Derives each worker's steps per round, and the length of rounds, from the workers' speeds under `balance`.

Speeds are relative to the fastest worker, and times are counted in its steps.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import NamedTuple

NEARLY_EQUAL = 0.9
"""The relative speed from which workers count as equal. Machines of one kind vary this much between rounds."""
LENGTH_EXPONENT = 0.38
"""The worth of added machines falls with this power of the rounds' length: by about a quarter when it doubles."""
MIN_WORTH_RATIO = 1.02
"""Rounds are lengthened for a straggler only if that makes the job worth this many times as much."""
_ROUNDING = 1e-6
"""The margin that keeps floating-point errors from costing or adding a whole step."""


class Speeds(NamedTuple):
    """The workers' relative speeds, and the properties of a round that decide whether a slow worker can take part.

    Attributes:
        relative: Each rank's speed, with the fastest as 1. It is 0 for a rank that is absent.
        exchange: The time for which a round is in flight while workers train. A worker that takes a single step waits
            for that long.
        fragments: The number of fragments. A worker needs a step for each, or it would push some of them late.
    """

    relative: tuple[float, ...]
    exchange: float = 0.0
    fragments: int = 1

    @classmethod
    def of(cls, absolute: Sequence[float], exchange: float = 0.0, fragments: int = 1) -> Speeds:
        """Return the speeds relative to the highest of `absolute`."""
        fastest = max(absolute) or 1
        return cls(tuple(speed / fastest for speed in absolute), exchange, fragments)

    @property
    def present(self) -> list[float]:
        """The relative speeds that are not 0, which are those of the ranks that are present."""
        return [speed for speed in self.relative if speed]

    def shortest_round(self, speed: float) -> float:
        """Return the time that a round must last for a worker of this speed to take part.

        With several fragments, that is the time of one step for each. Otherwise it is one step plus the exchange, or
        two steps if that is shorter.
        """
        if self.fragments > 1:
            return self.fragments / speed

        # A worker needs either one step and then a wait for the exchange, or two steps.
        return min(1 / speed + self.exchange, 2 / speed)

    def steps_within(self, time: float, speed: float, length: int) -> int:
        """Return the whole steps, up to `length`, that a worker of `speed` takes in `time`. 0 if it is too slow."""
        if not speed or time + _ROUNDING < self.shortest_round(speed):
            return 0
        return min(math.floor(time * speed + _ROUNDING), length)


@lru_cache(maxsize=16)
def steps_per_round(speeds: Speeds, length: int) -> tuple[int, ...]:
    """Return each rank's steps in a round of this length, chosen to give the job its highest throughput.

    The fastest worker may wait a little, if that lets others complete one more step. A straggler gets no step if even
    one would lower the throughput.
    """
    present = speeds.present

    # If all workers are nearly equally fast, all take the full number of steps.
    if not present or min(present) >= max(NEARLY_EQUAL, 1 - 1 / len(present)):
        return (length,) * len(speeds.relative)

    def steps_within(time: float) -> tuple[int, ...]:
        """Return each rank's steps in a round that lasts `time`."""
        return tuple(speeds.steps_within(time, speed, length) for speed in speeds.relative)

    # The candidates are the round's nominal time, and the times at which each worker completes its next step.
    times = {float(length)}
    for speed in present:
        next_step_done = math.ceil(length * speed - _ROUNDING) / speed
        times.add(max(next_step_done, speeds.shortest_round(speed)))
    best = max(sorted(times), key=lambda time: sum(steps_within(time)) / time)
    return steps_within(best)


def worth_of(machines: float, stretch: float) -> float:
    """Estimate the speed-up that `machines` give if their rounds are `stretch` times as long as they could be.

    The first machine counts as 1, and each other one as `stretch ** -LENGTH_EXPONENT`.
    """
    return 1 + (machines - 1) * math.pow(stretch, -LENGTH_EXPONENT)


def round_for_stragglers(speeds: Speeds, needed: float, length_for: Callable[[float], int]) -> float:
    """Return the minimum time of a round: `needed`, or longer if that pays by letting slow workers take part.

    `needed` is the time that the link and the CPU need. A longer round lowers the worth of all added machines. So one
    fast machine lengthens its rounds for a straggler, and seven do without the straggler. `length_for` converts a time
    to the length that the job would use.
    """
    shortest = length_for(needed)

    def worth(time: float) -> float:
        """Estimate the job's speed-up with rounds of at least `time`, counting only the workers that can take part."""
        length = length_for(time)
        machines = sum(speed for speed in speeds.present if speeds.shortest_round(speed) <= length)
        return worth_of(machines, length / shortest)

    # Try the time that each slow worker needs, from the shortest up, and keep it if it clearly pays.
    best = needed
    for time in sorted(map(speeds.shortest_round, speeds.present)):
        if time > shortest and worth(time) >= MIN_WORTH_RATIO * worth(best):
            best = time
    return best
