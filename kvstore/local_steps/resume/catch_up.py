"""Brings a worker that is *behind* back into the job's rounds. It has joined a running job, or missed a deadline.

Before its pushes, every worker announces its step count to the servers. A worker that is behind pulls the global
weights and enters at one of those counts, while the others continue (`KVStore.participation`).
"""

from __future__ import annotations

import logging
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from kvstore.local_steps.resume.step_count import record_round, recorded_step
from kvstore.local_steps.rounds.fragment import Fragment, pull_targets
from kvstore.local_steps.rounds.partition import Partition
from kvstore.local_steps.timing.schedule import Schedule
from kvstore.store import KVStore
from kvstore.terminal import inform

log = logging.getLogger("kvstore")


@dataclass(frozen=True)
class CatchUpResult:
    """The outcome of catching up: the step count at which a worker has entered the job's rounds."""

    steps: int
    is_final: bool
    """Whether the other workers have called `finish` at that step."""
    keeps_step: bool
    """Whether the step that the worker has just taken is still valid, because it began at these global weights."""


class CatchUp:
    """Tracks whether one worker is behind the job, announces its steps to the servers, and catches it up.

    Attributes:
        is_behind: Whether the worker has to call `enter` before its next round.
        has_announced: Whether the servers know the step from which this worker trains.
        entered_at_finish: Whether the worker has just caught up with others that have called `finish`.
    """

    def __init__(self, kv: KVStore, fragments: Partition, schedule: Schedule) -> None:
        """Start without an announced step, and ask the store whether this worker is behind, as a joiner is."""
        self._kv = kv
        self._partition = weakref.ref(fragments)
        """A weak reference, because a `Departure` keeps this object for longer than the global weights are needed."""
        self._schedule = schedule
        self.is_behind = kv.participation.is_behind(())
        self.has_announced = False
        self.entered_at_finish = False
        self._has_stayed_out = False
        self._may_be_overlooked = self.is_behind  # The others may finish before the scheduler hears of a joiner.

    @property
    def _fragments(self) -> Partition:
        """The partition behind the weak reference. The engine that holds it must still be alive."""
        partition = self._partition()
        assert partition is not None, "the engine holds it"
        return partition

    def announce(self, starting: list[Fragment], step: int, final: bool = False) -> None:
        """Tell the servers that this worker is at `step`, and is about to push the fragments in `starting`.

        It passes the keys and the `round_deadline` to the store's `participation.announce`, and sets `has_announced`.

        `final` says that the worker is in `finish`.
        """
        keys = pull_targets(self._fragments)
        pushed = pull_targets(starting)
        self._kv.participation.announce(keys, pushed, step, final, self._schedule.config.settings.round_deadline)
        self.has_announced = True

    def before_step(self) -> None:
        """Record that the worker trains on, and tell the servers from which step if they do not know that yet."""
        self.entered_at_finish = False
        if not self.has_announced:
            self.announce([], self._schedule.steps)

    def after_load(self) -> None:
        """Have the next step announce the step count of the checkpoint that was loaded."""
        self.has_announced = False

    def after_round(self, ended: list[Fragment]) -> None:
        """Set `is_behind` to whether the servers have completed the `ended` rounds without this worker."""
        self.is_behind = self._kv.participation.is_behind(pull_targets(ended))

    def notice_missed_finish(self) -> None:
        """Mark a joiner as behind if the others have finished before the scheduler heard of it. Call it before a step.

        It asks the servers once, at the joiner's first round. The worker then enters again as a joiner.
        """
        if not self._may_be_overlooked or self.is_behind or not any(self._fragments.due()):
            return

        self._may_be_overlooked = False
        any_key = next(iter(pull_targets(self._fragments)))
        finished_at = self._kv.participation.missed_finish(any_key)
        if finished_at is not None and finished_at <= self._schedule.steps:
            self.is_behind = True
            self.has_announced = False

    def enter(self, is_too_late: Callable[[], bool] | None) -> CatchUpResult:
        """Pull the current global weights, drop the pending rounds, and return the step at which this worker continues.

        The piggybacks receive the job's latest tables, and the worker logs that it has joined or was late. The caller
        has to write the weights into the model.

        Args:
            is_too_late: Says whether the job has too little data left for a joiner, by the piggybacks' pulled tables.
                Such a joiner enters only when the others finish, or when one of them is lost.
        """
        kv = self._kv
        fragments = self._fragments
        steps = self._schedule.steps
        is_joiner = not self.has_announced

        # A joiner's first step may lie beyond the target, unless the job is at its start or at a periodic checkpoint.
        # There the step must count, or a restored schedule would be one step ahead.
        initial_checksum = None
        if is_joiner and steps == recorded_step(kv):
            initial_checksum = fragments.checksum()

        # A worker that was late cannot stay out, because the others' collectives wait for it.
        stays_out = None
        if is_joiner and is_too_late is not None:
            stays_out = partial(self._stays_out, is_too_late)

        # Wait for the rounds in flight, since the pull overwrites the global weights. If the round length is automatic,
        # the worker enters even if its link cannot keep up with the current rounds.
        fragments.join()
        position = kv.participation.catch_up(pull_targets(fragments), self._schedule.config.length_adapts, stays_out)
        self.is_behind = False
        self.has_announced = True

        # A joiner adopts the job's step count. A late worker never moves backwards.
        new_steps = steps
        if position is not None:
            record_round(kv, position.step)
            if is_joiner or position.step > steps:
                new_steps = position.step

        # Loading an empty state drops the pending round. The piggybacks then read the tables that were just pulled.
        for fragment in fragments:
            fragment.load_state({}, {})
            if fragment.piggybacks is not None:
                fragment.piggybacks.after_round()

        if not is_joiner:
            message = "worker %d was late for a round at step %d, and continues at step %d"
            log.warning(message, kv.rank, steps, new_steps)
        elif position is None or not position.final:
            kv.participation.first_step = new_steps
            inform("worker %d begins to train at step %d", kv.rank, new_steps)

        # The step that was just taken stays valid only if neither the step count nor the global weights have changed.
        keeps_step = initial_checksum is not None and new_steps == steps and initial_checksum == fragments.checksum()
        is_final = self.entered_at_finish = position is not None and position.final
        return CatchUpResult(new_steps, is_final, keeps_step and not is_final)

    def _stays_out(self, is_too_late: Callable[[], bool]) -> bool:
        """Return the answer of `is_too_late`, and tell the user the first time that it is True."""
        stays_out = is_too_late()
        if stays_out and not self._has_stayed_out:
            self._has_stayed_out = True
            inform("worker %d waits for the final model, because too little data is left to divide", self._kv.rank)
        return stays_out
