"""`LastStep`: brings workers whose loops have ended at different steps to one step, where they can finish together.

A worker that wants to finish tells the scheduler its step. The answer is that step once all workers are there, or a
later one as soon as any worker has passed it (`server/scheduler/collective.py`). The worker then counts *idle* steps
up to that one, so that the others' rounds complete, and asks again. DDP's `Join` treats uneven inputs in the same way.

The others may agree on their last step just before the scheduler hears of a joiner. That one asks the servers before
its first round, and returns to their step.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from kvstore.errors import ConfigError, OperationTimeoutError
from kvstore.local_steps.resume.catch_up import CatchUp
from kvstore.local_steps.rounds.partition import Partition
from kvstore.local_steps.timing.schedule import Schedule
from kvstore.shared_types import LAST_STEP_TOPIC
from kvstore.store import KVStore
from kvstore.wording import remedy

log = logging.getLogger("kvstore")

_NEWS_SECONDS = 3.0
"""Added to a `round_deadline`, because the scheduler learns the workers' steps from their heartbeats."""


class LastStep:
    """Agrees with the other workers on the step at which all finish.

    `is_early`: this worker is counting idle steps, because another one has trained further.
    """

    def __init__(self, kv: KVStore, schedule: Schedule, partition: Partition, catch_up: CatchUp) -> None:
        self._kv = kv
        self._schedule = schedule
        self._partition = partition
        self._catch_up = catch_up
        self._may_be_overlooked = self._catch_up.is_behind
        self.reset()

    @property
    def others_have_finished(self) -> bool:
        """Whether this worker has caught up with others that have called `finish`, and has yet to call it."""
        return self._catch_up.entered_at_finish and not self._finishes

    def reset(self) -> None:
        """Call it before the step count is set, as by a checkpoint."""
        self.is_early = False
        self._kv.participation.step = None
        self._finishes = 0
        """At this step. It pairs up the calls of a joiner, which may have missed the first, with the others'."""
        self._has_asked = False

    def before_step(self) -> None:
        """The step is reported before it is counted, since its round may wait for a worker that wants to finish."""
        if self._may_be_overlooked and not self._catch_up.is_behind and any(self._partition.due()):
            self._may_be_overlooked = False
            self._catch_up.notice_missed_finish(self._schedule.steps)
        if not self._catch_up.is_behind:
            self._kv.participation.step = self._schedule.next_step(self._schedule.steps)
        self._finishes, self._has_asked = 0, False

    def after_step(self) -> None:
        self._kv.participation.step = self._schedule.steps

    def reach(self, idle_step: Callable[[], object], stops_others: bool = True) -> None:
        """Return when all workers are at this one's step. `after_finish` has to follow the last round."""
        schedule = self._schedule
        target = schedule.steps
        while self._kv.num_workers > 1:
            while schedule.steps < max(target, schedule.common_step()):
                idle_step()
            if self.others_have_finished or self._has_asked:  # the second: `finish` is repeated after Ctrl-C
                break
            self._has_asked = True
            target = self._furthest(schedule.steps, f"finish {self._finishes + 1}")
            if target == schedule.steps:
                break
            if not self.is_early:
                self.is_early = True
                action = "asks the others to stop after their next round"
                if not stops_others:
                    action = "waits for the others to end theirs"
                log.warning("worker %d has ended its loop at step %d, and %s", self._kv.rank, schedule.steps, action)
            if self._catch_up.round_deadline is not None:  # following the heartbeats, it could be late for every round
                target = schedule.grid.next_start(target - 1)
        self.is_early = False

    def after_finish(self) -> None:
        self._finishes += 1
        self._has_asked = False

    def check_all_close(self) -> None:
        """Raise ConfigError if the others train on. They would wait for this worker's round, and it for them."""
        schedule = self._schedule
        if self._kv.num_workers == 1 or self._catch_up.is_behind or self._finishes:
            return
        step = schedule.steps
        while (furthest := self._furthest(step, "close")) > step:
            step = furthest
            if any(schedule.last_start(fragment, step) > schedule.steps for fragment in range(schedule.fragments)):
                raise ConfigError(
                    f"worker {self._kv.rank} has given up its training at step {schedule.steps} to begin another, but "
                    "the other workers train on, so it has to leave the job. If it ran out of memory, as under "
                    "auto_find_batch_size, start it again with a smaller batch size"
                )

    def _furthest(self, step: int, call: str) -> int:
        self.after_step()  # the last call of `step` may have been refused
        deadline = None
        if self._catch_up.round_deadline is not None and self._kv.checkpoints.workers_replaceable:
            deadline = self._catch_up.round_deadline + _NEWS_SECONDS
        advice = remedy(script="Call finish() on every rank", command="See that worker's output")
        try:
            steps = self._kv.group_at_round(deadline).all_gather(step, f"{LAST_STEP_TOPIC}{step} ({call})", int)
        except OperationTimeoutError as error:
            raise OperationTimeoutError(f"{error}. {advice}", **error.facts) from None
        return int(max([step, *steps.values()]))
