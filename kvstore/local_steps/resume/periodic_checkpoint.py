"""The part of `LocalSteps` in periodic checkpoints. `kvstore.checkpoint.pending` says which step they hold.

At that step, the servers have all progress of the first fragment. The other fragments were pushed earlier, so each
worker saves its *unsent progress* on them: how far it has moved their weights since.
"""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from functools import partial
from typing import Any

import numpy as np

from kvstore.checkpoint.memory import ReusedMemory
from kvstore.checkpoint.registry import UNSENT_PROGRESS
from kvstore.local_steps.arrays import read
from kvstore.local_steps.rounds.fragment import pull_targets
from kvstore.local_steps.rounds.partition import Partition
from kvstore.local_steps.timing.schedule import Schedule
from kvstore.shared_types import Key
from kvstore.store import KVStore
from kvstore.values.dtypes import NDArray, accumulator, rounded


class PeriodicSteps:
    """Turns the events of one worker's rounds into the calls of `store.checkpoints.steps`."""

    def __init__(self, kv: KVStore, fragments: Partition, schedule: Schedule) -> None:
        self._kv = kv
        self._fragments = fragments
        self._schedule = schedule
        self._checkpoints = kv.checkpoints.steps
        # The store must not keep the model alive.
        self._checkpoints.take_over(partial(_arrived_weights, weakref.ref(fragments)))
        kv.participation.has_finished = False
        self._memory: dict[Key, ReusedMemory] = {}
        """For the unsent progress."""

    def before_step(self) -> None:
        """Write the last copy as soon as it is complete."""
        if self._kv.participation.has_finished:
            self._kv.participation.has_finished = False
            self._checkpoints.note_finished(False)
        if self._checkpoints.has_copy and not self._fragments.first.awaits_tables:
            self._checkpoints.write()

    def after_step(self) -> None:
        if self._checkpoints.has_copy and not self._fragments.first.awaits_tables:
            self._checkpoints.has_result()

    def after_finish(self) -> None:
        self._kv.participation.has_finished = True
        self._checkpoints.note_finished(True)

    def complete(self) -> None:
        """Complete the last copy and write it. Call it before a push, which changes the servers' state.

        This waits if `delay` is at least the distance between two fragments. All workers do so, also in rounds
        without a checkpoint, so that their piggybacks act in the same step.
        """
        first = self._fragments.first
        if not self._checkpoints.enabled:
            return
        try:
            if first.awaits_tables:
                first.read_tables_early()
                if first.awaits_tables or self._kv.participation.is_behind(pull_targets([first])):
                    self._checkpoints.discard()  # the round has failed, or the job has gone on without this worker
                elif first.left_out:
                    self._checkpoints.discard(own_only=True)
        except BaseException:
            self._checkpoints.discard()
            raise
        self._checkpoints.write()

    def announce(self, steps: int) -> None:
        """Call it before the first fragment's round of this step begins."""
        if self._checkpoints.enabled:
            keys = pull_targets([self._fragments.first]) or self._fragments.global_weights()
            # An announcement arrives with a round's result. With a delay, that is too late for the step of that round.
            if self._schedule.max_delay:
                self._checkpoints.announce(keys, self._schedule.grid.next_start(steps), rounds_ahead=1)
            else:
                self._checkpoints.announce(keys, self._schedule.grid.last_start(steps), rounds_ahead=0)

    def copy(self, steps: int, weights: Mapping[Key, Any]) -> None:
        """Call it at the end of the step in which the first fragment's round began."""
        self._checkpoints.copy(self._fragments.first.last_start(steps), lambda: self._unsent_progress(weights))

    def resumed_weights(self, may_differ: bool) -> dict[Key, NDArray]:
        """Return the initial weights: the global ones, plus a resumed worker's unsent progress if `may_differ`."""
        own = self._fragments.templates
        weights = {key: rounded(array, own[key].dtype) for key, array in self._fragments.global_weights().items()}
        unclaimed = self._kv.checkpoints.registry.unclaimed
        saved = {name: unclaimed.pop(name) for name in list(unclaimed) if name.startswith(UNSENT_PROGRESS)}
        return with_unsent_progress(weights, saved) if may_differ else weights

    def _unsent_progress(self, weights: Mapping[Key, Any]) -> dict[str, NDArray]:
        others = [fragment for fragment in self._fragments if fragment is not self._fragments.first]
        pushed = dict(read({key: one.pushed_weights(key) for one in others for key in one.global_weights}))
        self._memory = {key: self._memory.get(key) or ReusedMemory() for key in pushed}
        progress = {}
        for key, current in read({key: weights[key] for key in pushed}):
            dtype = accumulator(current.dtype)
            out = self._memory[key].take(current.size * dtype.itemsize).view(dtype).reshape(current.shape)
            progress[_name(key)] = np.subtract(current, rounded(pushed[key], current.dtype), out=out, dtype=dtype)
        return progress


def with_unsent_progress(weights: Mapping[Key, NDArray], saved: Mapping[str, NDArray]) -> dict[Key, NDArray]:
    """Return the global weights of a checkpoint plus the unsent progress in a worker's registered state, `saved`."""
    result = dict(weights)
    for key, value in weights.items():
        progress = saved.get(_name(key))
        if progress is not None and progress.shape == value.shape:
            result[key] = np.asarray(value.astype(progress.dtype) + progress).astype(value.dtype)
    return result


def _arrived_weights(reference: weakref.ref[Partition]) -> dict[Key, NDArray]:
    """The other fragments were pushed before the first, whose result has arrived. So this hardly waits."""
    fragments = reference()
    if fragments is None or any(fragment.join() for fragment in fragments):
        return {}
    return fragments.global_weights()


def _name(key: Key) -> str:
    return f"{UNSENT_PROGRESS}{key!r}"
