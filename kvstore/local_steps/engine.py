"""`Engine`: takes one worker's local steps and runs its rounds.

`kvstore.LocalSteps` forwards its calls to an engine, and has their full documentation.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Container, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext

import msgspec

from kvstore.checkpoint.format import USER_STATE, Checkpoint
from kvstore.errors import ClosedError, KVStoreError, is_aborted
from kvstore.local_steps.arrays import Arrays, flatten, write
from kvstore.local_steps.footprint import Footprint
from kvstore.local_steps.ownership import check_store
from kvstore.local_steps.resume.run_order import CurrentRun, begin_run, check_job_is_at
from kvstore.local_steps.resume.step_count import record_round
from kvstore.local_steps.rounds.bits import bits_for, is_default_codec
from kvstore.local_steps.rounds.fragment import Fragment
from kvstore.local_steps.run_config import RunConfig
from kvstore.local_steps.run_state import RunState
from kvstore.local_steps.script_loop import ScriptLoop
from kvstore.local_steps.settings import Settings
from kvstore.local_steps.step_result import StepResult
from kvstore.local_steps.timing.first_length import agree_on_first_length
from kvstore.local_steps.timing.source import source_for
from kvstore.local_steps.unmerged import check_at_exit
from kvstore.runtime.interrupts import defer_interrupts
from kvstore.runtime.resources import free_memory
from kvstore.shared_types import Key
from kvstore.store import Array, KVStore
from kvstore.values.arrays import describe
from kvstore.values.user_state import LibraryState

log = logging.getLogger("kvstore")

_CAUGHT_UP = StepResult(has_written=True, has_caught_up=True)


class Engine:
    """Counts a worker's steps, starts and ends the rounds that are due, and brings a late worker back to the job.

    Attributes:
        clock: Returns the time in seconds. The time is modelled instead of measured if the job's `timings` say so.
        start: The arrays with the initial weights, from which training begins.
        frozen: The names of arrays that are no longer trained.
        catch_ups: How often this worker has caught up with the job, after it joined or was late.
        times_left_out: How often the servers have left this worker out of a round as faulty.
        recovery: The advice at the end of the warning about being left out.
    """

    _loop: ScriptLoop | None = None
    """Keeps the job informed about the script's loop, if a binding follows that."""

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
        named = flatten(arrays)
        settings.check_codec()
        settings.check_fragments(len(named))
        _compare_settings(kv, settings, list(named))
        _warn_unless_it_fits(kv, settings, named, export_bytes)

        self.kvstore = kv
        self.frozen: Container[Key] = ()
        self.catch_ups = 0
        self.times_left_out = 0
        self.recovery = "Reset its inner optimizer's state, which may be corrupt too, when `times_left_out` rises"

        # Set up the clock, the profiler's labels and the store's interface for periodic checkpoints.
        self._times = source_for(kv.timings, kv.rank, kv.num_slots)
        self.clock = self._times.now
        self._label = label
        self._checkpoints = kv.checkpoints.steps

        # A run is one training of the script, such as one fold of a cross-validation.
        current = run or begin_run(kv, settings.run_name)
        kv.participation.shares_data = False
        config = RunConfig(
            settings=settings, slots=kv.num_slots, workers_replaceable=kv.checkpoints.workers_replaceable
        )
        self._run: RunState | None = RunState(kv, arrays, config, current, self._times)
        self.start = self.run.start

        kv.checkpoints.after_load(self._follow_store_load)
        check_at_exit(kv)

    @property
    def run(self) -> RunState:
        """The state of the current training run. `restart` replaces it, so do not keep it.

        Raises `ClosedError` after a `restart` that has failed, since the previous run is gone by then.
        """
        if self._run is None:
            raise ClosedError("this LocalSteps cannot continue, because its restart has failed: create a new one")
        return self._run

    # Steps

    def note_training(self) -> None:
        """Tell the time source that the script has trained one step.

        Call this before any preparation for `step`, which counts as the overhead of a round.
        """
        schedule = self.run.schedule
        self._times.note_step(schedule.steps, schedule.config.script_step, schedule.parts_at(schedule.steps))

    def take_step(self, arrays: Arrays) -> StepResult:
        """Run `step` on arrays that can be written in place, and return what has happened in it.

        The other workers also learn how far the script's loop has come, if a binding follows it.
        """
        if self._loop is not None:
            self._loop.before_step(self.run)
        _, result = self.step(arrays)
        if self._loop is not None:
            self._loop.after_step(self.run)
        return result

    def step(self, arrays: Arrays) -> tuple[Arrays, StepResult]:
        """Count one step, and start and end the rounds that are due.

        A worker that is behind the job first catches up, and then usually returns the global weights without counting
        the step. Raises `ConfigError` if a newer `LocalSteps` has taken over the store.

        Returns:
            The arrays to continue from, and what has happened to them.
        """
        run = self.run
        run.ownership.check()
        if not run.current.has_trained:
            self.kvstore.participation.check_shards()
        run.current.note_training(needs_finish=True)

        # A joiner, or a worker that has missed a deadline, first moves to the job's weights and step count.
        result = StepResult()
        if run.catch_up.is_behind:
            result = _CAUGHT_UP
            caught_up = self._enter_rounds(arrays, self._loop.is_too_late_to_join if self._loop else None)
            if caught_up is not None:
                return caught_up, result

        run.periodic.before_step()
        run.catch_up.before_step()
        starting, ending = run.partition.due()
        weights = run.count_step(arrays, starts_round=bool(starting), ends_round=bool(ending))

        # Most steps only count.
        if not (starting or ending):
            run.partition.follow_schedule()
            return arrays, result

        with self._in_rounds():
            with self._synchronizing():
                # The rounds start even if Ctrl-C interrupts the preparation, since all ranks must begin the same ones.
                try:
                    self._prepare_rounds(starting)
                finally:
                    self._start_rounds(starting, weights)
                arrays, ended = self._end_rounds(ending, arrays, weights)

            # The results may show that the job has continued without this worker.
            if run.catch_up.is_behind:
                return self.catch_up(arrays), ended | _CAUGHT_UP

            self._after_rounds(starting, ending, arrays)
            return arrays, result | ended

    def finish(self, arrays: Arrays) -> Arrays:
        """Synchronize all workers with a final round, if their weights differ, and return the merged arrays.

        All ranks must call this. It also marks the training as finished for periodic checkpoints, and gives the final
        reports.
        """
        run = self.run
        if self._loop is not None:
            self._loop.before_round(run, writes=True)
        run.ownership.check()
        run.current.note_training(run.current.needs_finish)
        workers = len(self.kvstore.workers)  # The others may leave after the last round.

        with self._in_rounds():
            arrays = self._take_last_round(arrays)

        self.kvstore.participation.note_finish(run.reporter.shortfall())
        self._checkpoints.note_finished(True)
        run.reporter.after_finish(workers, self._last_step)
        if self._loop is not None:
            self._loop.after_finish(self.clock())
        return arrays

    def restart(self, arrays: Arrays, steps: int) -> Arrays:
        """Begin again at step count `steps`, from rank 0's `arrays` and with a new outer optimizer state.

        All ranks must call this. It waits for rounds in flight, and replaces `run` with one of the same configuration
        and piggybacks. With `steps` 0, it begins the script's next training run.

        Returns:
            The arrays to continue from.
        """
        kv = self.kvstore
        config = self.run.schedule.config
        current = self.run.current
        attached = self.run.attached
        if self._loop is not None:
            self._loop.before_restart(self.run)
        _compare_settings(kv, config.settings, list(flatten(arrays)))
        self.run.partition.join()

        # At a later step the run stays the same, since checkpoints still describe the script's position by their step
        # count.
        if steps == 0:
            kv.participation.is_unmerged = False  # The script has asked to continue from rank 0's arrays.
            current = begin_run(kv, current.record.name)
        del kv.checkpoints.library_state.round_length  # The new run would keep it in a resumed job.

        # Free the old copies of the model before the new ones are allocated.
        self._run = None
        self._run = RunState(kv, arrays, config, current, self._times, attached)
        self.start = self.run.start
        self.run.move_to(steps)
        record_round(kv, steps)

        if self._loop is not None:
            self._loop.after_restart(self.run)
        return self.start

    def _follow_store_load(self, checkpoint: Checkpoint) -> None:
        """Follow a checkpoint that `kv.load` has just loaded, unless a newer `LocalSteps` owns the store.

        The store calls this after each load. The work cannot wait for `load_state_dict`, which is not a collective.
        """
        if not self.run.ownership.is_current:
            return

        # A load keeps the entries that the checkpoint lacks, so a stale round length has to be deleted.
        saved_state = LibraryState(checkpoint.extra.get(USER_STATE, {}))
        if not saved_state.round_length:
            del self.kvstore.checkpoints.library_state.round_length
        self.run.follow_checkpoint()

    # Rounds

    @property
    def _last_step(self) -> int | None:
        """The job's last step, which is known only with shared data."""
        return self._loop.last_step if self._loop else None

    @contextmanager
    def _in_rounds(self) -> Iterator[None]:
        """Enclose the work of rounds, whose time must not count as training.

        On exit, also after an error, it records whether training overlaps with a round, and regroups the fragments if a
        result calls for that.
        """
        run = self.run
        with run.schedule.time.blocking(self.clock):
            try:
                yield
            finally:
                run.schedule.time.is_overlapped = bool(run.partition.pending())
                run.partition.follow_schedule()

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
                for round in self.run.partition.pending().values():
                    round.copy_borrowed()

    def _prepare_rounds(self, starting: list[Fragment]) -> None:
        """Agree on the first round's length if that is due, and update periodic checkpoints before rounds start.

        Any push requires the previous checkpoint to be completed first. A round of the first fragment also announces
        the next checkpoint.
        """
        run = self.run
        agree_on_first_length(self.kvstore, run.schedule, run.partition.size, self._last_step, self.clock)

        # Only a job with periodic checkpoints shows this stage to the profiler.
        if starting:
            label = self._label if self._checkpoints.enabled else nullcontext
            with label("gradkv::checkpoint"), run.schedule.time.waiting(self.clock):
                run.periodic.complete()
        if run.partition.first in starting:
            run.periodic.announce(run.steps)

    def _start_rounds(self, fragments: list[Fragment], weights: Mapping[Key, Array], is_final: bool = False) -> None:
        """Announce this worker's step to the servers, and push the pseudo-gradients of `fragments` without waiting.

        The rounds borrow the memory of `weights` if there is no delay or this is the final round, and otherwise take a
        snapshot. A final round, or a round of the first fragment, is recorded for checkpoints.
        """
        run = self.run
        if not fragments:
            return

        borrow = is_final or run.schedule.max_delay == 0
        bits = self._bits_for_round()
        with self._label("gradkv::send"):
            # With `balance`, this step may have passed the step count at which the fragments' rounds begin.
            announced_step = run.steps if is_final else max(fragment.last_start(run.steps) for fragment in fragments)
            run.catch_up.announce(fragments, announced_step, is_final)

            # Each round's stopwatch is told the fragment's share of the model.
            for fragment in fragments:
                fragment_size = sum(array.size for array in fragment.global_weights.values())
                stopwatch = self._times.stopwatch(run.steps, fragment_size / max(run.partition.size, 1))
                run.exchanges.add(fragment.start_round(weights, self.frozen, stopwatch, borrow=borrow, bits=bits))

            if is_final or run.partition.first in fragments:
                record_round(self.kvstore, run.steps)

    def _bits_for_round(self) -> int | None:
        """Return the number of bits per element for the round that begins, or None to keep the codec's own.

        `bits_for` decides, but only for the default codec and a single fragment. A codec that the user has chosen stays
        as it is, and a job with fragments has no bandwidth to spare.
        """
        kv = self.kvstore
        run = self.run
        if not is_default_codec(run.schedule.config.settings.compression_params) or run.schedule.fragments > 1:
            return None

        # Modelled `timings` may give a model size that replaces the real one.
        return bits_for(kv.timings.parameters or run.partition.size, len(kv.workers))

    def _end_rounds(
        self, fragments: list[Fragment], arrays: Arrays, weights: Mapping[Key, Array]
    ) -> tuple[Arrays, StepResult]:
        """Wait for the pending rounds of `fragments`, and write their results into `arrays`.

        If a wait raises, none of the results is applied. If the servers have left this worker out, it continues from
        the global weights in all fragments.

        Returns:
            The arrays to continue from, and what has happened to them.
        """
        run = self.run
        if not fragments:
            return arrays, StepResult()

        # Wait for all results before any is applied.
        try:
            with self._label("gradkv::wait"), run.schedule.time.waiting(self.clock):
                for fragment in fragments:
                    fragment.wait()
                flight_times = {
                    ended: ended.pending.stopwatch.flight() for ended in fragments if ended.pending is not None
                }
        except KVStoreError as error:
            if is_aborted(error):
                run.note_abort()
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
                run.schedule.note_round(flight_times[fragment])
            fragment.end_round()
        run.current.note_training(needs_finish=not run.is_merged)
        run.catch_up.after_round(fragments)
        return arrays, StepResult(has_written=True, was_left_out=bool(reasons))

    def _after_rounds(self, starting: list[Fragment], ending: list[Fragment], arrays: Arrays) -> None:
        """Copy the state for a checkpoint if the first fragment's round has begun, and report if it has ended."""
        run = self.run
        if run.partition.first in starting and self._checkpoints.enabled:
            with self._label("gradkv::checkpoint"):
                run.periodic.copy(run.steps, run.validate(arrays))
        run.periodic.after_step()

        if run.partition.first in ending:
            run.reporter.after_round(self._last_step)

    def _take_last_round(self, arrays: Arrays) -> Arrays:
        """Complete all pending rounds, run a final round of all fragments, and return the merged arrays.

        The worker first catches up, and counts idle steps up to a step count that all workers have. The final round is
        skipped if all workers already have the same weights, or if the others have already continued past that step.
        """
        run = self.run
        run.take_weights(arrays)

        # With `balance`, workers skip step counts. Advance to one that all of them have.
        last_step = run.schedule.common_step()
        arrays = self.catch_up(arrays)
        with run.schedule.idling():
            while run.steps < last_step:
                arrays, _ = self.step(arrays)

        # End the delayed rounds that are still in flight. They may show that this worker was late.
        with self._synchronizing():
            arrays, _ = self._end_rounds(list(run.partition.pending()), arrays, run.validate(arrays))
            arrays = self.catch_up(arrays)

            # In this case the others have finished without this worker, and have continued to train.
            if run.steps > last_step:
                return arrays

            # No final round is needed, but the servers must still learn that this worker has finished.
            if run.is_synced:
                run.catch_up.announce([], run.steps, final=True)
                return arrays

            # Run the final round. The previous checkpoint must be complete before any push.
            weights = run.validate(arrays)
            run.periodic.complete()
            run.note_final_round()
            fragments = [fragment for fragment in run.partition if fragment.global_weights]
            self._start_rounds(fragments, weights, is_final=True)
            arrays, _ = self._end_rounds(fragments, arrays, weights)
            return self.catch_up(arrays)

    # A worker that was faulty or late, or has joined

    def _recover(self, arrays: Arrays, reason: str) -> Arrays:
        """Reset all fragments to the global weights after the servers left this worker out, and return the arrays.

        A fragment that kept its NaN would spread it to the others, so all are reset, once their rounds in flight have
        ended. This increments `times_left_out` and logs a warning with `reason`.
        """
        run = self.run
        for fragment, round in run.partition.pending().items():
            if round.handle is not None:
                fragment.wait()

        arrays = write(arrays, run.partition.reset())
        self.times_left_out += 1
        self._checkpoints.discard(own_only=True)  # The copy of this worker's optimizer state may be corrupt too.

        message = "worker %d was left out of a round at step %d, and continues from the global weights: %s. %s"
        log.warning(message, self.kvstore.rank, run.steps, reason, self.recovery)
        return arrays

    def catch_up(self, arrays: Arrays) -> Arrays:
        """Continue from the job's weights and step count, if this worker has joined a running job or was late.

        Returns:
            The arrays to continue from. They are unchanged if the worker is not behind.
        """
        if not self.run.catch_up.is_behind:
            return arrays
        return self._enter_rounds(arrays) or arrays

    def _enter_rounds(self, arrays: Arrays, is_too_late: Callable[[], bool] | None = None) -> Arrays | None:
        """Pull the global weights, move to the job's step count, and return `arrays` with those weights written in.

        The worker's own progress and any unwritten periodic checkpoint are discarded. The result is None, and `arrays`
        is unchanged, if a joiner's first step is still valid because it began at the job's current weights. A joiner
        stays out of the rounds while it `is_too_late`.
        """
        run = self.run
        run.validate(arrays)
        self._checkpoints.discard()
        parts = run.schedule.parts_at(run.steps)  # The job's tables may change this.

        # Catching up is not training time, and Ctrl-C must not leave it half done.
        time = run.schedule.time
        with defer_interrupts(), self._label("gradkv::catch_up"), time.blocking(self.clock), time.waiting(self.clock):
            entry = run.catch_up.enter(is_too_late)

            # At its first catch-up, a replacement checks that the job is in the same training run of the script.
            if self.kvstore.replaces and self.catch_ups == 0:
                check_job_is_at(self.kvstore, run.current)

            self.catch_ups += 1
            run.note_catch_up(entry, parts)
            return None if entry.keeps_step else write(arrays, run.partition.reset())


def _compare_settings(kv: KVStore, settings: Settings, keys: list[Key]) -> None:
    """Compare the settings and `timings` with the other workers' in a collective, and raise if they differ."""
    timings = msgspec.to_builtins(kv.timings) or "measured"
    kv.group.check_settings("LocalSteps", settings.values_to_compare(keys) | {"timings": timings})


def _warn_unless_it_fits(kv: KVStore, settings: Settings, named: Mapping[Key, Array], export_bytes: int) -> None:
    """Log warnings if this machine seems to lack the memory or disk space for local steps on these arrays.

    This does not raise: the optimizer's state may be smaller than assumed, and the machine may have swap.
    """
    placement = kv.checkpoints.placement()
    templates = [describe(array, key) for key, array in named.items()]
    parameters = sum(math.prod(template.shape) for template in templates)
    weight_bytes = sum(math.prod(template.shape) * template.dtype.itemsize for template in templates)
    footprint = Footprint(
        parameters=parameters,
        itemsize=weight_bytes / max(parameters, 1),
        placement=placement,
        has_delay=settings.delay != 0,
        has_fragments=settings.may_have_fragments,
        export_copy=export_bytes if placement.exports_through_memory() else 0,
    )

    memory_warning = footprint.memory_warning(free_memory(), placement.stored_in_memory())
    for text in filter(None, [memory_warning, footprint.disk_warning(placement.room_on_disk())]):
        log.warning("%s", text)
