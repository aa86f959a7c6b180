"""`Engine`: counts one worker's local steps and runs its rounds.

`kvstore.LocalSteps` forwards its calls to an engine, and has their full documentation.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Container, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from enum import Enum, auto
from typing import Any

import msgspec

from kvstore.checkpoint.format import USER_STATE, Checkpoint
from kvstore.errors import ConfigError, KVStoreError, is_aborted
from kvstore.local_steps.arrays import broadcast_to_host, device_weights, flatten, validate, write
from kvstore.local_steps.footprint import Footprint
from kvstore.local_steps.ownership import check_owner, check_store, is_owner, keep_auto_scale, outer_obstacle, take_over
from kvstore.local_steps.resume.catch_up import CatchUp
from kvstore.local_steps.resume.periodic_checkpoint import PeriodicCheckpointDriver
from kvstore.local_steps.resume.run_order import CurrentRun, begin_run, check_job_is_at
from kvstore.local_steps.resume.step_count import record_round, steps_after
from kvstore.local_steps.rounds.bits import bits_for, is_default_codec
from kvstore.local_steps.rounds.fragment import Fragment
from kvstore.local_steps.rounds.partition import Partition
from kvstore.local_steps.rounds.piggybacks import Piggybacks
from kvstore.local_steps.run_config import Milestones, RunConfig
from kvstore.local_steps.settings import Settings
from kvstore.local_steps.timing.first_length import agree_on_first_length
from kvstore.local_steps.timing.reports import ScheduleReporter
from kvstore.local_steps.timing.schedule import Schedule
from kvstore.local_steps.timing.source import source_for
from kvstore.local_steps.unmerged import check_at_exit
from kvstore.piggyback import Piggyback
from kvstore.runtime.interrupts import defer_interrupts
from kvstore.runtime.resources import free_memory
from kvstore.shared_types import Key
from kvstore.store import KVStore
from kvstore.validation import wrong_parameter
from kvstore.values.arrays import describe
from kvstore.values.user_state import LibraryState

log = logging.getLogger("kvstore")

Arrays = Mapping[Any, Any]


class ResumePhase(Enum):
    """How the engine interprets the arrays that the user passes next.

    The phase is `TRAINING`, except between `load_state_dict` and the next step.
    """

    TRAINING = auto()
    RESUMING = auto()
    """The store has loaded the same checkpoint. The arrays are this worker's part of it, not an external update."""
    RESUMING_WITHOUT_STORE = auto()
    """The servers have other global weights. The arrays replace them, as an external update."""


class Engine:
    """Counts a worker's steps, and starts and ends the rounds that are due.

    Attributes:
        schedule: Holds the step count, and the steps at which rounds begin and end. `restart` replaces it.
        clock: Returns the time in seconds. The time is modelled instead of measured if the job's `timings` say so.
        start: The arrays with the initial weights, from which training begins.
        frozen: The names of arrays that are no longer trained.
        catch_ups: How often this worker has caught up with the job, after it joined or was late.
        times_left_out: How often the servers have left this worker out of a round as faulty.
        recovery: The advice at the end of the warning about being left out.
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
        """Take over the store, and overwrite `arrays` with the job's initial weights. All ranks must call this.

        Args:
            kv: A synchronous store.
            arrays: The weights, as a possibly nested mapping.
            settings: The validated settings, which are compared among the workers.
            run: The training run, if the caller has already begun it.
            label: Returns a context manager that names a stage of a round for a profiler.
            export_bytes: The size of the files that the binding saves under TMPDIR for `gradkv export`.
        """
        # Check the arguments before the store is changed.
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

        # Set up the clock, the profiler's labels and the store's interface for periodic checkpoints.
        self._times = source_for(kv.timings, kv.rank, kv.num_slots)
        self.clock = self._times.now
        self._label = label
        self._checkpoints = kv.checkpoints.steps
        self._attached: list[Piggyback] = []  # The caller's piggybacks: small tables that each round sums.
        self._is_too_late_to_join: Callable[[], bool] | None = None  # Only shared data can run out.

        # A run is one training of the script, such as one fold of a cross-validation.
        self._current_run = run or begin_run(kv, settings.run_name)
        kv.participation.shares_data = False
        replaceable = kv.checkpoints.workers_replaceable
        self._begin(arrays, RunConfig(settings=settings, slots=kv.num_slots, workers_replaceable=replaceable))
        kv.checkpoints.after_load(self._follow_store_load)
        check_at_exit(kv)

    # Setting up a run

    def _compare_settings(self, keys: list[Key]) -> None:
        """Compare the settings and `timings` with the other workers' in a collective, and raise if they differ."""
        timings = msgspec.to_builtins(self.kvstore.timings) or "measured"
        self.kvstore.group.check_settings("LocalSteps", self.settings.values_to_compare(keys) | {"timings": timings})

    def _warn_unless_it_fits(self, named: Mapping[Key, Any], export_bytes: int) -> None:
        """Log warnings if this machine seems to lack the memory or disk space for local steps on these arrays.

        This does not raise: the optimizer's state may be smaller than assumed, and the machine may have swap.
        """
        settings = self.settings
        placement = self.kvstore.checkpoints.placement()
        templates = [describe(array, key) for key, array in named.items()]
        parameters = sum(math.prod(template.shape) for template in templates)
        weight_bytes = sum(math.prod(template.shape) * template.dtype.itemsize for template in templates)
        itemsize = weight_bytes / max(parameters, 1)

        # With `may_split`, the job may split the model into fragments later.
        has_fragments = settings.may_split or (settings.fragments or 1) > 1
        export_copy = export_bytes if placement.exports_through_memory() else 0
        footprint = Footprint(
            parameters=parameters,
            itemsize=itemsize,
            placement=placement,
            has_delay=settings.delay != 0,
            has_fragments=has_fragments,
            export_copy=export_copy,
        )

        memory_warning = footprint.memory_warning(free_memory(), placement.stored_in_memory())
        for text in filter(None, [memory_warning, footprint.disk_warning(placement.room_on_disk())]):
            log.warning("%s", text)

    def _begin(self, arrays: Arrays, config: RunConfig) -> None:
        """Set up a training run from `arrays`: configure the store, broadcast the weights and find the first step.

        This creates the schedule, the partition and their helpers, and sets `start`. The constructor and `restart` call
        it on all ranks.
        """
        kv = self.kvstore
        settings = self.settings
        named = flatten(arrays)

        # The token shows later whether a newer `LocalSteps` has taken over the store.
        self._token = take_over(kv, settings.outer, settings.compression_params)
        self._planned_end: int | None = None  # The job's last step, known only with shared data.
        if not kv.checkpoints.resuming:
            # The round length depends on an earlier run's steps and costs, which do not hold for this run.
            del kv.checkpoints.library_state.round_length

        began = self.clock()
        global_weights = broadcast_to_host(kv, named)
        obstacle = outer_obstacle(kv, settings.outer) if config.has_auto_scale else None
        config = replace(config, outer_obstacle=obstacle, milestones=Milestones())
        self.schedule = schedule = Schedule(config, kv.rank, len(kv.workers), began)
        self._reports = ScheduleReporter(kv, schedule)

        # The time of the broadcasts must not count as training.
        schedule.time.block(began)
        self._piggybacks = Piggybacks(kv, schedule)
        if isinstance(self._times, Piggyback):
            self._piggybacks.attach(self._times)
        device = None
        if not settings.cpu_offload:
            device = device_weights(kv, named, settings.compression_params, schedule.max_delay > 0)
        self._partition = Partition(kv, named, global_weights, schedule, self._piggybacks, device)
        schedule.time.unblock(self.clock())

        self._phase = ResumePhase.TRAINING
        self._synced = True
        """Whether all workers have the same weights, once they have applied the result of the last round."""
        kv.participation.is_unmerged = kv.num_slots > 1  # Updates of the arrays cannot be seen.

        # A joiner, a replacement or a resumed worker continues at the job's step count.
        self._catch_up = CatchUp(kv, self._partition, settings.round_deadline)
        job_step = kv.participation.job_step
        if self._catch_up.is_behind and job_step is not None:
            schedule.move_to(job_step)
        elif kv.joined_at:
            schedule.move_to(steps_after(kv, kv.joined_at, schedule.length))

        self._periodic = PeriodicCheckpointDriver(kv, self._partition, schedule)
        self._partition.follow_schedule()

        # Fragments are pushed at different steps, so a resumed worker may have unsent progress. With `may_split`, the
        # job may have had fragments when it wrote the checkpoint.
        has_fragments = schedule.fragments > 1 or settings.may_split
        if kv.checkpoints.resuming and schedule.steps and has_fragments:
            self._synced = False  # Also if this worker has no unsent progress, since others may.
            for fragment in self._partition:
                fragment.local_steps = schedule.steps - fragment.last_start(schedule.steps)
        self.start = write(arrays, self._periodic.resumed_weights(may_differ=has_fragments).items())

    def restart(self, arrays: Arrays, steps: int) -> Arrays:
        """Begin again at step count `steps`, from rank 0's `arrays` and with a new outer optimizer state.

        All ranks must call this. It waits for rounds in flight, rebuilds the schedule and the partition, and attaches
        the caller's piggybacks again. With `steps` 0, it begins the script's next training run.

        Returns:
            The arrays to continue from.
        """
        kv = self.kvstore
        self._compare_settings(list(flatten(arrays)))
        self._partition.join()

        # At a later step the run stays the same, since checkpoints still describe the script's position by their step
        # count.
        if steps == 0:
            kv.participation.is_unmerged = False  # The script has asked to continue from rank 0's arrays.
            self._current_run = begin_run(kv, self._current_run.record.name)
        del kv.checkpoints.library_state.round_length  # `_begin` would keep it in a resumed job.

        # Free the old copies of the model before `_begin` allocates new ones.
        del self._partition, self._periodic, self._catch_up
        self._begin(arrays, self.schedule.config)

        # The new partition lacks the caller's piggybacks, and the new schedule lacks the step count.
        self._piggybacks.attach(*self._attached)
        self.schedule.move_to(steps)
        self._partition.follow_schedule()
        record_round(kv, steps)
        return self.start

    def attach(self, *piggybacks: Piggyback) -> None:
        """Send these piggybacks with the first fragment's rounds, also after a `restart`.

        All ranks must call this before their first step. A late call or a repeated name raises `ConfigError`.
        """
        for piggyback in piggybacks:
            self._check_new(piggyback)
        self._piggybacks.attach(*piggybacks)
        self._attached += piggybacks

    def _check_new(self, piggyback: Piggyback) -> None:
        """Raise `ConfigError` if training has begun, or a piggyback of the same name is already attached."""
        attached = self._piggybacks

        # A worker announces its step count to the servers in its first step, so `has_announced` means that training has
        # begun.
        if self._catch_up.has_announced or any(piggyback.name == other.name for other in attached):
            raise ConfigError(f"LocalSteps takes one {piggyback.name}, which must be created before the first step")

    def set_delay(self, steps: int) -> None:
        """Use a fixed delay of `steps` from now on. Raises `ParameterError` if the schedule does not allow it.

        This is local, and `restart` keeps the delay.
        """
        self.schedule.set_delay(steps)
        self.settings = self.settings.with_setting("delay", steps)  # So that `restart` keeps the delay.

    def set_round_deadline(self, duration: object) -> None:
        """Validate `duration`, and use it as the `round_deadline` of this worker's next rounds."""
        self.settings = self.settings.with_setting("round_deadline", duration)
        self.schedule.reconfigure(settings=self.settings)
        self._catch_up.round_deadline = self.settings.round_deadline

    # Steps and rounds

    @property
    def steps(self) -> int:
        """The current step count, as the schedule holds it."""
        return self.schedule.steps

    @property
    def syncs_next(self) -> bool:
        """Whether the next step begins or ends a round, or catches up with the job."""
        return any(self._partition.due()) or self._catch_up.is_behind

    @property
    def writes_next(self) -> bool:
        """Whether the next step may write the weights, because it ends a round or catches up with the job."""
        _, ending = self._partition.due()
        return bool(ending) or self._catch_up.is_behind

    @property
    def is_merged(self) -> bool:
        """Whether all workers had the same weights after the last `step` or `finish`."""
        return self._synced and not any(fragment.pending for fragment in self._partition)

    def has_uncounted_update(self, arrays: Arrays) -> bool:
        """Return whether `arrays` have changed since a round sent all progress, although no step was counted.

        `finish` would skip its round, so the caller has to count a step first.
        """
        if not self._synced or self.kvstore.num_slots == 1 or not is_owner(self.kvstore, self._token):
            return False
        weights = self._validate(arrays)
        return any(fragment.unsent_norm(weights) for fragment in self._partition)

    def note_training(self) -> None:
        """Tell the time source that the script has trained one step.

        Call this before any preparation for `step`, which counts as the overhead of a round.
        """
        self._times.note_step(self.steps, self.schedule.config.script_step, self.schedule.parts_at(self.steps))

    def step(self, arrays: Arrays) -> Arrays:
        """Count one step, start and end the rounds that are due, and return the arrays to continue from.

        A worker that is behind the job first catches up, and then usually returns the global weights without counting
        the step. A step in which no round begins or ends returns `arrays` unchanged. Raises `ConfigError` if a newer
        `LocalSteps` has taken over the store.
        """
        check_owner(self.kvstore, self._token)
        if not self._current_run.has_trained:
            self.kvstore.participation.check_shards()
        self._current_run.has_trained = True
        self._current_run.needs_finish = True

        # A joiner, or a worker that has missed a deadline, first moves to the job's weights and step count.
        if self._catch_up.is_behind:
            caught_up = self._enter_rounds(arrays, self._is_too_late_to_join)
            if caught_up is not None:
                return caught_up

        # Before its first step counts, a worker tells the servers from which step it trains.
        self._periodic.before_step()
        if not self._catch_up.has_announced:
            self._catch_up.announce([], self.steps)
        starting, ending = self._partition.due()

        # Most steps only count. They do not read the arrays, which would take time for each of them.
        weights: dict[Key, Any] = {}
        if starting or ending or self.steps == 0 or self._phase is ResumePhase.RESUMING_WITHOUT_STORE:
            weights = self._validate(arrays)

        self._count_step(weights)
        self.kvstore.participation.is_unmerged = self.kvstore.num_slots > 1
        self._reports.after_step()

        # A step makes the workers' weights differ, unless it starts a round that synchronizes all of them.
        self._synced = bool(starting) and self.schedule.rounds_synchronize_all
        if not (starting or ending):
            self._partition.follow_schedule()
            return arrays

        # The time of the rounds must not count as training.
        with self.schedule.time.blocking(self.clock):
            return self._run_rounds(starting, ending, arrays, weights)

    def finish(self, arrays: Arrays) -> Arrays:
        """Synchronize all workers with a final round, if their weights differ, and return the merged arrays.

        All ranks must call this. It also marks the training as finished for periodic checkpoints, and gives the final
        reports.
        """
        check_owner(self.kvstore, self._token)
        self._current_run.has_trained = True
        workers = len(self.kvstore.workers)  # The others may leave after the last round.

        with self.schedule.time.blocking(self.clock):
            arrays = self._take_last_round(arrays)
            self.schedule.time.is_overlapped = False

        self.kvstore.participation.is_unmerged = False
        self._periodic.after_finish()
        self._partition.follow_schedule()
        self._reports.after_finish(workers, self._planned_end)
        return arrays

    def _count_step(self, weights: Mapping[Key, Any]) -> None:
        """Advance the schedule by one step, and count that step for each fragment unless it is an idle step.

        `weights` is read only in the first step, whose size is recorded, and after a resume without the store's
        checkpoint, when it becomes an external update. The phase returns to `TRAINING`.
        """
        if self._phase is ResumePhase.RESUMING_WITHOUT_STORE:
            self.set_weights(weights)

        # An idle step only advances the step count, without training. It adds nothing to a pseudo-gradient.
        for fragment in self._partition:
            if self.steps == 0:
                fragment.observe_first_step(weights)
            if not self.schedule.is_idle:
                fragment.local_steps += 1
        if not self.schedule.is_idle:
            self.schedule.time.note_step_end(self.clock())
        self.schedule.count_step()

        # Drop an earlier job's saved round length. A later resume with "auto" would mistake it for this job's.
        if not self.schedule.auto.is_saved:
            del LibraryState(self.kvstore.checkpoints.user_state).round_length

        self._catch_up.entered_at_finish = False
        self._phase = ResumePhase.TRAINING

    def _run_rounds(
        self, starting: list[Fragment], ending: list[Fragment], arrays: Arrays, weights: Mapping[Key, Any]
    ) -> Arrays:
        """Start and end the rounds that are due in this step, and return the arrays to continue from.

        It prepares and pushes the rounds of `starting`, waits for those of `ending` and writes their results, and then
        calls `_after_rounds`. Ctrl-C is deferred while rounds start and end, except during waits.
        """
        try:
            with self._synchronizing():
                self._prepare_and_start(starting, weights)
                arrays = self._end_rounds(ending, arrays, weights)
            return self._after_rounds(starting, ending, arrays)
        finally:
            # Even after an error, record whether training overlaps with a round, and keep the fragments in line with
            # the schedule.
            self.schedule.time.is_overlapped = any(fragment.pending for fragment in self._partition)
            self._partition.follow_schedule()

    def _prepare_and_start(self, fragments: list[Fragment], weights: Mapping[Key, Any]) -> None:
        """Prepare and start the rounds of `fragments`.

        The rounds start even if Ctrl-C interrupts the preparation, since all ranks must begin the same rounds.
        """
        try:
            self._prepare_rounds(fragments)
        finally:
            if fragments:
                self._start_rounds(fragments, weights)

    def _prepare_rounds(self, starting: list[Fragment]) -> None:
        """Agree on the first round's length if that is due, and update periodic checkpoints before rounds start.

        Any push requires the previous checkpoint to be completed first. A round of the first fragment also announces
        the next checkpoint.
        """
        last_step = self._planned_end
        agree_on_first_length(
            kv=self.kvstore,
            schedule=self.schedule,
            parameters=self._partition.size,
            last_step=last_step,
            clock=self.clock,
        )

        # Only a job with periodic checkpoints shows this stage to the profiler.
        if starting:
            label = self._label if self._checkpoints.enabled else nullcontext
            with label("gradkv::checkpoint"), self.schedule.time.waiting(self.clock):
                self._periodic.complete()
        if self._partition.first in starting:
            self._periodic.announce(self.steps)

    def _start_rounds(self, fragments: list[Fragment], weights: Mapping[Key, Any], is_final: bool = False) -> None:
        """Announce this worker's step to the servers, and push the pseudo-gradients of `fragments` without waiting.

        The rounds borrow the memory of `weights` if there is no delay or this is the final round, and otherwise take a
        snapshot. A final round, or a round of the first fragment, is recorded for checkpoints.
        """
        borrow = is_final or self.schedule.max_delay == 0
        with self._label("gradkv::send"):
            # With `balance`, this step may have passed the step count at which the fragments' rounds begin.
            announced_step = self.steps if is_final else max(fragment.last_start(self.steps) for fragment in fragments)
            self._catch_up.announce(fragments, announced_step, is_final)

            # Each round's stopwatch is told the fragment's share of the model.
            for fragment in fragments:
                fragment_size = sum(array.size for array in fragment.global_weights.values())
                model_share = fragment_size / max(self._partition.size, 1)
                stopwatch = self._times.stopwatch(self.steps, model_share)
                fragment.start_round(
                    weights, self.steps, self.frozen, stopwatch, borrow=borrow, bits=self._bits_for_round()
                )

            if is_final or self._partition.first in fragments:
                record_round(self.kvstore, self.steps)

    def _bits_for_round(self) -> int | None:
        """Return the number of bits per element for the round that begins, or None to keep the codec's own.

        `bits_for` decides, but only for the default codec and a single fragment. A codec that the user has chosen stays
        as it is, and a job with fragments has no bandwidth to spare.
        """
        kv = self.kvstore
        if not is_default_codec(self.settings.compression_params) or self.schedule.fragments > 1:
            return None

        # Modelled `timings` may give a model size that replaces the real one.
        return bits_for(kv.timings.parameters or self._partition.size, len(kv.workers))

    def _end_rounds(self, fragments: list[Fragment], arrays: Arrays, weights: Mapping[Key, Any]) -> Arrays:
        """Wait for the pending rounds of `fragments`, write their results into `arrays`, and return the arrays.

        If a wait raises, none of the results is applied. If the servers have left this worker out, it continues from
        the global weights in all fragments.
        """
        if not fragments:
            return arrays

        # Wait for all results before any is applied. An aborted round leaves the workers with different weights.
        try:
            with self._label("gradkv::wait"), self.schedule.time.waiting(self.clock):
                for fragment in fragments:
                    fragment.wait()
                flight_times = {
                    ended: ended.pending.stopwatch.flight() for ended in fragments if ended.pending is not None
                }
        except KVStoreError as error:
            if is_aborted(error):
                self._synced = False
                self._current_run.needs_finish = False
            raise

        # `left_out` is the servers' reason if they have rejected this worker's push as faulty.
        reasons = [fragment.left_out for fragment in fragments if fragment.left_out]
        with self._label("gradkv::apply"):
            if reasons:
                arrays = self._recover(arrays, reasons[0])
            else:
                # A generator, so that only one new array exists at a time.
                results = (pair for fragment in fragments for pair in fragment.result(weights))
                arrays = write(arrays, results)

        # The schedule adapts to the measured times. The results also show whether this worker has missed a deadline.
        for fragment in fragments:
            if fragment.pending is not None:
                self.schedule.note_round(flight_times[fragment])
            fragment.end_round()
        self._current_run.needs_finish = not self.is_merged
        self._catch_up.after_round(fragments)
        return arrays

    def _after_rounds(self, starting: list[Fragment], ending: list[Fragment], arrays: Arrays) -> Arrays:
        """Finish a step that has started or ended rounds, and return the arrays to continue from.

        A worker that turns out to be behind only catches up. Otherwise, the start of the first fragment's round copies
        the state for a periodic checkpoint, and the end of that round updates the reports.
        """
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
        """Complete all pending rounds, run a final round of all fragments, and return the merged arrays.

        The worker first catches up, and counts idle steps up to a step count that all workers have. The final round is
        skipped if all workers already have the same weights, or if the others have already continued past that step.
        """
        weights = self._validate(arrays)
        if self._phase is ResumePhase.RESUMING_WITHOUT_STORE:
            self.set_weights(weights)

        # With `balance`, workers skip step counts. Advance to one that all of them have.
        last_step = self.schedule.common_step()
        arrays = self.catch_up(arrays)
        with self.schedule.idling():
            while self.steps < last_step:
                arrays = self.step(arrays)

        # End the delayed rounds that are still in flight. They may show that this worker was late.
        with self._synchronizing():
            pending = [fragment for fragment in self._partition if fragment.pending is not None]
            arrays = self._end_rounds(pending, arrays, self._validate(arrays))
            arrays = self.catch_up(arrays)

            # In this case the others have finished without this worker, and have continued to train.
            if self.steps > last_step:
                return arrays

            # No final round is needed, but the servers must still learn that this worker has finished.
            if self._synced:
                self._catch_up.announce([], self.steps, final=True)
                return arrays

            # Run the final round. The previous checkpoint must be complete before any push.
            weights = self._validate(arrays)
            self._periodic.complete()
            self._phase = ResumePhase.TRAINING
            self._synced = True
            fragments = [fragment for fragment in self._partition if fragment.global_weights]
            self._start_rounds(fragments, weights, is_final=True)
            arrays = self._end_rounds(fragments, arrays, weights)
            return self.catch_up(arrays)

    @contextmanager
    def _synchronizing(self) -> Iterator[None]:
        """Defer Ctrl-C except during waits, and on exit copy the weights that pending rounds have borrowed.

        Ctrl-C is deferred because all ranks must begin the same rounds. The copy is needed because training will change
        the weights.
        """
        with defer_interrupts():
            try:
                yield
            finally:
                for fragment in self._partition:
                    if fragment.pending is not None:
                        fragment.pending.copy_borrowed()

    def _validate(self, arrays: Arrays) -> dict[Key, Any]:
        """Flatten `arrays` into a dict by key, and raise unless they match the model's names, shapes and dtypes."""
        return validate(arrays, self._partition.templates)

    # A worker that was faulty or late, or has joined

    def _recover(self, arrays: Arrays, reason: str) -> Arrays:
        """Reset all fragments to the global weights after the servers left this worker out, and return the arrays.

        A fragment that kept its NaN would spread it to the others, so all are reset, once their rounds in flight have
        ended. This increments `times_left_out` and logs a warning with `reason`.
        """
        for fragment in self._partition:
            if fragment.pending is not None and fragment.pending.handle is not None:
                fragment.wait()

        arrays = write(arrays, self._partition.reset())
        self.times_left_out += 1
        self._checkpoints.discard(own_only=True)  # The copy of this worker's optimizer state may be corrupt too.

        message = "worker %d was left out of a round at step %d, and continues from the global weights: %s. %s"
        log.warning(message, self.kvstore.rank, self.steps, reason, self.recovery)
        return arrays

    def catch_up(self, arrays: Arrays) -> Arrays:
        """Continue from the job's weights and step count, if this worker has joined a running job or was late.

        Returns:
            The arrays to continue from. They are unchanged if the worker is not behind.
        """
        if not self._catch_up.is_behind:
            return arrays
        return self._enter_rounds(arrays) or arrays

    def _enter_rounds(self, arrays: Arrays, is_too_late: Callable[[], bool] | None = None) -> Arrays | None:
        """Pull the global weights, move to the job's step count, and return `arrays` with those weights written in.

        The worker's own progress and any unwritten periodic checkpoint are discarded. The result is None, and `arrays`
        is unchanged, if a joiner's first step is still valid because it began at the job's current weights. A joiner
        stays out of the rounds while it `is_too_late`.
        """
        self._validate(arrays)
        self._checkpoints.discard()

        # Catching up is not training time, and Ctrl-C must not leave it half done. `parts` is the number of parts into
        # which the gradient accumulation is divided, before the step count moves.
        schedule = self.schedule
        clock = self.clock
        parts = schedule.parts_at(self.steps)
        with (
            defer_interrupts(),
            self._label("gradkv::catch_up"),
            schedule.time.blocking(clock),
            schedule.time.waiting(clock),
        ):
            entry = self._catch_up.enter(self.steps, schedule.config.length_adapts, is_too_late)

            # At its first catch-up, a replacement checks that the job is in the same training run of the script.
            if self.kvstore.replaces and self.catch_ups == 0:
                check_job_is_at(self.kvstore, self._current_run)

            # Adopt the job's position.
            self.catch_ups += 1
            schedule.move_to(entry.steps)
            self._catch_up.entered_at_finish = entry.is_final
            self._phase = ResumePhase.TRAINING
            self._partition.follow_schedule()

            # The workers' weights are equal only after a final round, or at a round that synchronizes all of them.
            self._synced = entry.is_final or (schedule.is_at_round and schedule.rounds_synchronize_all)
            schedule.after_catch_up(entry.keeps_step, parts)

            if entry.keeps_step:
                return None
            return write(arrays, self._partition.reset())

    # Weights and state that do not come from training

    def set_weights(self, arrays: Arrays) -> None:
        """Record `arrays`, which may be a subset of the model, as external updates of the global weights.

        The next round sends them. The call is ignored in phase `RESUMING`, where the arrays are part of the loaded
        checkpoint.
        """
        weights = validate(arrays, self._partition.templates, subset=True)
        if self._phase is ResumePhase.RESUMING:
            return
        self._partition.add_external_updates(weights)

        # Once all arrays are replaced, the next step need not send them as an external update again.
        if len(weights) == len(self._partition.templates):
            self._phase = ResumePhase.TRAINING

    def rebind(self, arrays: Arrays) -> Arrays:
        """Train this set of arrays from now on, and return them with rank 0's values in the new or changed ones.

        All ranks must call this. A pending periodic checkpoint is completed first.
        """
        named = flatten(arrays)
        self._periodic.complete()
        return write(arrays, self._partition.rebind(named).items())

    def state_dict(self) -> dict[str, Any]:
        """Wait for the rounds in flight, and return the step count together with the partition's state."""
        self.kvstore.participation.is_unmerged = False  # The script may exit, to continue from this state later.
        return {"steps": self.steps} | self._partition.state(self._synced)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the step count and pending rounds from a `state_dict`, and pull the servers' global weights.

        If the global weights do not match the saved state, the pending rounds are dropped, and the arrays of the next
        step replace the global weights. Raises `ParameterError` if `state` is not a result of `state_dict`.
        """
        if not isinstance(state, Mapping) or not isinstance(state.get("steps"), int) or "sent" not in state:
            raise wrong_parameter("LocalSteps", "state", state, "the result of state_dict")

        self._checkpoints.discard()
        self._partition.pull()
        self.schedule.move_to(state["steps"])
        self._catch_up.has_announced = False  # The next step announces the new step count.

        # Find out whether the store has loaded the same checkpoint.
        dtypes_checksum = self._partition.dtypes_checksum()
        if "checksum" in state and state.get("dtypes", dtypes_checksum) == dtypes_checksum:
            store_matches = state["checksum"] == self._partition.checksum()
        else:  # An earlier version wrote the state, or `kv.load` has converted the global weights.
            store_matches = self.kvstore.round > 0 or self.steps < self.schedule.length

        self._phase = ResumePhase.RESUMING if store_matches else ResumePhase.RESUMING_WITHOUT_STORE
        self._synced = store_matches and bool(state.get("synced"))
        self._partition.load_state(state, store_matches)
        self._partition.follow_schedule()

    def convert_restored(self, arrays: Arrays, saved: Arrays) -> None:
        """Correct the restored `arrays` whose `saved` values had another dtype, so that their progress is kept.

        Call this after `load_state_dict`, once the saved values have been copied into the arrays. It does nothing
        unless the store has loaded the same checkpoint.
        """
        if self._phase is ResumePhase.RESUMING:
            write(arrays, self._partition.with_saved_progress(saved).items())

    def follow_checkpoint(self) -> None:
        """Adopt the round length and the outer optimizer that the store has loaded. All ranks must call this.

        An explicit `auto_scale=True` overrides the loaded optimizer.
        """
        if self.schedule.config.has_auto_scale:
            keep_auto_scale(self.kvstore, self.settings.outer)
            self.schedule.reconfigure(outer_obstacle=outer_obstacle(self.kvstore, self.settings.outer))

        # Reload the workers' agreement on the round length, if checkpoints save it for this schedule.
        auto = self.schedule.auto
        if auto.is_saved:
            self._partition.join()
            self.schedule.tables.rows.define(self.kvstore)
            self.schedule.follow_agreement(self.schedule.result())

    def _follow_store_load(self, checkpoint: Checkpoint) -> None:
        """Follow a checkpoint that `kv.load` has just loaded, unless a newer `LocalSteps` owns the store.

        The store calls this after each load. The work cannot wait for `load_state_dict`, which is not a collective.
        """
        if not is_owner(self.kvstore, self._token):
            return

        # A load keeps the entries that the checkpoint lacks, so a stale round length has to be deleted.
        saved_state = LibraryState(checkpoint.extra.get(USER_STATE, {}))
        if not saved_state.round_length:
            del self.kvstore.checkpoints.library_state.round_length
        self.follow_checkpoint()
