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

_HEARTBEAT_MARGIN_SECONDS = 3.0
"""Seconds added to `round_deadline` when waiting for other workers, whose steps reach the scheduler only by heartbeats.
"""
_TRAINED_KEYS: WeakKeyDictionary[KVStore, set[Key]] = WeakKeyDictionary()
"""The names of all arrays that have ever been trained on each store. A store cannot delete a key."""


class Departure:
    """The part of a `LoopEngine` that ends its training run together with the other workers, and that outlives it.

    A script may drop its model long before its next run begins, and the garbage collector frees the model at a
    different time on each worker. So the workers make the same collective calls here, whether or not their engine still
    exists. This object must not refer to the model, or to a copy of its weights.

    Attributes:
        schedule, catch_up: The engine's objects. The engine replaces them when it restarts.
        finishes: How often the worker has called `finish` at its current step. This number matches a joiner's calls
            with the other workers' calls, since the joiner may have missed their first.
        exchanges: The handles of the rounds that may be in flight. The store keeps each alive until it has ended.
        trained_keys: The names of all arrays that have ever been trained on the store.
    """

    def __init__(self, kv: KVStore, schedule: Schedule, catch_up: CatchUp) -> None:
        """Start with no `finish` calls and no rounds in flight, and share `trained_keys` with earlier runs on `kv`."""
        self._kv = kv
        self.schedule = schedule
        self.catch_up = catch_up
        self.finishes = 0
        self.exchanges: WeakSet[Handle] = WeakSet()
        self.trained_keys = _TRAINED_KEYS.setdefault(kv, set())

    def wait_for_furthest_step(self, step: int, call: str) -> int:
        """Wait until all workers have reached `step` or any has passed it, and return the furthest step reported.

        This is a collective through the scheduler, and `call` is part of its topic. In a job with a `round_deadline`
        whose workers are replaceable, the wait for late workers is limited by that deadline.

        Raises:
            OperationTimeoutError: Another worker has not answered in time.
        """
        kv = self._kv
        kv.participation.step = self.schedule.steps  # The last call of `step` may have been refused.
        deadline = None
        if self.catch_up.round_deadline is not None and kv.checkpoints.workers_replaceable:
            deadline = self.catch_up.round_deadline + _HEARTBEAT_MARGIN_SECONDS

        advice = remedy(script="Call finish() on every rank", command="See that worker's output")
        try:
            steps_by_rank = kv.group_at_round(deadline).all_gather(step, f"{LAST_STEP_TOPIC}{step} ({call})", int)
        except OperationTimeoutError as error:
            raise OperationTimeoutError(f"{error}. {advice}", **error.facts) from None
        return int(max([step, *steps_by_rank.values()]))

    def forget_finish(self) -> None:
        """Reset the count of `finish` calls, and withdraw the step and exception time that this worker reports.

        Call this before the step count is set. Otherwise other workers would count idle steps up to the old count.
        """
        self._kv.participation.step = None
        self._kv.participation.raised_at = None
        self.finishes = 0

    def leave(self) -> None:
        """End this worker's run, after waiting for the other workers to end theirs.

        It ends with `forget_finish`. It neither closes the store nor releases its keys.

        It does not wait if this worker is alone, is behind the job, or has called `finish`.

        Raises:
            ConfigError: The other workers have trained on into a new round, in which they would wait for this worker.
        """
        schedule = self.schedule
        step = schedule.steps
        may_be_awaited = self._kv.num_slots > 1 and not (self.catch_up.is_behind or self.finishes)

        # Follow the other workers' steps until they stop too. They must not begin a round that this worker has not
        # begun.
        while may_be_awaited and (furthest := self.wait_for_furthest_step(step, "close")) > step:
            step = furthest
            new_round_began = any(
                schedule.last_start(fragment, step) > schedule.steps for fragment in range(schedule.fragments)
            )
            if new_round_began:
                raise ConfigError(
                    f"worker {self._kv.rank} has given up its training at step {schedule.steps} to begin another, but "
                    "the other workers are still training, so it has to leave the job. If it ran out of memory, as "
                    "under auto_find_batch_size, start it again with a smaller batch size"
                )

        self.forget_finish()

    def release_keys(self, keep: Iterable[Key] = ()) -> dict[Key, NDArray]:
        """Replace the values of all keys that were ever trained, except those in `keep`, with empty arrays.

        The empty arrays are broadcast through the store, which frees the keys' memory on the servers. `trained_keys`
        keeps the names.

        All ranks must call this. It first waits for the rounds in flight.

        Returns:
            The empty array of each released key.
        """
        for exchange in list(self.exchanges):
            with suppress(KVStoreError):  # The result is no longer needed.
                exchange.wait()

        # A store cannot delete a key, but an empty value frees its memory. Sorting gives all ranks the same order.
        names = sorted(self.trained_keys.difference(keep), key=str)
        empty: dict[Key, NDArray] = {name: np.empty(0, np.float32) for name in names}
        if empty:
            self._kv.broadcast(list(empty), list(empty.values()))
        return empty
