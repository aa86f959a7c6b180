"""`LocalSteps` (DiLoCo): workers run local steps; the servers apply an outer optimizer to the mean pseudo-gradient.

Douillard et al., "DiLoCo: Distributed Low-Communication Training of Language Models", arXiv 2311.08105. One round:

- Each worker w takes H steps with its inner optimizer, from the global weights x to x_w.
- It pushes the pseudo-gradient x - x_w.
- The servers average over the workers and take one step of the outer optimizer, `diloco`: SGD with Nesterov momentum.
  By default its step grows with the number of workers (`scaled`, `scaling`).
- All workers continue from the new x. Their inner optimizers keep their state.

A worker thus communicates once every H steps, and its traffic can be compressed to two bits per element.

Two techniques from "Streaming DiLoCo" (arXiv 2501.18512) hide that communication. With a `delay`, workers keep training
while a round is in flight. When its result x is applied, x_w becomes x + (x_w - x_s), where x_s is the value that x_w
had when it was sent; x_w - x_s counts towards the next round. With
`fragments`, groups of arrays synchronize at staggered steps, which spreads the traffic evenly. `schedule` says at
which steps rounds begin and end.

An external update y, such as weights that the user loads between rounds (`set_weights`), is not a pseudo-gradient.
Before its next push, rank 0 sets the servers' x to y, uncompressed, and pushes y - x_w. Other workers need not know
about it: their pushes stay small.

A worker that joins a running job, or misses a `round_deadline`, is *behind*. Within one call of `step` it catches up
with the global weights and the step count, while the others continue (`catch_up`).
"""

from __future__ import annotations

import time
from collections.abc import Container, Mapping
from dataclasses import replace
from datetime import timedelta
from typing import Any

from kvstore.compression.policy import AUTO
from kvstore.errors import ConfigError
from kvstore.local_steps.arrays import flatten, validate, write
from kvstore.local_steps.auto_scale.rule import Scaling
from kvstore.local_steps.outer.optimizer import Merge, is_auto_scaled, outer_optimizer, with_auto_scale
from kvstore.local_steps.ownership import check_owner
from kvstore.local_steps.resume.run_order import begin_run
from kvstore.local_steps.resume.step_count import record_round
from kvstore.local_steps.run import Phase, Run
from kvstore.local_steps.settings import (
    OUTLIER_FACTOR,
    Delay,
    FixedSettings,
    Interval,
    Settings,
    aliased,
    check_delay,
    check_equal_on_all_ranks,
    check_outlier_factor,
    check_store,
    check_timing,
    deadline_seconds,
    sync_interval,
)
from kvstore.optimizer.rules import Decay
from kvstore.optimizer.schedules import Rate
from kvstore.piggyback import Piggyback
from kvstore.shared_types import Count, Key
from kvstore.store import KVStore
from kvstore.validation import convert_value, wrong_parameter
from kvstore.values.progress import SCHEDULE


class LocalSteps(Run, FixedSettings):
    """Local SGD with an outer optimizer (DiLoCo), for arrays of any library. It communicates every `sync_every` steps::

        local = kvstore.LocalSteps(kv, weights, sync_every=100)
        weights = local.start
        for batch in data:                                  # this worker's shard
            weights = update(weights, batch)                # any inner optimizer; never reset it
            weights = local.step(weights)                   # every 100th call synchronizes

    All ranks must create it at the same point with the same settings, and call `step` the same number of times. It sets
    the store's optimizer and compression, so a store supports only one instance at a time: the one created last.
    """

    _scales_by_default = False
    """Only a binding can apply `auto_scale` to the inner optimizer without the script's help."""

    def __init__(
        self,
        kv: KVStore,
        arrays: Mapping[Any, Any],
        every: Interval | None = None,
        *,
        sync_every: Interval | None = None,
        outer_lr: float | None = None,
        outer_momentum: float | None = None,
        outer_merge: Merge | None = None,
        auto_scale: bool | None = None,
        compression_params: Mapping[str, Any] | str | None = AUTO,
        delay: Delay | None = None,
        fragments: int | None = None,
        balance: bool = False,
        round_deadline: float | str | timedelta | None = None,
        outlier_factor: float | None = OUTLIER_FACTOR,
        cpu_offload: bool = False,
        run_name: str | None = None,
        learning_rate: float | None = None,
        momentum: float | None = None,
    ) -> None:
        """Args:
            kv: a synchronous store.
            arrays: a mapping, possibly nested, from names to floating-point arrays. They are overwritten with rank 0's
                values, and keep their dtypes. Jax arrays are immutable, so continue from `start` instead.
            sync_every: the number of steps per round, H in the paper. 'auto' takes the shortest round that the link and
                the CPU can hide, and follows them. None means 100.
            outer_lr, outer_momentum: settings of the outer optimizer, SGD with Nesterov momentum. With the scaled merge
                they default to 1 and 0. With the others, if one is given, the other is DiLoCo's 0.7 or 0.9; the
                reference has the exceptions.
            outer_merge: 'scaled' flattens the singular values of the mean pseudo-gradient and lengthens it, the more
                workers a round has. 'spectral' takes their square roots and keeps about the norm; 'mean' is the plain
                mean. None means 'scaled', or 'mean' if `outer_lr` or `outer_momentum` is given or the codec uses error
                feedback.
            auto_scale: True scales the job to its machines. The servers add outer momentum, and the script has to
                apply the factors of `scaling` to its Adam. None means False.
            compression_params: as in `KVStore.set_gradient_compression`; None sends full precision.
            delay: the number of steps between starting a round and applying its result; less than `sync_every`.
                'auto' follows the measured duration of the rounds, up to a third of `sync_every`. None means 0, or
                'auto' with `sync_every='auto'`, which allows only these two.
            fragments: the number of groups of arrays that synchronize in turn, `sync_every / fragments` steps apart.
                None is 1, which `delay='auto'` raises to 3 if the link is too slow to hide whole rounds.
            balance: let stragglers take fewer steps per round, so that no worker waits. `steps` then counts the fastest
                worker's steps. Ranks call `step` different numbers of times, so loop `while local.steps < total`.
            round_deadline: seconds, or a duration such as '2min'. That long after its first push, a round completes
                without the late workers. They catch up and skip steps, so loop `while local.steps < total`.
            outlier_factor: with three or more workers, a round leaves out a pseudo-gradient that is not finite, or
                whose norm is this many times the median. That worker continues from the global weights, and its
                `times_left_out` rises. With None, no worker is left out.
            cpu_offload: True copies PyTorch weights from a GPU to the host in each round, and takes no device memory.
                By default rounds run on the GPU if twice the weights, with a `delay` three times, fit into half of
                its free memory. Workers may differ in this.
            run_name: tells a script's training runs apart, such as the folds of a cross-validation. A script that
                skips its finished runs can then resume a later one.
            every, learning_rate, momentum: aliases of `sync_every`, `outer_lr` and `outer_momentum`.

        Raises:
            ConfigError: the store is asynchronous or a gossip store.
            ParameterError: a parameter is out of range, or a codec with error feedback is combined with momentum or
                a merge other than the mean.
            ArrayError: an array is read-only or not floating-point.
            MismatchError: the workers' settings differ, or the job's checkpoint belongs to a later training run.
                Nothing has changed.
        """  # fmt: skip
        check_store(kv)
        named = flatten(arrays)
        every = sync_interval(sync_every, every)
        learning_rate = aliased(Rate, outer_lr=outer_lr, learning_rate=learning_rate)
        momentum = aliased(Decay, outer_momentum=outer_momentum, momentum=momentum)
        outer = outer_optimizer(learning_rate, momentum, every, compression_params, outer_merge)
        scales_by_default = self._scales_by_default and every == "auto" and auto_scale is None
        outer = with_auto_scale(outer, auto_scale, scales_by_default)
        settings = Settings(
            timing=check_timing(every, delay, fragments, balance, len(named)),
            outer=outer,
            compression_params=compression_params,
            round_deadline=deadline_seconds(round_deadline, compression_params),
            outlier_factor=check_outlier_factor(outlier_factor),
            cpu_offload=convert_value(cpu_offload, bool, "cpu_offload", "LocalSteps"),
            auto_scale=scales_by_default or is_auto_scaled(outer),
        )
        check_equal_on_all_ranks(kv, settings, list(named))

        super().__init__(settings, time.monotonic)
        self.kvstore = kv
        self._current_run = self._choose_run(run_name)
        self.catch_ups = 0
        """How often this worker has caught up, after it joined a running job or was late."""
        self.frozen: Container[Key] = ()
        """The names of arrays that are no longer trained. The outer momentum does not move them."""
        self.times_left_out = 0
        """How often this worker was faulty and continued from the global weights. When it rises, reset the state of the
        inner optimizer."""
        self.recovery = "Reset its inner optimizer's state, which may be corrupt too, when `times_left_out` rises"
        """The end of the warning about that. A binding that repairs the state says so here."""
        self._attached: list[Piggyback] = []
        self.start = self._begin(arrays)
        """The arrays with rank 0's values: `arrays` itself, or new ones where they are immutable."""
        if every == "auto" or self._settings.auto_scale:
            kv.checkpoints.after_load(self._after_store_load)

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
        check_owner(self.kvstore, self._token)
        self._current_run.has_trained = True
        if self._catch_up.is_behind:
            caught_up = self._enter_rounds(arrays)
            if caught_up is not None:
                return caught_up
        self._periodic.before_step()
        if not self._catch_up.has_announced:
            self._catch_up.announce([], self.steps)
        starting, ending = self._fragments.due()

        # Most steps only count. They do not read the arrays, which would take time for each of them.
        weights: dict[Key, Any] = {}
        if starting or ending or self.steps == 0 or self._phase is Phase.RESUMING_WITHOUT_STORE:
            weights = self._validate(arrays)
        self._count_step(weights)
        self._tell(self._advisor.scaling())
        self._synced = bool(starting) and self._schedule.rounds_synchronize_all
        if not (starting or ending):
            self._follow_fragments()
            return arrays

        with self._blocking():
            try:
                with self._synchronizing():
                    try:
                        self._estimate_length()
                        self._prepare_checkpoint(starting)
                    finally:  # also after Ctrl-C, since all ranks must begin the same rounds
                        self._announce(starting)
                        for fragment in starting:
                            fragment.start_round(weights, self.steps, self.frozen, borrow=self.max_delay == 0)
                        if self._fragments.first in starting:
                            record_round(self.kvstore, self.steps)
                    arrays = self._end_rounds(ending, arrays, weights)
                return self._after_rounds(starting, ending, arrays)
            finally:
                self._schedule.time.is_overlapped = any(fragment.pending for fragment in self._fragments)
                self._follow_fragments()

    def finish(self, arrays: Mapping[Any, Any]) -> Mapping[Any, Any]:
        """Synchronize all workers with a final, shorter round. Every rank must call it after the same step.

        It does nothing if they already have the same weights. Training may continue, with rounds at the usual steps.
        With `balance`, `steps` first advances to the next round. Result and errors are as in `step`.
        """
        check_owner(self.kvstore, self._token)
        self._current_run.has_trained = True
        workers = len(self.kvstore.workers)  # the others may leave after the last round
        with self._blocking():
            arrays = self._finish(arrays)
            self._schedule.time.is_overlapped = False
        self._periodic.after_finish()
        self._follow_fragments()
        self._tell(self._advisor.too_few_rounds(self._advisor.last_step or self.steps, workers))
        return arrays

    def _finish(self, arrays: Mapping[Any, Any]) -> Mapping[Any, Any]:
        weights = self._validate(arrays)
        if self._phase is Phase.RESUMING_WITHOUT_STORE:
            self.set_weights(weights)
        last_step = self._schedule.common_step()
        arrays = self._catch_up_if_behind(arrays)
        with self._schedule.idling():
            while self.steps < last_step:
                arrays = self.step(arrays)

        with self._synchronizing():
            pending = [fragment for fragment in self._fragments if fragment.pending is not None]
            arrays = self._end_rounds(pending, arrays, self._validate(arrays))
            arrays = self._catch_up_if_behind(arrays)
            if self.steps > last_step:  # the others have finished without this worker, and have continued
                return arrays
            if self._synced:
                self._catch_up.announce([], self.steps, final=True)
                return arrays

            weights = self._validate(arrays)
            self._periodic.complete()
            self._phase = Phase.TRAINING
            self._synced = True
            fragments = [fragment for fragment in self._fragments if fragment.global_weights]
            self._catch_up.announce(fragments, self.steps, final=True)
            for fragment in fragments:
                fragment.start_round(weights, self.steps, self.frozen, borrow=True)
            record_round(self.kvstore, self.steps)
            arrays = self._end_rounds(fragments, arrays, weights)
            return self._catch_up_if_behind(arrays)

    def restart(self, arrays: Mapping[Any, Any], steps: int = 0) -> Mapping[Any, Any]:
        """Begin a new run at this step count, from rank 0's arrays and a new outer optimizer. Every rank must call it.

        The result is as in `step`, and the errors are as in the constructor.
        """
        steps = convert_value(steps, Count, "steps", "LocalSteps.restart")
        check_equal_on_all_ranks(self.kvstore, self._settings, list(flatten(arrays)))
        self._fragments.join()
        if steps == 0:  # at a later step, checkpoints still describe the script's position by their step count
            self._current_run = begin_run(self.kvstore, self._current_run.record.name)
        self.kvstore.checkpoints.user_state.pop(SCHEDULE, None)  # also in a resumed job
        del self._fragments, self._periodic, self._catch_up  # frees their copies of the model first
        self.start = self._begin(arrays)
        for piggyback in self._attached:
            self._fragments.attach(piggyback, is_resumed=self.steps > 0)
        self.steps = steps
        self._follow_fragments()
        record_round(self.kvstore, steps)
        return self.start

    @property
    def steps(self) -> int:
        """The step count. A joiner and a resumed job do not begin at 0, so train `while local.steps < total`."""
        return self._schedule.steps

    @steps.setter
    def steps(self, steps: int) -> None:
        self._schedule.move_to(steps)

    @property
    def sync_every(self) -> int:
        """The steps of the current round. With 'auto' it changes, on all ranks in the same step."""
        return self._schedule.length

    every = sync_every

    @property
    def scaling(self) -> Scaling:
        """The factors of `auto_scale` for the next step. Without it, they change nothing."""
        return self._schedule.scaling

    @property
    def max_delay(self) -> int:
        """The most that `delay` can be in the current round."""
        return self._schedule.max_delay

    @property
    def delay(self) -> int:
        """The steps from the start of a round to its result. With 'auto' it changes, on all ranks in the same step."""
        return self._schedule.delay_at(self.steps)

    @delay.setter
    def delay(self, steps: int) -> None:
        self._schedule.set_delay(steps)
        timing = self._settings.timing
        if steps != timing.delay:  # `restart` keeps it
            timing = replace(timing, delay=check_delay(steps, timing.sync_every), may_split=False)
            self._settings = replace(self._settings, timing=timing)

    @property
    def round_deadline(self) -> float | None:
        """The seconds for which this worker's next rounds stay open, or None."""
        return self._catch_up.round_deadline

    @round_deadline.setter
    def round_deadline(self, duration: float | str | timedelta | None) -> None:
        seconds = deadline_seconds(duration, self._settings.compression_params)
        self._settings = replace(self._settings, round_deadline=seconds)
        self._catch_up.round_deadline = seconds

    @property
    def syncs_next(self) -> bool:
        """Whether the next call of `step` sends weights or writes them."""
        starting, ending = self._fragments.due()
        return bool(starting or ending) or self._catch_up.is_behind

    @property
    def writes_next(self) -> bool:
        """Whether the next call of `step` may write the weights. One that only begins a delayed round does not."""
        _, ending = self._fragments.due()
        return bool(ending) or self._catch_up.is_behind

    def attach(self, rider: Piggyback) -> None:
        """Send a table with the rounds. Every rank must call it at the same point, before its first step."""
        attached = self._fragments.first.piggybacks
        if self._catch_up.has_announced or any(rider.name == other.name for other in attached):
            raise ConfigError(f"LocalSteps takes one {rider.name}, which must be created before the first step")
        self._fragments.attach(rider, is_resumed=self.steps > 0)
        self._attached.append(rider)

    def set_weights(self, arrays: Mapping[Any, Any]) -> None:
        """Continue from weights that were loaded or reinitialized. Call it before the next update modifies them.

        The change is not compressed, averaged or scaled by the outer optimizer, whose momentum for these arrays is
        reset. All workers get rank 0's values in the next round, whether or not they make the same call.

        Args:
            arrays: all of the arrays, or only those that changed.

        Raises:
            ParameterError, ArrayError: names, shapes or dtypes have changed.
        """
        weights = validate(arrays, self._fragments.templates, subset=True)
        if self._phase is Phase.RESUMING:
            return
        self._fragments.add_external_updates(weights)
        if len(weights) == len(self._fragments.templates):
            self._phase = Phase.TRAINING

    def rebind(self, arrays: Mapping[Any, Any]) -> Mapping[Any, Any]:
        """Train a different set of arrays from now on. Every rank must call it with the same names, at the same step.

        New arrays, and those with a different shape or dtype, get rank 0's values. The others are not affected. The
        result is as in `step`, and the errors are as in the constructor.
        """
        named = flatten(arrays)
        self._periodic.complete()
        added = self._fragments.rebind(named)
        return write(arrays, added.items())

    def state_dict(self) -> dict[str, Any]:
        """Return this worker's state: its step count and, if a round is in flight, the values that it sent.

        It waits for such a round, which may be aborted. `kv.save(path)` saves the model and the outer momentum on the
        servers. With both, and the worker's own arrays and inner optimizer, training resumes at this step.
        Training is not reproducible with `balance` or an "auto" `sync_every` or `delay`, which depend on timing.
        """
        return {"steps": self.steps} | self._fragments.state(self._synced)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Resume from a `state_dict`. Call `kv.load(path)` before it, and restore the worker's own arrays after it.

        Without `kv.load`, all workers continue from rank 0's arrays, and the outer momentum is reset.
        """
        if not isinstance(state, Mapping) or not isinstance(state.get("steps"), int) or "sent" not in state:
            raise wrong_parameter("LocalSteps", "state", state, "the result of state_dict")
        self._periodic.checkpoints.discard()
        self._fragments.pull()
        self.steps = state["steps"]
        self._catch_up.has_announced = False
        dtypes = self._fragments.dtypes_checksum()
        if "checksum" in state and state.get("dtypes", dtypes) == dtypes:
            store_matches = state["checksum"] == self._fragments.checksum()
        else:  # written by an earlier version, or `kv.load` has converted the global weights
            store_matches = self.kvstore.round > 0 or self.steps < self.sync_every

        if store_matches:
            self._phase = Phase.RESUMING
            self._synced = bool(state.get("synced"))
        else:
            self._phase = Phase.RESUMING_WITHOUT_STORE
            self._synced = False
        self._fragments.load_state(state, store_matches)
        self._follow_fragments()

    def _count_step(self, weights: Mapping[Key, Any]) -> None:
        if self._phase is Phase.RESUMING_WITHOUT_STORE:
            self.set_weights(weights)
        for fragment in self._fragments:
            if self.steps == 0:
                fragment.observe_first_step(weights)
            if not self._schedule.is_idle:
                fragment.local_steps += 1
        if not self._schedule.is_idle:
            self._schedule.time.note_step_end(self._clock())
        self._schedule.count_step()
        self._entered_at_finish = False
        self._phase = Phase.TRAINING
