"""`LocalSteps` (DiLoCo): workers run local steps; the servers apply an outer optimizer to the mean pseudo-gradient.

Douillard et al., "DiLoCo: Distributed Low-Communication Training of Language Models", arXiv 2311.08105. One round:

- Each worker w takes H steps with its inner optimizer, from the global weights x to x_w.
- It pushes the pseudo-gradient x - x_w.
- The servers average over the workers and take one step of the outer optimizer, `diloco`: SGD with Nesterov momentum.
  By default they flatten the singular values of the mean first (`spectral`).
- All workers continue from the new x. Their inner optimizers keep their state.

A worker thus communicates once every H steps, and its traffic can be compressed to two bits per element.

Two techniques from "Streaming DiLoCo" (arXiv 2501.18512) hide that communication. With a `delay`, workers keep training
while a round is in flight. When its result x is applied, x_w becomes x + (x_w - x_s), where x_s is the value that x_w
had when it was sent; x_w - x_s counts towards the next round. With `fragments`, groups of arrays synchronize at
staggered steps, which spreads the traffic evenly.

An external update y, such as weights that the user loads between rounds (`set_weights`), is not a pseudo-gradient.
Before its next push, rank 0 sets the servers' x to y, uncompressed, and pushes y - x_w. Other workers need not know
about it: their pushes stay small.

A worker that joins a running job, or misses a `round_deadline`, is *behind*. Within one call of `step` it catches up
with the global weights and the step count, while the others continue (`KVStore.participation`).
"""

from __future__ import annotations

import logging
from collections.abc import Container, Iterator, Mapping
from contextlib import contextmanager
from datetime import timedelta
from enum import Enum, auto
from typing import Annotated, Any
from weakref import WeakKeyDictionary

from msgspec import Meta

from kvstore.compression.policy import AUTO
from kvstore.errors import ConfigError, KVStoreError
from kvstore.local_steps.arrays import broadcast, checksum, flatten, validate, write
from kvstore.local_steps.balance import Balancer
from kvstore.local_steps.fragment import Fragment, is_aborted, partition
from kvstore.local_steps.outer import Merge, is_default, outer_optimizer
from kvstore.local_steps.settings import (
    OUTLIER_FACTOR,
    aliased,
    check_equal_on_all_ranks,
    check_outlier_factor,
    deadline_seconds,
    sync_interval,
)
from kvstore.local_steps.step_count import record_round, recorded_step, steps_after
from kvstore.optimizer.rules import Decay
from kvstore.optimizer.schedules import Rate
from kvstore.optimizer.spec import OptimizerSpec
from kvstore.piggyback import Piggyback
from kvstore.runtime.interrupts import held
from kvstore.shared_types import Key
from kvstore.store import KVStore
from kvstore.validation import convert_value, wrong_parameter
from kvstore.values.arrays import describe, host_view
from kvstore.values.dtypes import NDArray

log = logging.getLogger("kvstore")

_OWNERS: WeakKeyDictionary[KVStore, object] = WeakKeyDictionary()
"""For each store, the token of the newest `LocalSteps`, which has set its optimizer, compression and keys."""


class _Phase(Enum):
    """Says what the arrays are that the user passes next. `load_state_dict` leaves TRAINING until the next step."""

    TRAINING = auto()
    RESUMING = auto()
    """The store has loaded the same checkpoint. The arrays are this worker's part of it, not an external update."""
    RESUMING_WITHOUT_STORE = auto()
    """The servers have other global weights. The arrays replace them, as an external update."""


class LocalSteps:
    """Local SGD with an outer optimizer (DiLoCo), for arrays of any library. It communicates every `sync_every` steps::

        local = kvstore.LocalSteps(kv, weights, sync_every=100)
        weights = local.start
        for batch in data:                                  # this worker's shard
            weights = update(weights, batch)                # any inner optimizer; never reset it
            weights = local.step(weights)                   # every 100th call synchronizes

    All ranks must create it at the same point with the same settings, and call `step` the same number of times. It sets
    the store's optimizer and compression, so a store supports only one instance at a time: the one created last.
    """

    def __init__(
        self,
        kv: KVStore,
        arrays: Mapping[Any, Any],
        every: int | None = None,
        *,
        sync_every: int | None = None,
        outer_lr: float | None = None,
        outer_momentum: float | None = None,
        outer_merge: Merge | None = None,
        compression_params: Mapping[str, Any] | str | None = AUTO,
        delay: int = 0,
        fragments: int = 1,
        balance: bool = False,
        round_deadline: float | str | timedelta | None = None,
        outlier_factor: float | None = OUTLIER_FACTOR,
        learning_rate: float | None = None,
        momentum: float | None = None,
    ) -> None:
        """Args:
            kv: a synchronous store.
            arrays: a mapping, possibly nested, from names to floating-point arrays. They are overwritten with rank 0's
                values. Jax arrays are immutable, so continue from `start` instead.
            sync_every: the number of steps per round, H in the paper; typically 20 to 500. None means 100.
            outer_lr, outer_momentum: settings of the outer optimizer, SGD with Nesterov momentum. If neither is given,
                the rate is 1 and the momentum rises from 0 to 0.5 over 16 rounds. If one is given, the other is
                DiLoCo's 0.7 or 0.9. Momentum defaults to 0 if `sync_every` is below 50 or the codec uses error
                feedback, and without momentum the rate defaults to 1.
            outer_merge: 'spectral' takes the square roots of the singular values of the mean pseudo-gradient, and keeps
                its norm; 'mean' is the plain mean. None means 'spectral', unless `outer_lr` or `outer_momentum` is
                given or the codec uses error feedback.
            compression_params: as in `KVStore.set_gradient_compression`; None sends full precision.
            delay: the number of steps between starting a round and applying its result; less than `sync_every`.
            fragments: the number of groups of arrays that synchronize in turn, `sync_every / fragments` steps apart.
            balance: let stragglers take fewer steps per round, so that no worker waits. `steps` then counts the fastest
                worker's steps. Ranks call `step` different numbers of times, so loop `while local.steps < total`.
            round_deadline: seconds, or a duration such as '2min'. That long after its first push, a round completes
                without the late workers. They catch up and skip steps, so loop `while local.steps < total`.
            outlier_factor: with three or more workers, a round leaves out a pseudo-gradient that is not finite, or
                whose norm is this many times the median. That worker continues from the global weights, and its
                `times_left_out` rises. None turns both checks off.
            every, learning_rate, momentum: aliases of `sync_every`, `outer_lr` and `outer_momentum`.

        Raises:
            ConfigError: the store is asynchronous or a gossip store.
            ParameterError: a parameter is out of range, or a codec with error feedback is combined with momentum or
                the spectral merge.
            ArrayError: an array is read-only or not floating-point.
            MismatchError: the workers' settings differ. Nothing has changed.
        """  # fmt: skip
        if not isinstance(kv, KVStore) or not kv.is_capable("optimizer") or kv.type.endswith("_async"):
            name = kv.type if isinstance(kv, KVStore) else type(kv).__name__
            raise ConfigError(f"LocalSteps requires a synchronous store such as 'dist_sync', got {name!r}")
        named = flatten(arrays)
        every = sync_interval(sync_every, every)
        learning_rate = aliased(Rate, outer_lr=outer_lr, learning_rate=learning_rate)
        momentum = aliased(Decay, outer_momentum=outer_momentum, momentum=momentum)
        delay = convert_value(delay, Annotated[int, Meta(ge=0, lt=every)], "delay", "LocalSteps")
        most = min(every, len(named))
        fragments = convert_value(fragments, Annotated[int, Meta(ge=1, le=most)], "fragments", "LocalSteps")
        outer = outer_optimizer(learning_rate, momentum, every, compression_params, outer_merge)
        outlier_factor = check_outlier_factor(outlier_factor)
        schedule = {"sync_every": every, "delay": delay, "fragments": fragments, "balance": bool(balance)}
        deadline = deadline_seconds(round_deadline, compression_params)
        check_equal_on_all_ranks(
            kv,
            outer,
            compression_params,
            list(named),
            round_deadline=deadline,
            outlier_factor=outlier_factor,
            **schedule,
        )

        self.kvstore = kv
        self.sync_every = self.every = every
        self.delay = delay
        self.round_deadline = deadline
        self.catch_ups = 0
        """How often this worker has caught up, after it joined a running job or was late."""
        self.frozen: Container[Key] = ()
        """The names of arrays that are no longer trained. The outer momentum does not move them."""
        self._token = _configure_store(kv, outer, compression_params)
        self._balancer = Balancer(every, kv.rank, kv.num_workers) if balance else None
        if self._balancer is not None:
            self._balancer.define(kv)
        self._fragments = partition(kv, broadcast(kv, named), fragments, every, outlier_factor)
        self._fragments[0].piggybacks += [self._balancer] if self._balancer else []
        self._piggyback_states: Mapping[str, Any] = {}
        """Those of the last `load_state_dict`, for piggybacks that are attached after it."""
        self.times_left_out = 0
        """How often this worker was faulty and continued from the global weights. When it rises, reset the state of the
        inner optimizer."""
        self.recovery = "Reset its inner optimizer's state, which may be corrupt too, when `times_left_out` rises"
        """The end of the warning about that. A binding that repairs the state says so here."""
        self._phase = _Phase.TRAINING
        self._synced = True
        """Whether all workers have the same weights, once they have applied the result of the last round."""
        self.steps = steps_after(kv, kv.joined_at, every) if kv.joined_at else 0
        """The step count. A replacement worker and a resumed job do not begin at 0, so train
        `while local.steps < total`."""
        self._behind = kv.participation.is_behind(())
        self._announced = False
        """Whether the servers know the step from which this worker trains."""
        if self._behind and (job_step := kv.participation.job_step) is not None:
            self.steps = job_step
        self.start = write(arrays, self._global_weights().items())
        """The arrays with rank 0's values: `arrays` itself, or new ones where they are immutable."""

    def step(self, arrays: Mapping[Any, Any]) -> Mapping[Any, Any]:
        """Call it after each step of the inner optimizer. Every `sync_every` calls, it synchronizes the workers.

        Args:
            arrays: the current values, with the initial names, shapes and dtypes.

        Returns:
            The values to continue from: `arrays` itself, updated in place after a round. Immutable arrays are replaced
                by new ones.

        Raises:
            ParameterError, ArrayError: names, shapes or dtypes have changed. The call does not count as a step.
            ConfigError: a newer LocalSteps uses this store.
            NonFiniteError: a rank's weights contain NaN or infinity, and the round cannot do without it (see
                `outlier_factor`). All ranks raise it in the same step.
            KVStoreError: a worker was lost or timed out.

        After the last two, no value has changed. Training may continue after them or after Ctrl-C, and the call counts
        as a step.
        """
        self._check_owner()
        if self._behind and (caught_up := self._catch_up(arrays)) is not None:
            return caught_up
        if not self._announced:
            self._announce([], self.steps)
        steps, starting, ending = self._schedule()
        without_store = self._phase is _Phase.RESUMING_WITHOUT_STORE
        weights = self._validate(arrays) if starting or ending or without_store or not self.steps else {}
        if without_store:
            self.set_weights(weights)
        if not self.steps:
            for fragment in self._fragments:
                fragment.observe_first_step(weights)
        self.steps, self._phase = steps, _Phase.TRAINING
        for fragment in self._fragments:
            fragment.local_steps += 1
        self._synced = bool(starting) and not self.delay and len(self._fragments) == 1
        if self._balancer is not None:
            self._balancer.stop_timer()
        try:
            with self._synchronizing():
                if starting:  # with `balance`, this step may have passed the count at which their rounds begin
                    self._announce(starting, max(steps - (steps - f.offset) % self.sync_every for f in starting))
                for fragment in starting:
                    fragment.prepare_sync(weights, self.steps, self.frozen, borrow=not self.delay)
                if self._fragments[0] in starting:
                    record_round(self.kvstore, self.steps)
                arrays = self._perform_sync(ending, arrays, weights)
            return self._catch_up_if_behind(arrays)
        finally:
            if self._balancer is not None:
                self._balancer.start_timer()

    def finish(self, arrays: Mapping[Any, Any]) -> Mapping[Any, Any]:
        """Synchronize all workers with a final, shorter round. Every rank must call it after the same step.

        It does nothing if they already have the same weights. Training may continue, with rounds at the usual steps.
        With `balance`, `steps` first advances to a multiple of `sync_every`. Result and errors are as in `step`.
        """
        self._check_owner()
        weights = self._validate(arrays)
        if self._phase is _Phase.RESUMING_WITHOUT_STORE:
            self.set_weights(weights)
        last_step = self.steps if self._balancer is None else self.steps + -self.steps % self.sync_every
        arrays = self._catch_up_if_behind(arrays)
        while self.steps < last_step:  # with `balance`, other ranks may be a round ahead
            arrays = self.step(arrays)
        with self._synchronizing():
            pending = [fragment for fragment in self._fragments if fragment.pending is not None]
            arrays = self._perform_sync(pending, arrays, self._validate(arrays))
            arrays = self._catch_up_if_behind(arrays)
            if self.steps > last_step:  # the others have finished without this worker, and have continued
                return arrays
            if self._synced:
                self._announce([], self.steps, final=True)
                return arrays
            weights, self._phase, self._synced = self._validate(arrays), _Phase.TRAINING, True
            fragments = [fragment for fragment in self._fragments if fragment.global_weights]
            self._announce(fragments, self.steps, final=True)
            for fragment in fragments:
                fragment.prepare_sync(weights, self.steps, self.frozen, borrow=True)
            record_round(self.kvstore, self.steps)
            return self._catch_up_if_behind(self._perform_sync(fragments, arrays, weights))

    @property
    def syncs_next(self) -> bool:
        """Whether the next call of `step` sends weights or writes them."""
        _, starting, ending = self._schedule()
        return bool(starting or ending) or self._behind

    def attach(self, rider: Piggyback) -> None:
        """Send a table with the rounds. Every rank must call it at the same point, before its first step."""
        piggyback = rider  # the argument keeps its released name
        if self._announced or any(piggyback.name == other.name for other in self._fragments[0].piggybacks):
            raise ConfigError(f"LocalSteps takes one {piggyback.name}, which must be created before the first step")
        piggyback.define(self.kvstore)
        self._fragments[0].piggybacks.append(piggyback)
        if piggyback.table.any():  # the job has completed rounds before this worker joined
            piggyback.after_round()
        elif self.steps:
            piggyback.load_state(self._piggyback_states.get(piggyback.name))

    def set_weights(self, arrays: Mapping[Any, Any]) -> None:
        """Continue from weights that were loaded or reinitialized. Call it before the next update modifies them.

        The change is not compressed, averaged or scaled by the outer optimizer, whose momentum for these arrays is
        reset. All workers get rank 0's values in the next round, whether or not they make the same call.

        Args:
            arrays: all of the arrays, or only those that changed.

        Raises:
            ParameterError, ArrayError: names, shapes or dtypes have changed.
        """
        global_weights = self._global_weights()
        weights = validate(arrays, global_weights, subset=True)
        if self._phase is _Phase.RESUMING:
            return
        for fragment in self._fragments:
            keys = [key for key in fragment.global_weights if key in weights]
            fragment.external_updates |= {key: host_view(weights[key], key).copy() for key in keys}
        if len(weights) == len(global_weights):
            self._phase = _Phase.TRAINING

    def rebind(self, arrays: Mapping[Any, Any]) -> Mapping[Any, Any]:
        """Train a different set of arrays from now on. Every rank must call it with the same names, at the same step.

        New arrays, and those with a different shape or dtype, get rank 0's values. The others are not affected. The
        result is as in `step`, and the errors are as in the constructor.
        """
        named = flatten(arrays)
        templates = {key: describe(array, key) for key, array in named.items()}
        unchanged = {
            key
            for key, array in self._global_weights().items()
            if key in templates and (templates[key].shape, templates[key].dtype) == (array.shape, array.dtype)
        }
        for fragment in self._fragments:
            fragment.join()
        added = broadcast(self.kvstore, {key: array for key, array in named.items() if key not in unchanged})
        for fragment in self._fragments:
            fragment.retain(unchanged)
        for key, array in added.items():
            min(self._fragments, key=lambda fragment: len(fragment.global_weights)).global_weights[key] = array
        return write(arrays, added.items())

    def state_dict(self) -> dict[str, Any]:
        """Return this worker's state: its step count and, if a round is in flight, the values that it sent.

        It waits for such a round, which may be aborted. `kv.save(path)` saves the model and the outer momentum on the
        servers. With both, and the worker's own arrays and inner optimizer, training resumes bit for bit.
        """
        state: dict[str, Any] = {"steps": self.steps, "sent": {}, "loaded": {}, "synced": self._synced}
        for fragment in self._fragments:
            aborted = is_aborted(fragment.join())
            sent, external_updates = fragment.state(aborted)
            state["sent"] |= sent
            state["loaded"] |= external_updates
            state["synced"] &= not aborted
            if piggybacks := fragment.piggyback_states(aborted):
                state["riders"] = piggybacks
        return state | {"checksum": checksum(self._global_weights().values())}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Resume from a `state_dict`. Call `kv.load(path)` before it, and restore the worker's own arrays after it.

        Without `kv.load`, all workers continue from rank 0's arrays, and the outer momentum is reset.
        """
        if not isinstance(state, Mapping) or not isinstance(state.get("steps"), int) or "sent" not in state:
            raise wrong_parameter("LocalSteps", "state", state, "the result of state_dict")
        for fragment in self._fragments:
            fragment.join()
        global_weights = self._global_weights()
        self.kvstore.pull(list(global_weights), out=list(global_weights.values()))
        self.steps, self._announced = state["steps"], False
        if "checksum" in state:
            store_matches = state["checksum"] == checksum(global_weights.values())
        else:  # written by an earlier version
            store_matches = self.kvstore.round > 0 or self.steps < self.sync_every
        self._phase = _Phase.RESUMING if store_matches else _Phase.RESUMING_WITHOUT_STORE
        self._synced = store_matches and bool(state.get("synced"))
        sent, external_updates = (state.get(part, {}) if store_matches else {} for part in ("sent", "loaded"))
        for fragment in self._fragments:
            fragment.load_state(sent, external_updates)
        self._piggyback_states = state.get("riders", {})
        for piggyback in self._fragments[0].piggybacks:
            piggyback.load_state(self._piggyback_states.get(piggyback.name))

    def _schedule(self) -> tuple[int, list[Fragment], list[Fragment]]:
        """Return the count after the next step, the fragments whose round begins in it, and those whose round ends."""
        steps = self.steps + 1 if self._balancer is None else self._balancer.next_step(self.steps)
        starting, ending = [], []
        for fragment in self._fragments:
            if not fragment.global_weights and not fragment.piggybacks:
                continue  # `rebind` has removed its arrays
            # With `balance`, a step may pass the count at which a round begins.
            rounds, age = divmod(steps - fragment.offset, self.sync_every)
            if starts := rounds > (self.steps - fragment.offset) // self.sync_every:
                starting.append(fragment)
            if age >= self.delay and (starts or fragment.pending is not None):
                ending.append(fragment)
        return steps, starting, ending

    @contextmanager
    def _synchronizing(self) -> Iterator[None]:
        """Let Ctrl-C interrupt only waits, since all ranks must begin the same rounds. Those may borrow the weights."""
        with held():
            try:
                yield
            finally:
                for fragment in self._fragments:
                    fragment.copy_borrowed()

    def _perform_sync(
        self, fragments: list[Fragment], arrays: Mapping[Any, Any], weights: Mapping[Key, Any]
    ) -> Mapping[Any, Any]:
        """Wait for the pending rounds of `fragments`, then apply their results: all of them, or none after an error."""
        if not fragments:
            return arrays
        try:
            for fragment in fragments:
                fragment.wait()
        except KVStoreError as error:
            self._synced &= not is_aborted(error)
            raise
        if reason := next((fragment.left_out for fragment in fragments if fragment.left_out), None):
            arrays = self._recover(arrays, reason)
        else:
            arrays = write(arrays, (pair for fragment in fragments for pair in fragment.result(weights)))
        for fragment in fragments:
            fragment.end_round()
        self._behind = self.kvstore.participation.is_behind(self._outs(fragments))
        return arrays

    def _announce(self, starting: list[Fragment], step: int, final: bool = False) -> None:
        keys, pushed = self._outs(self._fragments), self._outs(starting)
        self.kvstore.participation.announce(keys, pushed, step, final, self.round_deadline)
        self._announced = True

    def _catch_up_if_behind(self, arrays: Mapping[Any, Any]) -> Mapping[Any, Any]:
        return (self._catch_up(arrays) if self._behind else None) or arrays

    def _catch_up(self, arrays: Mapping[Any, Any]) -> Mapping[Any, Any] | None:
        """Enter the job's rounds, and return the global weights; None if a joiner's first step is still valid."""
        self._validate(arrays)
        kv, joins, steps = self.kvstore, not self._announced, self.steps
        # A joiner's first step may lie beyond the target, unless the job is at its start or at a periodic checkpoint.
        # There the step must count, or a restored schedule would be one step ahead.
        before = checksum(self._global_weights().values()) if joins and steps == recorded_step(kv) else None
        with held():
            for fragment in self._fragments:
                fragment.join()
            entered = kv.participation.catch_up(self._outs(self._fragments))
            self._behind, self._announced = False, True
            self.catch_ups += 1
            if entered is not None:
                self.steps = entered.step if joins else max(steps, entered.step)
                record_round(kv, entered.step)
            ends_round = not self.steps % self.sync_every and not self.delay and len(self._fragments) == 1
            self._phase, self._synced = _Phase.TRAINING, ends_round or (entered is not None and entered.final)
            for fragment in self._fragments:
                fragment.load_state({}, {})
                for piggyback in fragment.piggybacks:
                    piggyback.after_round()
            if self._balancer is not None:
                self._balancer.start_timer()
            if not joins:
                log.warning(
                    "rank %d was late for a round at step %d, and continues at step %d", kv.rank, steps, self.steps
                )
            elif before is not None and self.steps == steps and before == checksum(self._global_weights().values()):
                return None
            return self._reset(arrays)

    @staticmethod
    def _outs(fragments: list[Fragment]) -> dict[Key, NDArray]:
        return {key: array for fragment in fragments for key, array in fragment.outs().items()}

    def _recover(self, arrays: Mapping[Any, Any], reason: str) -> Mapping[Any, Any]:
        """Continue from the global weights in all fragments: one that kept its NaN would spread it to the others."""
        for fragment in self._fragments:
            if fragment.pending is not None and fragment.pending.handle is not None:
                fragment.wait()
        arrays = self._reset(arrays)
        self.times_left_out += 1
        log.warning(
            "worker %d was left out of a round at step %d, and continues from the global weights: %s. %s",
            self.kvstore.rank, self.steps, reason, self.recovery,
        )  # fmt: skip
        return arrays

    def _reset(self, arrays: Mapping[Any, Any]) -> Mapping[Any, Any]:
        """Discard this worker's progress, and write the global weights."""
        return write(arrays, (pair for fragment in self._fragments for pair in fragment.reset().items()))

    def _global_weights(self) -> dict[Key, NDArray]:
        return {key: array for fragment in self._fragments for key, array in fragment.global_weights.items()}

    def _validate(self, arrays: Mapping[Any, Any]) -> dict[Key, Any]:
        return validate(arrays, self._global_weights())

    def _check_owner(self) -> None:
        if _OWNERS[self.kvstore] is not self._token:
            raise ConfigError(
                f"a newer LocalSteps has taken over this {self.kvstore.type!r} store, which supports only one at a "
                "time: create one for the arrays of all models, LocalSteps(kv, {'first': ..., 'second': ...})"
            )


def _configure_store(kv: KVStore, outer: OptimizerSpec, compression_params: Mapping[str, Any] | str | None) -> object:
    """Set the store's optimizer and compression, and return the token of its new owner."""
    kv.set_optimizer(outer)
    if is_default(outer):  # a resumed job keeps the settings it began with, whatever the default was then
        kv.restore_optimizer_settings()
    token = _OWNERS[kv] = object()
    if compression_params is not None:
        kv.set_gradient_compression(compression_params)
    elif kv.is_capable("compression"):
        kv.clear_gradient_compression()
    return token
