"""`Engine`: one worker's local steps. `kvstore.LocalSteps` documents the calls that it passes on."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Container, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from enum import Enum, auto
from typing import Any

import msgspec

from kvstore.checkpoint.format import USER_STATE, Checkpoint
from kvstore.errors import ConfigError, KVStoreError, is_aborted
from kvstore.local_steps.arrays import device_weights, flatten, validate, write
from kvstore.local_steps.auto_scale.diversity import Diversity
from kvstore.local_steps.auto_scale.machine_count import AutoScale
from kvstore.local_steps.footprint import Footprint
from kvstore.local_steps.ownership import check_owner, check_store, is_owner, keep_auto_scale, outer_obstacle, take_over
from kvstore.local_steps.resume.catch_up import CatchUp
from kvstore.local_steps.resume.periodic_checkpoint import PeriodicSteps
from kvstore.local_steps.resume.run_order import CurrentRun, begin_run, check_job_is_at
from kvstore.local_steps.resume.step_count import record_round, steps_after
from kvstore.local_steps.rounds.bits import bits_for, is_default_codec
from kvstore.local_steps.rounds.fragment import Fragment
from kvstore.local_steps.rounds.partition import Partition
from kvstore.local_steps.settings import Settings
from kvstore.local_steps.timing.first_length import agree_on_first_length
from kvstore.local_steps.timing.reports import Reports
from kvstore.local_steps.timing.schedule import Schedule
from kvstore.local_steps.timing.source import source_for
from kvstore.piggyback import Piggyback
from kvstore.runtime.interrupts import held
from kvstore.runtime.resources import free_memory
from kvstore.shared_types import Key
from kvstore.store import KVStore
from kvstore.validation import wrong_parameter
from kvstore.values.arrays import describe
from kvstore.values.user_state import LibraryState

log = logging.getLogger("kvstore")

Arrays = Mapping[Any, Any]


class Phase(Enum):
    """Says what the arrays are that the user passes next. `load_state_dict` leaves TRAINING until the next step."""

    TRAINING = auto()
    RESUMING = auto()
    """The store has loaded the same checkpoint. The arrays are this worker's part of it, not an external update."""
    RESUMING_WITHOUT_STORE = auto()
    """The servers have other global weights. The arrays replace them, as an external update."""


class Engine:
    """Counts a worker's steps, and starts and ends the rounds that are due.

    Attributes:
        schedule: the step count, and the steps at which rounds begin and end. `restart` replaces it.
        clock: returns the time in seconds, which is modelled if the job's `timings` say so.
        start, frozen, catch_ups, times_left_out, recovery: as in `kvstore.LocalSteps`.
    """

    def __init__(
        self,
        kv: KVStore,
        arrays: Arrays,
        settings: Settings,
        run: CurrentRun | None = None,
        label: Callable[[str], AbstractContextManager[object]] = nullcontext,
        export_bytes: int = 0,
    ) -> None:
        """Join the job's rounds with these arrays.

        Args:
            run: the training run, if the caller has begun it.
            label: names the stages of a round for a profiler.
            export_bytes: the size of the files that the binding saves under TMPDIR for `gradkv export`.
        """
        check_store(kv)
        keys = list(flatten(arrays))
        settings.check_codec()
        settings.check_fragments(len(keys))
        self.kvstore = kv
        self.settings = settings
        self._compare_settings(keys)
        self._warn_unless_it_fits(flatten(arrays), export_bytes)

        self.frozen: Container[Key] = ()
        self.catch_ups = 0
        self.times_left_out = 0
        self.recovery = "Reset its inner optimizer's state, which may be corrupt too, when `times_left_out` rises"
        self._times = source_for(kv.timings, kv.rank, kv.num_workers)
        self.clock = self._times.now
        self._label = label
        self._checkpoints = kv.checkpoints.steps
        self._attached: list[Piggyback] = []
        self._current_run = run or begin_run(kv, settings.run_name)
        self._begin(arrays)
        kv.checkpoints.after_load(self._follow_store_load)

    # Setting up a run

    def _compare_settings(self, keys: list[Key]) -> None:
        timings = msgspec.to_builtins(self.kvstore.timings) or "measured"
        self.kvstore.group.check_settings("LocalSteps", self.settings.compared(keys) | {"timings": timings})

    def _warn_unless_it_fits(self, named: Mapping[Key, Any], export_bytes: int) -> None:
        """It only warns: the optimizer's state may be smaller than assumed, and the machine may have swap."""
        settings = self.settings
        placement = self.kvstore.checkpoints.placement()
        templates = [describe(array, key) for key, array in named.items()]
        parameters = sum(math.prod(one.shape) for one in templates)
        itemsize = sum(math.prod(one.shape) * one.dtype.itemsize for one in templates) / max(parameters, 1)
        has_fragments = settings.may_split or (settings.fragments or 1) > 1
        export_copy = export_bytes if placement.exports_through_memory() else 0
        needs = Footprint(parameters, itemsize, placement, settings.delay != 0, has_fragments, export_copy)
        of_memory = needs.memory_warning(free_memory(), placement.stored_in_memory())
        for text in filter(None, [of_memory, needs.disk_warning(placement.room_on_disk())]):
            log.warning("%s", text)

    def _begin(self, arrays: Arrays) -> None:
        kv = self.kvstore
        settings = self.settings
        named = flatten(arrays)
        self._token = take_over(kv, settings.outer, settings.compression_params)
        self.schedule = schedule = Schedule(settings, kv.rank, kv.num_workers, self.clock())
        self._reports = Reports(kv, schedule, settings)
        self._planned_end: int | None = None  # known only with shared data
        if not kv.checkpoints.resuming:
            del kv.checkpoints.library_state.round_length  # an earlier run's steps and costs do not hold for this one
        device = None
        with schedule.time.blocking(self.clock):
            if not settings.cpu_offload:
                device = device_weights(kv, named, settings.compression_params, schedule.max_delay > 0)
            self._partition = Partition(kv, named, schedule, settings.outlier_factor, device)
            self._set_up_scaling()
            if isinstance(self._times, Piggyback):
                self._partition.attach(self._times, is_resumed=False)
        self._phase = Phase.TRAINING
        self._synced = True
        """Whether all workers have the same weights, once they have applied the result of the last round."""
        self._catch_up = CatchUp(kv, self._partition, settings.round_deadline)
        job_step = kv.participation.job_step
        if self._catch_up.is_behind and job_step is not None:
            schedule.move_to(job_step)
        elif kv.joined_at:
            schedule.move_to(steps_after(kv, kv.joined_at, schedule.length))
        self._periodic = PeriodicSteps(kv, self._partition, schedule)
        self._partition.follow_schedule()
        has_fragments = schedule.fragments > 1 or settings.may_split  # the resumed job may have had them
        if kv.checkpoints.resuming and schedule.steps and has_fragments:
            self._synced = False  # also on a worker that has no unsent progress, since others may
            for fragment in self._partition:
                fragment.local_steps = schedule.steps - fragment.last_start(schedule.steps)
        self.start = write(arrays, self._periodic.resumed_weights(may_differ=has_fragments).items())

    def _set_up_scaling(self) -> None:
        kv = self.kvstore
        settings = self.settings
        schedule = self.schedule
        if settings.wants_auto_scale and kv.num_workers > 1:
            auto_scale = schedule.auto_scale or AutoScale(kv.rank, kv.num_workers, len(kv.workers), schedule.time)
            auto_scale.outer_obstacle = outer_obstacle(kv, settings.outer)
            schedule.scale_by(auto_scale, Diversity(kv.rank, kv.num_workers) if settings.follows_diversity else None)
        self._partition.attach_schedule()

    def restart(self, arrays: Arrays, steps: int) -> Arrays:
        kv = self.kvstore
        self._compare_settings(list(flatten(arrays)))
        self._partition.join()
        if steps == 0:  # at a later step, checkpoints still describe the script's position by their step count
            self._current_run = begin_run(kv, self._current_run.record.name)
        del kv.checkpoints.library_state.round_length  # also in a resumed job
        del self._partition, self._periodic, self._catch_up  # frees their copies of the model first
        self._begin(arrays)
        self._partition.attach(*self._attached, is_resumed=self.steps > 0)
        self.schedule.move_to(steps)
        self._partition.follow_schedule()
        record_round(kv, steps)
        return self.start

    def attach(self, *piggybacks: Piggyback) -> None:
        for piggyback in piggybacks:
            self._check_new(piggyback)
        self._partition.attach(*piggybacks, is_resumed=self.steps > 0)
        self._attached += piggybacks

    def _check_new(self, piggyback: Piggyback) -> None:
        attached = self._partition.first.piggybacks
        if self._catch_up.has_announced or any(piggyback.name == other.name for other in attached):
            raise ConfigError(f"LocalSteps takes one {piggyback.name}, which must be created before the first step")

    def set_delay(self, steps: int) -> None:
        self.schedule.set_delay(steps)
        self.settings = self.settings.changed("delay", steps)  # `restart` keeps it

    def set_round_deadline(self, duration: object) -> None:
        self.settings = self.settings.changed("round_deadline", duration)
        self._catch_up.round_deadline = self.settings.round_deadline

    # Steps and rounds

    @property
    def steps(self) -> int:
        return self.schedule.steps

    @property
    def syncs_next(self) -> bool:
        return any(self._partition.due()) or self._catch_up.is_behind

    @property
    def writes_next(self) -> bool:
        _, ending = self._partition.due()
        return bool(ending) or self._catch_up.is_behind

    def note_training(self) -> None:
        """The script has trained a step. Call it before any work for `step`, which counts as a round's overhead."""
        self._times.note_step(self.steps, self.schedule.parts_at(self.steps))

    def step(self, arrays: Arrays) -> Arrays:
        check_owner(self.kvstore, self._token)
        self._current_run.has_trained = True
        if self._catch_up.is_behind:
            caught_up = self._enter_rounds(arrays)
            if caught_up is not None:
                return caught_up
        self._periodic.before_step()
        if not self._catch_up.has_announced:
            self._catch_up.announce([], self.steps)
        starting, ending = self._partition.due()

        # Most steps only count. They do not read the arrays, which would take time for each of them.
        weights: dict[Key, Any] = {}
        if starting or ending or self.steps == 0 or self._phase is Phase.RESUMING_WITHOUT_STORE:
            weights = self._validate(arrays)
        self._count_step(weights)
        self._reports.after_step()
        self._synced = bool(starting) and self.schedule.rounds_synchronize_all
        if not (starting or ending):
            self._partition.follow_schedule()
            return arrays

        with self.schedule.time.blocking(self.clock):
            return self._run_rounds(starting, ending, arrays, weights)

    def finish(self, arrays: Arrays) -> Arrays:
        check_owner(self.kvstore, self._token)
        self._current_run.has_trained = True
        workers = len(self.kvstore.workers)  # the others may leave after the last round
        with self.schedule.time.blocking(self.clock):
            arrays = self._take_last_round(arrays)
            self.schedule.time.is_overlapped = False
        self._periodic.after_finish()
        self._partition.follow_schedule()
        self._reports.after_finish(workers, self._planned_end)
        return arrays

    def _count_step(self, weights: Mapping[Key, Any]) -> None:
        if self._phase is Phase.RESUMING_WITHOUT_STORE:
            self.set_weights(weights)
        for fragment in self._partition:
            if self.steps == 0:
                fragment.observe_first_step(weights)
            if not self.schedule.is_idle:
                fragment.local_steps += 1
        if not self.schedule.is_idle:
            self.schedule.time.note_step_end(self.clock())
        self.schedule.count_step()
        if not self.schedule.auto.is_saved:  # a later resume with "auto" would take an earlier job's for this one's
            del LibraryState(self.kvstore.checkpoints.user_state).round_length
        self._catch_up.entered_at_finish = False
        self._phase = Phase.TRAINING

    def _run_rounds(
        self, starting: list[Fragment], ending: list[Fragment], arrays: Arrays, weights: Mapping[Key, Any]
    ) -> Arrays:
        """Start and end the rounds that are due in this step, and return the arrays to continue from."""
        try:
            with self._synchronizing():
                self._prepare_and_start(starting, weights)
                arrays = self._end_rounds(ending, arrays, weights)
            return self._after_rounds(starting, ending, arrays)
        finally:
            self.schedule.time.is_overlapped = any(fragment.pending for fragment in self._partition)
            self._partition.follow_schedule()

    def _prepare_and_start(self, fragments: list[Fragment], weights: Mapping[Key, Any]) -> None:
        """Start the rounds even if Ctrl-C interrupts their preparation, since all ranks must begin the same rounds."""
        try:
            self._prepare_rounds(fragments)
        finally:
            if fragments:
                self._start_rounds(fragments, weights)

    def _prepare_rounds(self, starting: list[Fragment]) -> None:
        deadline = self.settings.round_deadline
        last_step = self._planned_end
        agree_on_first_length(self.kvstore, self.schedule, self._partition.size, last_step, deadline, self.clock)
        if starting:
            label = self._label if self._checkpoints.enabled else nullcontext
            with label("gradkv::checkpoint"), self.schedule.time.waiting(self.clock):
                self._periodic.complete()
        if self._partition.first in starting:
            self._periodic.announce(self.steps)

    def _start_rounds(self, fragments: list[Fragment], weights: Mapping[Key, Any], is_final: bool = False) -> None:
        borrow = is_final or self.schedule.max_delay == 0
        with self._label("gradkv::send"):
            # With `balance`, this step may have passed the count at which their rounds begin.
            announced = self.steps if is_final else max(fragment.last_start(self.steps) for fragment in fragments)
            self._catch_up.announce(fragments, announced, is_final)
            for fragment in fragments:
                size = sum(array.size for array in fragment.global_weights.values())
                stopwatch = self._times.stopwatch(self.steps, size / max(self._partition.size, 1))
                fragment.start_round(weights, self.steps, self.frozen, stopwatch, borrow=borrow, bits=self._bits())
            if is_final or self._partition.first in fragments:
                record_round(self.kvstore, self.steps)

    def _bits(self) -> int | None:
        """A codec that the user has chosen stays as it is. A job with fragments has no bandwidth to spare."""
        kv = self.kvstore
        schedule = self.schedule
        if not is_default_codec(self.settings.compression_params) or schedule.fragments > 1:
            return None
        parameters = kv.timings.parameters or self._partition.size
        return bits_for(schedule.grid.length(self.steps - 1), self._planned_end, parameters, len(kv.workers))

    def _end_rounds(self, fragments: list[Fragment], arrays: Arrays, weights: Mapping[Key, Any]) -> Arrays:
        """Wait for the pending rounds of `fragments`, then apply their results: all of them, or none after an error."""
        if not fragments:
            return arrays
        try:
            with self._label("gradkv::wait"), self.schedule.time.waiting(self.clock):
                for fragment in fragments:
                    fragment.wait()
                flights = {one: one.pending.stopwatch.flight() for one in fragments if one.pending is not None}
        except KVStoreError as error:
            if is_aborted(error):
                self._synced = False
            raise
        reasons = [fragment.left_out for fragment in fragments if fragment.left_out]
        with self._label("gradkv::apply"):
            if reasons:
                arrays = self._recover(arrays, reasons[0])
            else:
                # A generator, so that only one new array exists at a time.
                results = (pair for fragment in fragments for pair in fragment.result(weights))
                arrays = write(arrays, results)
        for fragment in fragments:
            if fragment.pending is not None:
                self.schedule.note_round(flights[fragment])
            fragment.end_round()
        self._catch_up.after_round(fragments)
        return arrays

    def _after_rounds(self, starting: list[Fragment], ending: list[Fragment], arrays: Arrays) -> Arrays:
        if self._catch_up.is_behind:
            return self.catch_up(arrays)
        if self._partition.first in starting and self._checkpoints.enabled:
            with self._label("gradkv::checkpoint"):
                self._periodic.copy(self.steps, self._validate(arrays))
        self._periodic.after_step()
        if self._partition.first in ending:
            self._reports.after_round(self._planned_end)
        return arrays

    def _take_last_round(self, arrays: Arrays) -> Arrays:
        weights = self._validate(arrays)
        if self._phase is Phase.RESUMING_WITHOUT_STORE:
            self.set_weights(weights)
        last_step = self.schedule.common_step()
        arrays = self.catch_up(arrays)
        with self.schedule.idling():
            while self.steps < last_step:
                arrays = self.step(arrays)

        with self._synchronizing():
            pending = [fragment for fragment in self._partition if fragment.pending is not None]
            arrays = self._end_rounds(pending, arrays, self._validate(arrays))
            arrays = self.catch_up(arrays)
            if self.steps > last_step:  # the others have finished without this worker, and have continued
                return arrays
            if self._synced:
                self._catch_up.announce([], self.steps, final=True)
                return arrays

            weights = self._validate(arrays)
            self._periodic.complete()
            self._phase = Phase.TRAINING
            self._synced = True
            fragments = [fragment for fragment in self._partition if fragment.global_weights]
            self._start_rounds(fragments, weights, is_final=True)
            arrays = self._end_rounds(fragments, arrays, weights)
            return self.catch_up(arrays)

    @contextmanager
    def _synchronizing(self) -> Iterator[None]:
        """Let Ctrl-C interrupt only waits, since all ranks must begin the same rounds. Those may borrow the weights."""
        with held():
            try:
                yield
            finally:
                for fragment in self._partition:
                    if fragment.pending is not None:
                        fragment.pending.copy_borrowed()

    def _validate(self, arrays: Arrays) -> dict[Key, Any]:
        return validate(arrays, self._partition.templates)

    # A worker that was faulty or late, or has joined

    def _recover(self, arrays: Arrays, reason: str) -> Arrays:
        """Continue from the global weights in all fragments: one that kept its NaN would spread it to the others."""
        for fragment in self._partition:
            if fragment.pending is not None and fragment.pending.handle is not None:
                fragment.wait()
        arrays = write(arrays, self._partition.reset())
        self.times_left_out += 1
        self._checkpoints.discard(own_only=True)  # the copy of its optimizer may be corrupt too
        text = "worker %d was left out of a round at step %d, and continues from the global weights: %s. %s"
        log.warning(text, self.kvstore.rank, self.steps, reason, self.recovery)
        return arrays

    def catch_up(self, arrays: Arrays) -> Arrays:
        """Continue from the job's weights and step count, if this worker has joined a running job or was late."""
        if not self._catch_up.is_behind:
            return arrays
        return self._enter_rounds(arrays) or arrays

    def _enter_rounds(self, arrays: Arrays) -> Arrays | None:
        """Catch up, and return the global weights; None if a joiner's first step is still valid."""
        self._validate(arrays)
        self._checkpoints.discard()
        schedule = self.schedule
        clock = self.clock
        parts = schedule.parts_at(self.steps)
        with held(), self._label("gradkv::catch_up"), schedule.time.blocking(clock), schedule.time.waiting(clock):
            entry = self._catch_up.enter(self.steps, schedule.length_adapts)
            if self.kvstore.replaces and self.catch_ups == 0:
                check_job_is_at(self.kvstore, self._current_run)
            self.catch_ups += 1
            schedule.move_to(entry.steps)
            self._catch_up.entered_at_finish = entry.is_final
            self._phase = Phase.TRAINING
            self._partition.follow_schedule()
            self._synced = entry.is_final or (schedule.is_at_round and schedule.rounds_synchronize_all)
            if schedule.balancer is not None:
                schedule.balancer.after_catch_up(entry.keeps_step, parts)
            if entry.keeps_step:
                return None
            return write(arrays, self._partition.reset())

    # Weights and state that do not come from training

    def set_weights(self, arrays: Arrays) -> None:
        weights = validate(arrays, self._partition.templates, subset=True)
        if self._phase is Phase.RESUMING:
            return
        self._partition.add_external_updates(weights)
        if len(weights) == len(self._partition.templates):
            self._phase = Phase.TRAINING

    def rebind(self, arrays: Arrays) -> Arrays:
        named = flatten(arrays)
        self._periodic.complete()
        return write(arrays, self._partition.rebind(named).items())

    def state_dict(self) -> dict[str, Any]:
        return {"steps": self.steps} | self._partition.state(self._synced)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if not isinstance(state, Mapping) or not isinstance(state.get("steps"), int) or "sent" not in state:
            raise wrong_parameter("LocalSteps", "state", state, "the result of state_dict")
        self._checkpoints.discard()
        self._partition.pull()
        self.schedule.move_to(state["steps"])
        self._catch_up.has_announced = False
        dtypes = self._partition.dtypes_checksum()
        if "checksum" in state and state.get("dtypes", dtypes) == dtypes:
            store_matches = state["checksum"] == self._partition.checksum()
        else:  # written by an earlier version, or `kv.load` has converted the global weights
            store_matches = self.kvstore.round > 0 or self.steps < self.schedule.length

        self._phase = Phase.RESUMING if store_matches else Phase.RESUMING_WITHOUT_STORE
        self._synced = store_matches and bool(state.get("synced"))
        self._partition.load_state(state, store_matches)
        self._partition.follow_schedule()

    def convert_restored(self, arrays: Arrays, saved: Arrays) -> None:
        """After `load_state_dict`, the arrays have got the `saved` values. Correct those that had another dtype."""
        if self._phase is Phase.RESUMING:
            write(arrays, self._partition.with_saved_progress(saved).items())

    def follow_checkpoint(self) -> None:
        """Take the rounds' length and the outer optimizer that the store has loaded. All ranks call it."""
        if self.schedule.auto_scale is not None:
            keep_auto_scale(self.kvstore, self.settings.outer)
            self.schedule.auto_scale.outer_obstacle = outer_obstacle(self.kvstore, self.settings.outer)
        self._follow_saved_agreement()

    def _follow_saved_agreement(self) -> None:
        auto = self.schedule.auto
        if auto.is_saved:
            self._partition.join()
            auto.define(self.kvstore)
            auto.after_round()

    def _follow_store_load(self, checkpoint: Checkpoint) -> None:
        """It cannot wait for `load_state_dict`, which is no collective."""
        if not is_owner(self.kvstore, self._token):
            return
        if not LibraryState(checkpoint.extra.get(USER_STATE, {})).round_length:  # a load keeps entries that it lacks
            del self.kvstore.checkpoints.library_state.round_length
        self.follow_checkpoint()
