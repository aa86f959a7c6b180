"""Brings the learning-rate schedulers of a replacement worker to the step at which the other workers are."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import Any

from kvstore.bindings.torch.checkpoint.registered import is_schedule

log = logging.getLogger("kvstore")


class ScheduleCatchUp:
    """A checkpoint is some rounds old, if there is one at all, so schedulers have to make up the missing steps.

    That is possible for those that the script steps once per training step, which the first step shows.
    """

    def __init__(self, rank: int) -> None:
        self._rank = rank
        self._new: list[tuple[Any, int]] = []
        self._per_step: list[Any] = []

    def add(self, stateful_objects: Iterable[Any]) -> None:
        self._new += [(scheduler, scheduler.last_epoch) for scheduler in filter(is_schedule, stateful_objects)]

    def advance_to(self, steps: int) -> None:
        """Call it after a training step, with the number of steps of the whole training."""
        for scheduler, registered_at in self._new:
            if scheduler.last_epoch == registered_at + 1:
                self._per_step.append(scheduler)
            elif scheduler.last_epoch < steps:
                log.warning(
                    "rank %d replaces a lost worker at step %d, but its %s is at step %d of its own and may be behind: "
                    "only a scheduler that steps before each local.step() is advanced automatically",
                    self._rank, steps, type(scheduler).__name__, scheduler.last_epoch,
                )  # fmt: skip
        self._new = []
        for scheduler in self._per_step:
            for _ in range(steps - scheduler.last_epoch):
                scheduler.step()
