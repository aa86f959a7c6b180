"""`RunState`: everything that a worker holds for one training run, and that `restart` replaces."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from enum import Enum, auto
from typing import Any
from weakref import WeakSet

from kvstore.errors import ConfigError
from kvstore.local_steps.arrays import Arrays, broadcast_to_host, device_weights, flatten, validate, write
from kvstore.local_steps.ownership import Ownership
from kvstore.local_steps.resume.catch_up import CatchUp, CatchUpResult
from kvstore.local_steps.resume.periodic_checkpoint import PeriodicCheckpointDriver
from kvstore.local_steps.resume.run_order import CurrentRun
from kvstore.local_steps.resume.step_count import steps_after
from kvstore.local_steps.rounds.partition import Partition
from kvstore.local_steps.rounds.piggybacks import Piggybacks
from kvstore.local_steps.run_config import Milestones, RunConfig
from kvstore.local_steps.timing.reports import ScheduleReporter
from kvstore.local_steps.timing.schedule import Schedule
from kvstore.local_steps.timing.source import MeasuredTimes
from kvstore.piggyback import Piggyback
from kvstore.runtime.handle import Handle
from kvstore.shared_types import Key
from kvstore.store import Array, KVStore
from kvstore.validation import wrong_parameter


class ResumePhase(Enum):
    """How a run interprets the arrays that the user passes next.

    The phase is `TRAINING`, except between `load_state_dict` and the next step.
    """

    TRAINING = auto()
    RESUMING = auto()
    """The store has loaded the same checkpoint. The arrays are this worker's part of it, not an external update."""
    RESUMING_WITHOUT_STORE = auto()
    """The servers have other global weights. The arrays replace them, as an external update."""


class RunState:
    """One worker's position in a training run: its step count, the global weights, and its rounds in flight.

    The `Engine` takes the steps and runs the rounds. This object keeps track of where they have left the worker, and
    saves and restores that.

    Attributes:
        ownership: The run's claim on the store, which a newer `LocalSteps` ends.
        current: Says which of the script's training runs this is.
        schedule: Holds the configuration, the step count, and the steps at which rounds begin and end.
        piggybacks: The small tables that the rounds carry.
        attached: The piggybacks that the caller has added, which a restarted run sends too.
        partition: The fragments, with the global weights and the pending rounds.
        exchanges: The handles of the rounds that may be in flight. The store keeps each alive until it has ended.
        catch_up: Knows whether this worker is behind the job.
        periodic: Drives the periodic checkpoints.
        reporter: Logs advice about the schedule.
        is_synced: Whether all workers have the same weights, once they have applied the result of the last round.
        start: The arrays with the initial weights, from which training begins.
    """

    def __init__(
        self,
        kv: KVStore,
        arrays: Arrays,
        config: RunConfig,
        current: CurrentRun,
        times: MeasuredTimes,
        attached: Sequence[Piggyback] = (),
    ) -> None:
        """Take over the store, overwrite `arrays` with the job's weights, and move to the job's step count.

        All ranks must call this. `times` is the worker's clock. A restart passes the `config` and the `attached`
        piggybacks of the run that it replaces.
        """
        settings = config.settings
        named = flatten(arrays)
        self._kv = kv
        self._times = times
        self.current = current
        self.ownership = Ownership(kv, settings)
        if not kv.checkpoints.resuming:
            # The round length depends on an earlier run's steps and costs, which do not hold for this run.
            del kv.checkpoints.library_state.round_length

        # The servers load a checkpoint's outer optimizer with the weights, so only then is it known whether it scales.
        began = times.now()
        global_weights = broadcast_to_host(kv, named)
        obstacle = self.ownership.outer_obstacle() if config.has_auto_scale else None
        config = replace(config, outer_obstacle=obstacle, milestones=Milestones())
        self.schedule = schedule = Schedule(config, kv.rank, len(kv.workers), began)

        # The time of the broadcasts must not count as training. A modelled clock has a table of its own.
        schedule.time.block(began)
        self.piggybacks = Piggybacks(kv, schedule)
        if isinstance(times, Piggyback):
            self.piggybacks.attach(times)
        device = device_weights(kv, named, settings, has_delay=schedule.max_delay > 0)
        self.partition = Partition(kv, named, global_weights, schedule, self.piggybacks, device)
        schedule.time.unblock(times.now())

        self.exchanges: WeakSet[Handle] = WeakSet()
        self.catch_up = CatchUp(kv, self.partition, schedule)
        self.periodic = PeriodicCheckpointDriver(kv, self.partition, schedule)
        self.reporter = ScheduleReporter(kv, schedule)
        self._phase = ResumePhase.TRAINING
        kv.participation.note_training(has_peers=kv.num_slots > 1)  # Updates of the arrays cannot be seen.
        self.move_to(self._first_step())

        # Fragments are pushed at different steps, so after a resume any worker may have unsent progress.
        self.is_synced = not (kv.checkpoints.resuming and self.steps and settings.may_have_fragments)
        if not self.is_synced:
            for fragment in self.partition:
                fragment.local_steps = self.steps - fragment.last_start(self.steps)
        self.start = write(arrays, self.periodic.resumed_weights(may_differ=settings.may_have_fragments).items())

        self.attached = list(attached)
        self.piggybacks.attach(*attached)

    def _first_step(self) -> int:
        """Return the job's step count for a joiner, a replacement or a resumed worker, and otherwise 0."""
        kv = self._kv
        if self.catch_up.is_behind and (job_step := kv.participation.job_step) is not None:
            return job_step
        return steps_after(kv, kv.joined_at, self.schedule.length) if kv.joined_at else 0

    def attach(self, *piggybacks: Piggyback) -> None:
        """Send these piggybacks with the first fragment's rounds, also after a `restart`.

        All ranks must call this before their first step. A late call or a repeated name raises `ConfigError`.
        """
        for piggyback in piggybacks:
            self.check_new(piggyback)
        self.piggybacks.attach(*piggybacks)
        self.attached += piggybacks

    def check_new(self, piggyback: Piggyback) -> None:
        """Raise `ConfigError` if training has begun, or a piggyback of the same name is already attached."""
        # A worker announces its step count to the servers in its first step.
        if self.catch_up.has_announced or any(piggyback.name == other.name for other in self.piggybacks):
            raise ConfigError(f"LocalSteps takes one {piggyback.name}, which must be created before the first step")

    # The position

    @property
    def steps(self) -> int:
        """The current step count, as the schedule holds it."""
        return self.schedule.steps

    @property
    def syncs_next(self) -> bool:
        """Whether the next step begins or ends a round, or catches up with the job."""
        return any(self.partition.due()) or self.catch_up.is_behind

    @property
    def writes_next(self) -> bool:
        """Whether the next step may write the weights, because it ends a round or catches up with the job."""
        _, ending = self.partition.due()
        return bool(ending) or self.catch_up.is_behind

    @property
    def is_merged(self) -> bool:
        """Whether all workers had the same weights after the last `step` or `finish`."""
        return self.is_synced and not self.partition.pending()

    def has_uncounted_update(self, arrays: Arrays) -> bool:
        """Return whether `arrays` have changed since a round sent all progress, although no step was counted.

        `finish` would skip its round, so the caller has to count a step first.
        """
        if not self.is_synced or self._kv.num_slots == 1 or not self.ownership.is_current:
            return False
        weights = self.validate(arrays)
        return any(fragment.unsent_norm(weights) for fragment in self.partition)

    def validate(self, arrays: Arrays) -> dict[Key, Array]:
        """Flatten `arrays` into a dict by key, and raise unless they match the model's names, shapes and dtypes."""
        return validate(arrays, self.partition.templates)

    def move_to(self, steps: int) -> None:
        """Set the step count, and regroup the fragments if the job has others at that step."""
        self.schedule.move_to(steps)
        self.partition.follow_schedule()

    # The events of training

    def count_step(self, arrays: Arrays, starts_round: bool, ends_round: bool) -> dict[Key, Array]:
        """Advance the schedule by one step, and count that step for each fragment unless it is an idle step.

        Most steps do not read `arrays`, which would take time for each of them. Invalid arrays raise before the step
        counts.

        Returns:
            The arrays by key, if a round starts or ends in this step.
        """
        schedule = self.schedule
        weights = {}
        if starts_round or ends_round or self.steps == 0 or self._phase is ResumePhase.RESUMING_WITHOUT_STORE:
            weights = self.take_weights(arrays)

        # An idle step only advances the step count, without training. It adds nothing to a pseudo-gradient.
        for fragment in self.partition:
            if self.steps == 0:
                fragment.observe_first_step(weights)
            if not schedule.is_idle:
                fragment.local_steps += 1
        if not schedule.is_idle:
            schedule.time.note_step_end(self._times.now())
        schedule.count_step()

        # Drop an earlier job's saved round length. A later resume with "auto" would mistake it for this job's.
        if not schedule.auto.is_saved:
            del self._kv.checkpoints.library_state.round_length

        # A step makes the workers' weights differ, unless it starts a round that synchronizes all of them.
        self._phase = ResumePhase.TRAINING
        self.is_synced = starts_round and schedule.rounds_synchronize_all
        self._kv.participation.note_training(has_peers=self._kv.num_slots > 1)
        self.reporter.after_step()
        return weights

    def take_weights(self, arrays: Arrays) -> dict[Key, Array]:
        """Return the validated `arrays` by key. After a resume without the store, they replace the global weights."""
        weights = self.validate(arrays)
        if self._phase is ResumePhase.RESUMING_WITHOUT_STORE:
            self.set_weights(weights)
        return weights

    def note_final_round(self) -> None:
        """Record that a round of all fragments begins, after which all workers have the same weights."""
        self._phase = ResumePhase.TRAINING
        self.is_synced = True

    def note_abort(self) -> None:
        """Record an aborted round, which leaves the workers with different weights that `finish` cannot merge."""
        self.is_synced = False
        self.current.note_training(needs_finish=False)

    def note_catch_up(self, entry: CatchUpResult, parts: float) -> None:
        """Adopt the job's position at which this worker has entered the rounds.

        `parts` is the number of parts into which the worker had divided the script's step before that.
        """
        schedule = self.schedule
        self._phase = ResumePhase.TRAINING
        self.move_to(entry.steps)

        # The workers' weights are equal only after a final round, or at a round that synchronizes all of them.
        self.is_synced = entry.is_final or (schedule.is_at_round and schedule.rounds_synchronize_all)
        schedule.after_catch_up(entry.keeps_step, parts)

    # Weights and state that do not come from training

    def set_weights(self, arrays: Arrays) -> None:
        """Record `arrays`, which may be a subset of the model, as external updates of the global weights.

        The next round sends them. The call is ignored in phase `RESUMING`, where the arrays are part of the loaded
        checkpoint.
        """
        weights = validate(arrays, self.partition.templates, subset=True)
        if self._phase is ResumePhase.RESUMING:
            return
        self.partition.add_external_updates(weights)

        # Once all arrays are replaced, the next step need not send them as an external update again.
        if len(weights) == len(self.partition.templates):
            self._phase = ResumePhase.TRAINING

    def rebind(self, arrays: Arrays) -> Arrays:
        """Train this set of arrays from now on, and return them with rank 0's values in the new or changed ones.

        All ranks must call this. A pending periodic checkpoint is completed first.
        """
        named = flatten(arrays)
        self.periodic.complete()
        return write(arrays, self.partition.rebind(named).items())

    def state_dict(self) -> dict[str, Any]:
        """Wait for the rounds in flight, and return the step count together with the partition's state."""
        self._kv.participation.is_unmerged = False  # The script may exit, to continue from this state later.
        return {"steps": self.steps} | self.partition.state(self.is_synced)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the step count and pending rounds from a `state_dict`, and pull the servers' global weights.

        If the global weights do not match the saved state, the pending rounds are dropped, and the arrays of the next
        step replace the global weights. Raises `ParameterError` if `state` is not a result of `state_dict`.
        """
        if not isinstance(state, Mapping) or not isinstance(state.get("steps"), int) or "sent" not in state:
            raise wrong_parameter("LocalSteps", "state", state, "the result of state_dict")

        self._kv.checkpoints.steps.discard()
        self.partition.pull()
        self.schedule.move_to(state["steps"])
        self.catch_up.after_load()

        # Find out whether the store has loaded the same checkpoint.
        dtypes_checksum = self.partition.dtypes_checksum()
        if "checksum" in state and state.get("dtypes", dtypes_checksum) == dtypes_checksum:
            store_matches = state["checksum"] == self.partition.checksum()
        else:  # An earlier version wrote the state, or `kv.load` has converted the global weights.
            store_matches = self._kv.round > 0 or self.steps < self.schedule.length

        self._phase = ResumePhase.RESUMING if store_matches else ResumePhase.RESUMING_WITHOUT_STORE
        self.is_synced = store_matches and bool(state.get("synced"))
        self.partition.load_state(state, store_matches)
        self.partition.follow_schedule()

    def convert_restored(self, arrays: Arrays, saved: Arrays) -> None:
        """Correct the restored `arrays` whose `saved` values had another dtype, so that their progress is kept.

        Call this after `load_state_dict`, once the saved values have been copied into the arrays. It does nothing
        unless the store has loaded the same checkpoint.
        """
        if self._phase is ResumePhase.RESUMING:
            write(arrays, self.partition.with_saved_progress(saved).items())

    def follow_checkpoint(self) -> None:
        """Adopt the round length and the outer optimizer that the store has loaded. All ranks must call this.

        An explicit `auto_scale=True` overrides the loaded optimizer.
        """
        if self.schedule.config.has_auto_scale:
            self.ownership.keep_auto_scale()
            self.schedule.reconfigure(outer_obstacle=self.ownership.outer_obstacle())

        # Reload the workers' agreement on the round length, if checkpoints save it for this schedule.
        if self.schedule.auto.is_saved:
            self.partition.join()
            self.schedule.tables.rows.define(self._kv)
            self.schedule.follow_agreement(self.schedule.result())
