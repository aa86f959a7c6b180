"""Connects the rounds of `LocalSteps` to periodic checkpoints. `kvstore.checkpoint.pending` says which step they hold.

At that step, the servers have all progress of the first fragment. The other fragments were pushed earlier, so each
worker saves its *unsent progress* on them: how far it has moved their weights since.
"""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from functools import partial

import numpy as np

from kvstore.checkpoint.memory import ReusedMemory
from kvstore.checkpoint.registry import UNSENT_PROGRESS
from kvstore.local_steps.arrays import read
from kvstore.local_steps.rounds.fragment import pull_targets
from kvstore.local_steps.rounds.partition import Partition
from kvstore.local_steps.timing.schedule import Schedule
from kvstore.shared_types import Key
from kvstore.store import Array, KVStore
from kvstore.values.dtypes import NDArray, accumulator, rounded


class PeriodicCheckpointDriver:
    """Drives the store's periodic checkpoints, `store.checkpoints.steps`, from one worker's steps and rounds.

    A checkpoint is announced with a round of the first fragment. The worker's state is copied in the step in which a
    round begins, and that copy is written once the round's result has arrived.
    """

    def __init__(self, kv: KVStore, fragments: Partition, schedule: Schedule) -> None:
        """Take over the store's periodic checkpoints for these fragments."""
        self._kv = kv
        self._fragments = fragments
        self._schedule = schedule
        self._checkpoints = kv.checkpoints.steps
        # The store must not keep the model alive.
        self._checkpoints.take_over(partial(_arrived_weights, weakref.ref(fragments)))
        self._memory: dict[Key, ReusedMemory] = {}
        """The reusable buffers for the unsent progress, by key."""

    def before_step(self) -> None:
        """Withdraw an earlier finish, and start writing the copied checkpoint if its round's result has arrived."""
        if self._kv.participation.has_finished:
            self._kv.participation.has_finished = False
            self._checkpoints.note_finished(False)
        if self._checkpoints.has_copy and not self._fragments.first.awaits_tables:
            self._checkpoints.write()

    def after_step(self) -> None:
        """Mark the copied checkpoint as having its result, if the first fragment's round has delivered its tables."""
        if self._checkpoints.has_copy and not self._fragments.first.awaits_tables:
            self._checkpoints.note_result()

    def complete(self) -> None:
        """Wait for the round that the copied checkpoint depends on, and start writing the checkpoint.

        Call this before a push, which changes the servers' state. The copy is discarded if that round has failed or has
        completed without this worker. If the worker was left out as faulty, only its own state is discarded.

        The call blocks if `delay` is at least the distance between two fragments. All workers wait, also in rounds
        without a checkpoint, so that their piggybacks act in the same step.
        """
        first = self._fragments.first
        if not self._checkpoints.enabled:
            return

        # The first fragment `awaits_tables` until its pending round has delivered the piggybacks' sums.
        try:
            if first.awaits_tables:
                first.read_tables_early()
                if first.awaits_tables or self._kv.participation.is_behind(pull_targets([first])):
                    # The round has failed, or the job has continued without this worker.
                    self._checkpoints.discard()
                elif first.left_out:
                    self._checkpoints.discard(own_only=True)
        except BaseException:
            self._checkpoints.discard()
            raise

        self._checkpoints.write()

    def announce(self, steps: int) -> None:
        """Announce a checkpoint to all workers if one is due: for this round or, with a delay, for the next round.

        Call this before the first fragment's round begins at step count `steps`.
        """
        if self._checkpoints.enabled:
            keys = pull_targets([self._fragments.first]) or self._fragments.global_weights()
            # An announcement arrives with a round's result. With a delay, that is too late for the step of that round.
            if self._schedule.max_delay:
                self._checkpoints.announce(keys, self._schedule.grid.next_start(steps), rounds_ahead=1)
            else:
                self._checkpoints.announce(keys, self._schedule.grid.last_start(steps), rounds_ahead=0)

    def copy(self, steps: int, weights: Mapping[Key, Array]) -> None:
        """Have the store copy this worker's state for a checkpoint, together with the unsent progress in `weights`.

        Call this at the end of the step in which the first fragment's round began.
        """
        self._checkpoints.copy(self._fragments.first.last_start(steps), lambda: self._unsent_progress(weights))

    def resumed_weights(self, may_differ: bool) -> dict[Key, NDArray]:
        """Return the initial weights: the global weights in this worker's dtypes, plus saved progress if `may_differ`.

        The unsent progress is removed from the checkpoint's unclaimed state in either case.
        """
        templates = self._fragments.templates
        weights = {key: rounded(array, templates[key].dtype) for key, array in self._fragments.global_weights().items()}

        # Unclaimed entries are those of the checkpoint that no registered state has taken yet.
        unclaimed = self._kv.checkpoints.registry.unclaimed
        saved = {name: unclaimed.pop(name) for name in list(unclaimed) if name.startswith(UNSENT_PROGRESS)}
        return with_unsent_progress(weights, saved) if may_differ else weights

    def _unsent_progress(self, weights: Mapping[Key, Array]) -> dict[str, NDArray]:
        """Return `weights` minus the last pushed weights, for all fragments but the first, by checkpoint entry name.

        The differences have the accumulator dtype, and are written into reused buffers.
        """
        others = [fragment for fragment in self._fragments if fragment is not self._fragments.first]
        pushed = dict(read({key: other.pushed_weights(key) for other in others for key in other.global_weights}))
        self._memory = {key: self._memory.get(key) or ReusedMemory() for key in pushed}

        progress = {}
        for key, current in read({key: weights[key] for key in pushed}):
            dtype = accumulator(current.dtype)
            out = self._memory[key].take(current.size * dtype.itemsize).view(dtype).reshape(current.shape)
            progress[_name(key)] = np.subtract(current, rounded(pushed[key], current.dtype), out=out, dtype=dtype)
        return progress


def with_unsent_progress(weights: Mapping[Key, NDArray], saved: Mapping[str, NDArray]) -> dict[Key, NDArray]:
    """Return a checkpoint's global `weights` plus the unsent progress in a worker's registered state, `saved`.

    A key without saved progress of the same shape keeps its global weights.
    """
    result = dict(weights)
    for key, value in weights.items():
        progress = saved.get(_name(key))
        if progress is not None and progress.shape == value.shape:
            result[key] = np.asarray(value.astype(progress.dtype) + progress).astype(value.dtype)
    return result


def _arrived_weights(reference: weakref.ref[Partition]) -> dict[Key, NDArray]:
    """Wait for all rounds in flight, and return the global weights, or {} if a round failed or the partition is freed.

    The other fragments were pushed before the first, whose result has arrived. So the wait is short.
    """
    fragments = reference()
    if fragments is None or any(fragment.join() for fragment in fragments):
        return {}
    return fragments.global_weights()


def _name(key: Key) -> str:
    """Return the name of the checkpoint entry that holds the unsent progress of `key`."""
    return f"{UNSENT_PROGRESS}{key!r}"
