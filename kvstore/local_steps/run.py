"""`Run`: the state of one worker's training run, and the stages that `LocalSteps.step` and `finish` go through."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from enum import Enum, auto
from typing import Any

from kvstore.checkpoint.format import USER_STATE, Checkpoint
from kvstore.errors import KVStoreError, is_aborted
from kvstore.local_steps.arrays import device_weights, flatten, validate, write
from kvstore.local_steps.auto_scale.diversity import Diversity
from kvstore.local_steps.auto_scale.machine_count import AutoScale
from kvstore.local_steps.ownership import is_owner, keep_auto_scale, outer_obstacle, take_over
from kvstore.local_steps.resume.catch_up import CatchUp
from kvstore.local_steps.resume.periodic_checkpoint import PeriodicSteps
from kvstore.local_steps.resume.run_order import CurrentRun, begin_run, check_job_is_at
from kvstore.local_steps.resume.step_count import steps_after
from kvstore.local_steps.rounds.fragment import Fragment
from kvstore.local_steps.rounds.partition import Partition
from kvstore.local_steps.settings import Settings
from kvstore.local_steps.timing.advice import Advisor
from kvstore.local_steps.timing.auto_length import AutoLength
from kvstore.local_steps.timing.schedule import Schedule
from kvstore.runtime.interrupts import held
from kvstore.shared_types import Key
from kvstore.store import KVStore
from kvstore.values.progress import SCHEDULE

log = logging.getLogger("kvstore")

LARGE_MODEL = 20_000_000
"""In parameters. A smaller one loses too little in its first rounds to be worth a collective."""
LONGEST_ESTIMATE = 99
"""In steps. A step looks far too short if the host has only queued its kernels."""


class Phase(Enum):
    """Says what the arrays are that the user passes next. `load_state_dict` leaves TRAINING until the next step."""

    TRAINING = auto()
    RESUMING = auto()
    """The store has loaded the same checkpoint. The arrays are this worker's part of it, not an external update."""
    RESUMING_WITHOUT_STORE = auto()
    """The servers have other global weights. The arrays replace them, as an external update."""


class Run:
    """The base of `LocalSteps`, which sets and documents these attributes. `_begin` creates the others."""

    kvstore: KVStore
    catch_ups: int
    times_left_out: int
    recovery: str
    _current_run: CurrentRun

    def __init__(self, settings: Settings, clock: Callable[[], float]) -> None:
        self._settings = settings
        self._clock = clock

    def _choose_run(self, name: str | None) -> CurrentRun:
        return begin_run(self.kvstore, name)

    def _begin(self, arrays: Mapping[Any, Any]) -> Mapping[Any, Any]:
        """Set up a run, and return the weights that it starts from."""
        kv, settings, named = self.kvstore, self._settings, flatten(arrays)
        self._token = take_over(kv, settings.outer, settings.compression_params)
        self._schedule = schedule = Schedule(settings.timing, kv.rank, kv.num_workers, self._clock())
        self._advisor = Advisor(schedule)
        if not (schedule.length_adapts and kv.checkpoints.resuming):
            kv.checkpoints.user_state.pop(SCHEDULE, None)  # an earlier run's steps and costs do not hold for this one
        device = None
        with self._blocking():
            if not settings.cpu_offload:
                device = device_weights(kv, named, settings.compression_params, schedule.max_delay > 0)
            self._fragments = Partition(kv, named, schedule, settings.outlier_factor, device)
            if schedule.balancer is not None:
                self._fragments.attach_balancer(schedule.balancer)
            if settings.auto_scale and kv.num_workers > 1:
                auto_scale = AutoScale(kv.rank, kv.num_workers, len(kv.workers), schedule.time)
                auto_scale.outer_obstacle = outer_obstacle(kv, settings.outer)
                diversity = Diversity(kv.rank, kv.num_workers) if settings.follows_diversity else None
                schedule.scale_by(auto_scale, diversity)
            for piggyback in (schedule.auto_scale, schedule.diversity, schedule.auto):  # each reads the earlier ones
                if piggyback is not None:
                    self._fragments.attach(piggyback, is_resumed=False)
        self._phase = Phase.TRAINING
        self._synced = True
        """Whether all workers have the same weights, once they have applied the result of the last round."""
        self._entered_at_finish = False
        """Whether this worker has just caught up with others that have called `finish`."""
        self._catch_up = CatchUp(kv, self._fragments, settings.round_deadline)
        job_step = kv.participation.job_step
        if self._catch_up.is_behind and job_step is not None:
            self._schedule.move_to(job_step)
        elif kv.joined_at:
            self._schedule.move_to(steps_after(kv, kv.joined_at, schedule.length))
        self._periodic = PeriodicSteps(kv, self._fragments, schedule)
        self._follow_fragments()
        has_fragments = schedule.fragments > 1 or settings.timing.may_split  # the resumed job may have had them
        if kv.checkpoints.resuming and self._schedule.steps and has_fragments:
            self._synced = False  # also on a worker that has no unsent progress, since others may
            for fragment in self._fragments:
                fragment.local_steps = self._schedule.steps - fragment.last_start(self._schedule.steps)
        return write(arrays, self._periodic.resumed_weights(may_differ=has_fragments).items())

    def _estimate_length(self) -> None:
        """Lengthen a large model's rounds before the first one. They would block training until they are measured."""
        auto = self._schedule.auto
        if not (isinstance(auto, AutoLength) and auto.is_at_first_round):
            return
        parameters = sum(array.size for array in self._fragments.global_weights().values())
        if parameters < LARGE_MODEL:
            return
        length = auto.rule.estimate(parameters, self._schedule.time.shortest_step)
        length = min(length, auto.rule.allowed(LONGEST_ESTIMATE))
        if self._advisor.last_step is not None:  # the plan of the data counts on a result before the end
            length = min(length, auto.rule.allowed((self._advisor.last_step - self._schedule.steps) / 4))
        with self._waiting():
            group = self.kvstore.group_at_round(self._catch_up.round_deadline)
            lengths = group.all_gather(length, "the length of the first rounds", int)
        auto.assume(min(lengths.values()))  # a straggler's, which is not balanced before the first result
        self.kvstore.checkpoints.user_state.update(auto.user_state())

    def _prepare_checkpoint(self, starting: list[Fragment]) -> None:
        if starting:
            with self._waiting():
                self._periodic.complete()
        if self._fragments.first in starting:
            self._periodic.announce(self._schedule.steps)

    def _announce(self, starting: list[Fragment]) -> None:
        if starting:  # with `balance`, this step may have passed the count at which their rounds begin
            self._catch_up.announce(starting, max(fragment.last_start(self._schedule.steps) for fragment in starting))

    def _after_rounds(
        self, starting: list[Fragment], ending: list[Fragment], arrays: Mapping[Any, Any]
    ) -> Mapping[Any, Any]:
        if self._catch_up.is_behind:
            return self._catch_up_if_behind(arrays)
        if self._fragments.first in starting and self._periodic.checkpoints.enabled:
            self._periodic.copy(self._schedule.steps, self._validate(arrays))
        self._periodic.after_step()
        if self._fragments.first in ending:
            self.kvstore.participation.takes_fewer_steps = self._schedule.own_steps < self._schedule.length
            self.kvstore.participation.straggler_seconds = self._schedule.time.straggler_seconds
            self.kvstore.participation.server_link_suffices = self._advisor.server_link_suffices()
            self._tell(self._advisor.after_round(len(self.kvstore.workers)))
            if slow_link := self._advisor.slow_link(self.kvstore.rank, speaker=self.kvstore.workers[0]):
                log.warning("%s", slow_link)
            if standby := self._advisor.standby(self.kvstore.rank):
                log.warning("%s", standby)
        return arrays

    def _after_store_load(self, checkpoint: Checkpoint) -> None:
        """Continue with the checkpoint's length and scaling. Unlike `load_state_dict`, `load` is a collective."""
        if not is_owner(self.kvstore, self._token):
            return
        self._follow_loaded_optimizer()
        if SCHEDULE not in checkpoint.extra.get(USER_STATE, {}):  # a load keeps the entries that the checkpoint lacks
            self.kvstore.checkpoints.user_state.pop(SCHEDULE, None)
        self._follow_loaded_agreement()

    def _follow_loaded_agreement(self) -> None:
        if self._schedule.auto is not None and self._schedule.length_adapts:
            self._fragments.join()
            self._schedule.auto.define(self.kvstore)
            self._schedule.auto.after_round()

    def _follow_loaded_optimizer(self) -> None:
        if self._schedule.auto_scale is not None:
            keep_auto_scale(self.kvstore, self._settings.outer)
            self._schedule.auto_scale.outer_obstacle = outer_obstacle(self.kvstore, self._settings.outer)

    def _follow_fragments(self) -> None:
        """Prepare the fragments that the schedule has chosen for the next step."""
        if self._schedule.update_fragments():
            count = self._schedule.fragments
            log.info("from step %d on, delay='auto' synchronizes %d fragments in turn", self._schedule.steps + 1, count)
            self._fragments.regroup(count)

    def _tell(self, advice: str | None) -> None:
        """One worker speaks for the job."""
        if advice and self.kvstore.num_workers > 1 and self.kvstore.rank == self.kvstore.workers[0]:
            log.warning("%s", advice)

    @contextmanager
    def _blocking(self) -> Iterator[None]:
        self._schedule.time.block(self._clock())
        try:
            yield
        finally:
            self._schedule.time.unblock(self._clock())

    @contextmanager
    def _waiting(self) -> Iterator[None]:
        began = self._clock()
        try:
            yield
        finally:
            self._schedule.time.note_wait(self._clock() - began)

    @contextmanager
    def _synchronizing(self) -> Iterator[None]:
        """Let Ctrl-C interrupt only waits, since all ranks must begin the same rounds. Those may borrow the weights."""
        with held():
            try:
                yield
            finally:
                for fragment in self._fragments:
                    if fragment.pending is not None:
                        fragment.pending.copy_borrowed()

    def _end_rounds(
        self, fragments: list[Fragment], arrays: Mapping[Any, Any], weights: Mapping[Key, Any]
    ) -> Mapping[Any, Any]:
        """Wait for the pending rounds of `fragments`, then apply their results: all of them, or none after an error."""
        if not fragments:
            return arrays
        try:
            with self._waiting():
                for fragment in fragments:
                    fragment.wait()
        except KVStoreError as error:
            if is_aborted(error):
                self._synced = False
            raise
        reasons = [fragment.left_out for fragment in fragments if fragment.left_out]
        if reasons:
            arrays = self._recover(arrays, reasons[0])
        else:
            # A generator, so that only one new array exists at a time.
            results = (pair for fragment in fragments for pair in fragment.result(weights))
            arrays = write(arrays, results)
        for fragment in fragments:
            if fragment.pending is not None:
                self._schedule.note_round(fragment.pending.stopwatch.flight())
            fragment.end_round()
        self._catch_up.after_round(fragments)
        return arrays

    def _recover(self, arrays: Mapping[Any, Any], reason: str) -> Mapping[Any, Any]:
        """Continue from the global weights in all fragments: one that kept its NaN would spread it to the others."""
        for fragment in self._fragments:
            if fragment.pending is not None and fragment.pending.handle is not None:
                fragment.wait()
        arrays = write(arrays, self._fragments.reset())
        self.times_left_out += 1
        self._periodic.checkpoints.discard(own_only=True)  # the copy of its optimizer may be corrupt too
        text = "worker %d was left out of a round at step %d, and continues from the global weights: %s. %s"
        log.warning(text, self.kvstore.rank, self._schedule.steps, reason, self.recovery)
        return arrays

    @property
    def _is_behind(self) -> bool:
        """Whether this worker has joined a running job or was late, and has yet to catch up."""
        return self._catch_up.is_behind

    def _catch_up_if_behind(self, arrays: Mapping[Any, Any]) -> Mapping[Any, Any]:
        """Continue from the job's weights and step count if this worker is behind. `step` and `finish` call it."""
        if not self._catch_up.is_behind:
            return arrays
        return self._enter_rounds(arrays) or arrays

    def _enter_rounds(self, arrays: Mapping[Any, Any]) -> Mapping[Any, Any] | None:
        """Catch up, and return the global weights; None if a joiner's first step is still valid."""
        self._validate(arrays)
        self._periodic.checkpoints.discard()
        parts = self._schedule.parts_at(self._schedule.steps)
        with held(), self._blocking(), self._waiting():
            entry = self._catch_up.enter(self._schedule.steps, self._schedule.length_adapts)
            if self.kvstore.replaces and self.catch_ups == 0:
                check_job_is_at(self.kvstore, self._current_run)
            self.catch_ups += 1
            self._schedule.move_to(entry.steps)
            self._entered_at_finish = entry.is_final
            self._phase = Phase.TRAINING
            self._follow_fragments()
            self._synced = entry.is_final or (self._schedule.is_at_round and self._schedule.rounds_synchronize_all)
            if self._schedule.balancer is not None:
                self._schedule.balancer.after_catch_up(entry.keeps_step, parts)
            if entry.keeps_step:
                return None
            return write(arrays, self._fragments.reset())

    def _validate(self, arrays: Mapping[Any, Any]) -> dict[Key, Any]:
        return validate(arrays, self._fragments.templates)
