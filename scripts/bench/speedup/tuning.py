"""The settings of torchft's DiLoCo, and the search for the best ones. Pure."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from typing import Any

Score = tuple[float, float]
Grid = Mapping[str, Sequence[Any]]

GRID: Grid = {
    "rate_factor": (0.125, 0.25, 0.5, 1, 2, 4, 8, 16, 32, 64),
    "outer_momentum": (0, 0.3, 0.5, 0.7, 0.9),
    "outer_lr": (0.4, 0.7, 1, 1.4, 2, 2.8),
    "beta1": (0.0, 0.5, 0.9),
    "rounds": (1, 2, 3, 5, 7, 10, 15, 20, 30),
    "overlap": (0, 2, 3),
}


@dataclass(frozen=True)
class Settings:
    """One way to run DiLoCo. The search begins at the defaults.

    Attributes:
        script_steps: one machine's steps on all of the data, divided by the number of machines.
        parts: the number of optimizer steps into which a machine divides the accumulation of one such step.
        rate_factor: multiplies the task's learning rate.
        beta1: the inner optimizer's.
        overlap: the script's steps for which training continues during an all-reduce, as in Streaming DiLoCo.
    """

    script_steps: float
    parts: int = 1
    rounds: int = 7
    rate_factor: float = 1
    beta1: float = 0.9
    outer_lr: float = 1
    outer_momentum: float = 0.5
    overlap: int = 0

    @property
    def sync_every(self) -> int:
        return max(1, round(self.script_steps * self.parts / self.rounds))

    @property
    def steps(self) -> int:
        """A whole number of rounds, since torchft does not synchronize the steps after the last one."""
        return self.rounds * self.sync_every

    @property
    def delay(self) -> int:
        return min(self.overlap * self.parts, self.sync_every - 1)

    def seconds(self, step_time: float, all_reduce: float, round_trip: float) -> float:
        """Estimate the run's time without its start-up. Each round first waits for a quorum."""
        step = step_time / self.parts
        return self.steps * step + self.rounds * (round_trip + max(0, all_reduce - self.delay * step))


def search(script_steps: float, accumulation: int, score: Callable[[Settings], Score]) -> Settings:
    """Return settings with a locally highest score. No settings are scored twice."""
    grid = {**GRID, "parts": [parts for parts in range(1, accumulation + 1) if accumulation % parts == 0]}
    return climb(Settings(script_steps, parts=accumulation), grid, cache(score))


def climb(start: Settings, grid: Grid, score: Callable[[Settings], Score]) -> Settings:
    """Change one setting at a time, until no neighbor on the grid has a higher score."""
    best = start
    for name, values in grid.items():
        index = values.index(getattr(best, name))
        for direction in (values[index + 1 :], values[:index][::-1]):
            for value in direction:
                if score(candidate := replace(best, **{name: value})) <= score(best):
                    break
                best = candidate
            if getattr(best, name) != values[index]:
                break
    return best if best == start else climb(best, grid, score)
