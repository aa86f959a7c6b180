"""`Departure`: the collectives with which a worker ends a training run, so that the next run can use its store."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from weakref import WeakKeyDictionary, WeakSet

import numpy as np

from kvstore.errors import ConfigError, KVStoreError, OperationTimeoutError
from kvstore.local_steps.resume.catch_up import CatchUp
from kvstore.local_steps.timing.schedule import Schedule
from kvstore.runtime.handle import Handle
from kvstore.shared_types import LAST_STEP_TOPIC, Key
from kvstore.store import KVStore
from kvstore.values.dtypes import NDArray
from kvstore.wording import remedy

_NEWS_SECONDS = 3.0
"""Added to a `round_deadline`, because the scheduler learns the workers' steps from their heartbeats."""
_TRAINED_KEYS: WeakKeyDictionary[KVStore, set[Key]] = WeakKeyDictionary()
"""The names of all arrays that have ever been trained on each store, which cannot delete a key."""


class Departure:
    """The part of a `LoopEngine` that outlives it. It must not refer to the model, or to a copy of its weights.

    A script may drop its model long before its next run begins, and the garbage collector frees it at another time on
    each worker. The workers make the same calls here, whether their engine still exists or not.

    Attributes:
        schedule, catch_up: those of the engine, which replaces them when it restarts.
        finishes: how often the worker has finished at its current step. It pairs up the calls of a joiner, which may
            have missed the first, with the others'.
        exchanges: those of the rounds that may be in flight. The store holds each until it has ended.
        trained_keys: the names of all arrays that have ever been trained on the store.
    """

    def __init__(self, kv: KVStore, schedule: Schedule, catch_up: CatchUp) -> None:
        self._kv = kv
        self.schedule = schedule
        self.catch_up = catch_up
        self.finishes = 0
        self.exchanges: WeakSet[Handle] = WeakSet()
        self.trained_keys = _TRAINED_KEYS.setdefault(kv, set())

    def furthest(self, step: int, call: str) -> int:
        """Return `step` once all workers have reached it, or a later step as soon as any worker has passed it."""
        kv = self._kv
        kv.participation.step = self.schedule.steps  # the last call of `step` may have been refused
        deadline = None
        if self.catch_up.round_deadline is not None and kv.checkpoints.workers_replaceable:
            deadline = self.catch_up.round_deadline + _NEWS_SECONDS

        advice = remedy(script="Call finish() on every rank", command="See that worker's output")
        try:
            steps = kv.group_at_round(deadline).all_gather(step, f"{LAST_STEP_TOPIC}{step} ({call})", int)
        except OperationTimeoutError as error:
            raise OperationTimeoutError(f"{error}. {advice}", **error.facts) from None
        return int(max([step, *steps.values()]))

    def forget_finish(self) -> None:
        """Call it before the step count is set, or others would count idle steps up to the old one."""
        self._kv.participation.step = None
        self._kv.participation.raised_at = None
        self.finishes = 0

    def leave(self) -> None:
        """End the run. Raises ConfigError if the other workers train on, since they would wait for this one."""
        schedule = self.schedule
        step = schedule.steps
        may_be_awaited = self._kv.num_workers > 1 and not (self.catch_up.is_behind or self.finishes)
        while may_be_awaited and (furthest := self.furthest(step, "close")) > step:
            step = furthest
            if any(schedule.last_start(fragment, step) > schedule.steps for fragment in range(schedule.fragments)):
                raise ConfigError(
                    f"worker {self._kv.rank} has given up its training at step {schedule.steps} to begin another, but "
                    "the other workers train on, so it has to leave the job. If it ran out of memory, as under "
                    "auto_find_batch_size, start it again with a smaller batch size"
                )
        self.forget_finish()

    def release_keys(self, keep: Iterable[Key] = ()) -> dict[Key, NDArray]:
        """Empty the keys that were ever trained, except those in `keep`. Return their new values. All ranks call it."""
        for exchange in list(self.exchanges):
            with suppress(KVStoreError):  # the result is no longer needed
                exchange.wait()

        names = sorted(self.trained_keys.difference(keep), key=str)
        empty: dict[Key, NDArray] = {name: np.empty(0, np.float32) for name in names}
        if empty:
            self._kv.broadcast(list(empty), list(empty.values()))
        return empty
