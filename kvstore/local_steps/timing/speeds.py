"""What follows from the workers' speeds under `balance`: their steps per round, and the rounds' length. Pure.

Speeds are relative to the fastest worker, and times are counted in its steps.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import NamedTuple

NEARLY_EQUAL = 0.9
"""Machines of one kind differ by this much from round to round."""
LENGTH_EXPONENT = 0.38
"""What added machines are worth falls with this power of the rounds' length: by about a quarter when that doubles."""
LEAST_GAIN = 1.02
"""Rounds are lengthened for a straggler only if that makes the job worth this many times as much."""
_ROUNDING = 1e-6


class Speeds(NamedTuple):
    """Attributes:
    relative: by rank; 0 for one that is absent.
    exchange: how long a round is in flight while workers train. One that takes a single step waits for that long.
    fragments: their number. A worker needs a step for each, or it would push some of them late.
    """

    relative: tuple[float, ...]
    exchange: float = 0.0
    fragments: int = 1

    @classmethod
    def of(cls, absolute: Sequence[float], exchange: float = 0.0, fragments: int = 1) -> Speeds:
        fastest = max(absolute) or 1
        return cls(tuple(speed / fastest for speed in absolute), exchange, fragments)

    @property
    def present(self) -> list[float]:
        return [speed for speed in self.relative if speed]

    def shortest_round(self, speed: float) -> float:
        """Return the time that a round must last for a worker of this speed to take part."""
        if self.fragments > 1:
            return self.fragments / speed
        return min(1 / speed + self.exchange, 2 / speed)

    def steps_within(self, time: float, speed: float, length: int) -> int:
        if not speed or time + _ROUNDING < self.shortest_round(speed):
            return 0
        return min(math.floor(time * speed + _ROUNDING), length)


@lru_cache(maxsize=16)
def steps_per_round(speeds: Speeds, length: int) -> tuple[int, ...]:
    """Return each rank's steps in a round of this length: those that give the job its highest throughput.

    The fastest worker may wait a little, if that lets others complete one more step. A straggler gets no step if even
    one would lower the throughput.
    """
    present = speeds.present
    if not present or min(present) >= max(NEARLY_EQUAL, 1 - 1 / len(present)):
        return (length,) * len(speeds.relative)

    def steps_within(time: float) -> tuple[int, ...]:
        return tuple(speeds.steps_within(time, speed, length) for speed in speeds.relative)

    times = {float(length)}
    for speed in present:
        times.add(max(math.ceil(length * speed - _ROUNDING) / speed, speeds.shortest_round(speed)))
    best = max(sorted(times), key=lambda time: sum(steps_within(time)) / time)
    return steps_within(best)


def worth_of(machines: float, stretch: float) -> float:
    """Estimate what so many machines are worth, if their rounds are `stretch` times as long as they could be."""
    return 1 + (machines - 1) * math.pow(stretch, -LENGTH_EXPONENT)


def round_for_stragglers(speeds: Speeds, needed: float, length_for: Callable[[float], int]) -> float:
    """Return how long a round should last at least, if the link and the CPU need `needed`.

    A longer round lets slower workers take part, but lowers the worth of all added machines. So one fast machine
    lengthens its rounds for a straggler, and seven do without it. `length_for` gives the length that a time results in.
    """
    shortest = length_for(needed)

    def worth(time: float) -> float:
        length = length_for(time)
        machines = sum(speed for speed in speeds.present if speeds.shortest_round(speed) <= length)
        return worth_of(machines, length / shortest)

    best = needed
    for time in sorted(map(speeds.shortest_round, speeds.present)):
        if time > shortest and worth(time) >= LEAST_GAIN * worth(best):
            best = time
    return best
