"""Brings the learning-rate schedulers of a worker that has joined, or was late, to the step of the other workers."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import Any

from kvstore.bindings.torch.checkpoint.registered import is_schedule

log = logging.getLogger("kvstore")


class ScheduleCatchUp:
    """A late worker skips steps, and a joiner's checkpoint is old, if it has one. Schedulers make up these steps.

    That is possible for those that the script steps once per training step, which the first step shows.
    """

    def __init__(self, rank: int) -> None:
        self._rank = rank
        self._new: list[tuple[Any, int]] = []
        self._per_step: list[Any] = []
        self._others: list[Any] = []

    @property
    def has_new(self) -> bool:
        """Whether a scheduler was added since the last `observe_step`."""
        return bool(self._new)

    def add(self, stateful_objects: Iterable[Any]) -> None:
        self._new += [(scheduler, scheduler.last_epoch) for scheduler in filter(is_schedule, stateful_objects)]

    def observe_step(self) -> None:
        """Call it after the first training step that follows `add`."""
        for scheduler, registered_at in self._new:
            (self._per_step if scheduler.last_epoch == registered_at + 1 else self._others).append(scheduler)
        self._new = []

    def advance_to(self, steps: int) -> None:
        """Call it after catching up, with the number of steps of the whole training."""
        self.observe_step()
        for scheduler in self._others:
            if scheduler.last_epoch < steps:
                log.warning(
                    "rank %d continues at the job's step %d, but its %s is at step %d of its own and may be behind: "
                    "only a scheduler that steps before each local.step() is advanced automatically",
                    self._rank, steps, type(scheduler).__name__, scheduler.last_epoch,
                )  # fmt: skip
        self._others = []
        for scheduler in self._per_step:
            for _ in range(steps - scheduler.last_epoch):
                scheduler.step()
