"""`StepStatistics`: the counters behind `LocalSteps.stats`."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

from kvstore.bindings.torch.local_steps.link import WorkerLink


class StepStatistics:
    """Counts one process's steps, and measures the time that it spends in rounds.

    Attributes:
        steps_taken: The steps that this process has taken, which may be fewer than the job's step count.
    """

    def __init__(self, link: WorkerLink) -> None:
        """Start the clock. A worker uses its engine's, whose time may be modelled."""
        self.steps_taken = 0
        self._link = link
        self._clock = time.monotonic if link.worker is None else link.worker.engine.clock
        self._began = self._clock()
        self._wait_seconds = 0.0

    def count_step(self) -> None:
        """Count a step of this process."""
        self.steps_taken += 1

    @contextmanager
    def timing_round(self) -> Iterator[None]:
        """Count the time of the enclosed code as spent in a round, also if it raises."""
        began = self._clock()
        try:
            yield
        finally:
            self._wait_seconds += self._clock() - began

    def as_dict(self) -> dict[str, object]:
        """Return the entries that `LocalSteps.stats` describes."""
        status = self._link.status

        # A simulated clock does not advance until the first step, so avoid a division by zero.
        seconds = max(self._clock() - self._began, 1e-9)
        waits = {"wait_seconds": self._wait_seconds, "straggler_seconds": status.straggler_seconds}
        return {
            "rounds": status.rounds,
            "seconds": seconds,
            "steps_per_second": self.steps_taken / seconds,
            "training_share": 1 - self._wait_seconds / seconds,
            "total": status.byte_counts | waits,
        }
