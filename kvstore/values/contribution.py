"""A worker's part in one round of local steps, which servers leave out if it is faulty (`server/shard/screen`)."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

from kvstore.compression.copies import LazyDifference
from kvstore.errors import NonFiniteError
from kvstore.terms import Count, Entry
from kvstore.values.dtypes import NDArray

MIN_WORKERS = 3
"""With fewer workers, no majority can tell which one is faulty."""


class Magnitude(Entry, frozen=True):
    """The `norm` of a whole pseudo-gradient, the local `steps` that made it, and the job's `outlier_factor`."""

    norm: float
    steps: Count
    factor: float

    @property
    def finite(self) -> bool:
        return math.isfinite(self.norm)

    def dwarfs(self, other: Magnitude) -> bool:
        """Whether this norm is `factor` times the other, both in total and per step."""
        return self.norm > self.factor * other.norm * max(1.0, self.steps / max(other.steps, 1))


class LeftOut(Entry, frozen=True):
    """How many `times` a worker was left out of a round; the latest such `round`, and the `norm` that it had there."""

    times: Count
    round: Count
    norm: float

    def describe(self, rank: int) -> str:
        rounds = f"round {self.round}" if self.times == 1 else f"{self.times} rounds, last of round {self.round}"
        return f"worker {rank} was left out of {rounds}: {reason_for(self.norm)}"


def reason_for(norm: float) -> str:
    """Say why a pseudo-gradient of this norm was left out."""
    if math.isfinite(norm):
        return f"its pseudo-gradient (norm {norm:.3g}) was far larger than the others'"
    return "its pseudo-gradient was NaN or infinite"


@dataclass(eq=False)
class Contribution:
    """All keys of one `pushpull`. Each of their chunks carries `magnitude`, so all servers decide alike."""

    magnitude: Magnitude
    error: NonFiniteError | None = None
    """If it is not finite: what all ranks raise, should the round be unable to do without it. No payload is sent."""
    left_out: bool = False
    """Set by the pull."""
    on_discard: Callable[[], None] | None = None
    """Set by the store."""

    def discard(self) -> None:
        """Let the store forget a contribution that was left out. Call it in the pushing thread, after the pull."""
        if self.on_discard is not None:
            self.on_discard()
        self.on_discard = None


class PseudoGradient(LazyDifference):
    """A pushed value that makes its call a `contribution`."""

    def __init__(self, first: NDArray, second: NDArray) -> None:
        super().__init__(first, second)
        self.contribution: Contribution | None = None
