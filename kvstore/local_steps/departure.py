"""`Departure`: the collectives with which a worker ends a training run, so that the next run can use its store.

Loops may end at different steps. A worker that wants to finish reports its step to the scheduler. The answer is that
step once all workers are there, or a later one as soon as any worker has passed it (`server/scheduler/collective.py`).
The worker then counts *idle* steps up to that one, so that the others' rounds complete, and asks again. DDP's `Join`
treats uneven inputs in the same way.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from weakref import WeakKeyDictionary

import numpy as np

from kvstore.errors import ConfigError, KVStoreError, OperationTimeoutError
from kvstore.local_steps.run_state import RunState
from kvstore.shared_types import LAST_STEP_TOPIC, Key
from kvstore.store import KVStore
from kvstore.values.dtypes import NDArray
from kvstore.wording import remedy

log = logging.getLogger("kvstore")

_HEARTBEAT_MARGIN_SECONDS = 3.0
"""Seconds added to `round_deadline` when waiting for other workers, whose steps reach the scheduler only by heartbeats.
"""
_TRAINED_KEYS: WeakKeyDictionary[KVStore, set[Key]] = WeakKeyDictionary()
"""The names of all arrays that have ever been trained on each store. A store cannot delete a key."""


class Departure:
    """The part of a `ScriptLoop` that ends its training run together with the other workers. It outlives the engine.

    A script may drop its model long before its next run begins, and the garbage collector frees the model at a
    different time on each worker. So the workers make the same collective calls here, whether or not their engine still
    exists. This object must not refer to the model, or to a copy of its weights.

    Attributes:
        finishes: How often the worker has called `finish` at its current step. This number matches a joiner's calls
            with the other workers' calls, since the joiner may have missed their first.
    """

    def __init__(self, kv: KVStore, run: RunState) -> None:
        """Follow `run`, with no call of `finish` so far."""
        self._kv = kv
        self._trained_keys = _TRAINED_KEYS.setdefault(kv, set())
        self._stops_others = True
        self.follow(run)
        self.forget_finish()

    def follow(self, run: RunState) -> None:
        """Keep the parts of `run` that hold no weights, and record the keys that it trains.

        Call this after a restart, and when the run's arrays have changed.
        """
        self._schedule = run.schedule
        self._catch_up = run.catch_up
        self._exchanges = run.exchanges
        self._trained_keys.update(run.partition.templates)

    def forget_finish(self) -> None:
        """Forget all calls of `finish`, and withdraw the step and the exception time that this worker reports.

        Call this before the step count is set. Otherwise other workers would count idle steps up to the old count.
        """
        self._kv.participation.report_step(None)
        self.finishes = 0
        self._has_asked = False  # Whether this `finish` has asked the scheduler for the furthest step.
        self._is_early = False  # Whether this worker counts idle steps because another has trained further.

    def before_step(self) -> None:
        """Report the step that begins. Training continues, so any earlier `finish` or exception no longer counts.

        The report cannot wait, since the step's round may wait for a worker that wants to finish. A worker that is
        behind does not know its next step yet.
        """
        participation = self._kv.participation
        next_step = self._schedule.next_step(self._schedule.steps)
        participation.report_step(participation.step if self._catch_up.is_behind else next_step)
        self.finishes = 0
        self._has_asked = False

    def after_finish(self) -> None:
        """Count a completed `finish`. The next one asks the scheduler again."""
        self.finishes += 1
        self._has_asked = False

    @property
    def asks_to_stop(self) -> bool:
        """Whether this worker's loop has ended early, and the others should stop after their next round."""
        return self._is_early and self._stops_others

    @property
    def others_have_finished(self) -> bool:
        """Whether this worker has caught up with others that have called `finish`, and has yet to call it."""
        return self._catch_up.entered_at_finish and not self.finishes

    def reach_last_step(self, idle_step: Callable[[], object], stops_others: bool) -> None:
        """Call `idle_step` until this worker has reached the furthest worker's step, as `LoopEngine` describes."""
        self._stops_others = stops_others
        schedule = self._schedule
        target_step = schedule.steps

        # Idle up to the target, then ask the scheduler for the furthest step. Stop when no worker is further.
        while self._kv.num_slots > 1:
            with schedule.idling():
                while schedule.steps < max(target_step, schedule.common_step()):
                    idle_step()

            # `_has_asked` is already set if `finish` is repeated after Ctrl-C.
            if self.others_have_finished or self._has_asked:
                break
            self._has_asked = True
            target_step = self._wait_for_furthest_step(schedule.steps, f"finish {self.finishes + 1}")
            if target_step == schedule.steps:
                break

            if not self._is_early:
                self._is_early = True
                action = "asks the others to stop after their next round"
                if not stops_others:
                    action = "waits for the others to end theirs"
                log.info("worker %d has ended its loop at step %d, and %s", self._kv.rank, schedule.steps, action)

            # Idle up to the next round. A worker that only followed the heartbeats could be late for every round.
            if schedule.config.settings.round_deadline is not None:
                target_step = schedule.grid.next_start(target_step - 1)

        self._is_early = False

    def _wait_for_furthest_step(self, step: int, call: str) -> int:
        """Wait until all workers have reached `step` or any has passed it, and return the furthest step reported.

        This is a collective through the scheduler, and `call` is part of its topic. In a job with a `round_deadline`
        whose workers are replaceable, the wait for late workers is limited by that deadline.

        Raises:
            OperationTimeoutError: Another worker has not answered in time.
        """
        kv = self._kv
        kv.participation.step = self._schedule.steps  # The last call of `step` may have been refused.
        deadline = self._schedule.config.settings.round_deadline if kv.checkpoints.workers_replaceable else None
        if deadline is not None:
            deadline += _HEARTBEAT_MARGIN_SECONDS

        advice = remedy(script="Call finish() on every rank", command="See that worker's output")
        try:
            steps_by_rank = kv.group_at_round(deadline).all_gather(step, f"{LAST_STEP_TOPIC}{step} ({call})", int)
        except OperationTimeoutError as error:
            raise OperationTimeoutError(f"{error}. {advice}", **error.facts) from None
        return int(max([step, *steps_by_rank.values()]))

    def leave(self) -> None:
        """End this worker's run, after waiting for the other workers to end theirs.

        It ends with `forget_finish`. It neither closes the store nor releases its keys.

        It does not wait if this worker is alone, is behind the job, or has called `finish`.

        Raises:
            ConfigError: The other workers have trained on into a new round, in which they would wait for this worker.
        """
        schedule = self._schedule
        step = schedule.steps
        may_be_awaited = self._kv.num_slots > 1 and not (self._catch_up.is_behind or self.finishes)

        # Follow the other workers' steps until they stop too. They must not begin a round that this worker has not
        # begun.
        while may_be_awaited and (furthest := self._wait_for_furthest_step(step, "close")) > step:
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

        The empty arrays are broadcast through the store, which frees the keys' memory on the servers.

        All ranks must call this. It first waits for the rounds in flight.

        Returns:
            The empty array of each released key.
        """
        for exchange in list(self._exchanges):
            with suppress(KVStoreError):  # The result is no longer needed.
                exchange.wait()

        # A store cannot delete a key, but an empty value frees its memory. Sorting gives all ranks the same order.
        names = sorted(self._trained_keys.difference(keep), key=str)
        empty: dict[Key, NDArray] = {name: np.empty(0, np.float32) for name in names}
        if empty:
            self._kv.broadcast(list(empty), list(empty.values()))
        return empty
