"""The message entries that describe faulty pseudo-gradients. The scheduler imports this, so it avoids NumPy."""

from __future__ import annotations

import math

from kvstore.shared_types import Count, Entry

MIN_WORKERS = 3
"""The fewest workers among which a majority can decide which one is faulty."""


class Magnitude(Entry, frozen=True):
    """The size of one worker's whole pseudo-gradient, by which the servers detect outliers.

    `norm` is its L2 norm, `steps` the number of local steps that made it, and `factor` the job's `outlier_factor`.
    """

    norm: float
    steps: Count
    factor: float

    @property
    def finite(self) -> bool:
        """Whether the norm is neither NaN nor infinite."""
        return math.isfinite(self.norm)

    def dwarfs(self, other: Magnitude) -> bool:
        """Return whether this norm is more than `factor` times the other's, both in total and per step."""
        # If this worker took more steps than the other, the limit grows in proportion.
        return self.norm > self.factor * other.norm * max(1.0, self.steps / max(other.steps, 1))


class LeftOut(Entry, frozen=True):
    """A record of how many `times` a worker was left out of a round, with the latest `round` and its `norm` there."""

    times: Count
    round: Count
    norm: float

    def describe(self, rank: int) -> str:
        """Return a sentence that says how often worker `rank` was left out, in which round last, and why there."""
        rounds = f"round {self.round}" if self.times == 1 else f"{self.times} rounds, most recently round {self.round}"
        return f"worker {rank} was left out of {rounds}: {reason_for(self.norm)}"


def reason_for(norm: float) -> str:
    """Return a clause that says why a pseudo-gradient of this norm was left out: too large, or not finite."""
    if math.isfinite(norm):
        return f"its pseudo-gradient (norm {norm:.3g}) was far larger than the others'"
    return "its pseudo-gradient was NaN or infinite"
