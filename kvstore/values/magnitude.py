"""What messages say about faulty pseudo-gradients. The scheduler imports this, so it does without NumPy."""

from __future__ import annotations

import math

from kvstore.shared_types import Count, Entry

MIN_WORKERS = 3
"""With fewer workers, no majority can decide which one is faulty."""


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
