"""`FrameworkHandle`: the internal interface of a `LocalSteps` that the bindings of frameworks use."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from kvstore.bindings.torch.local_steps.checkpoint.registry import PeriodicEntry
from kvstore.bindings.torch.local_steps.closing import LocalStepsCloser
from kvstore.bindings.torch.local_steps.steps import ReplicaSteps
from kvstore.store import KVStore
from kvstore.values.dtypes import NDArray


class FrameworkHandle:
    """Gives a framework's binding access to the internals of one `LocalSteps`, beyond its public members.

    Get it from `binding.handle_of`. It is internal, so it may change in any release.

    Attributes:
        replica_group: Runs collectives among the processes of this replica.
        job_per_shard: Whether each of those processes exchanges its own shard of the model.
        schedules: Keeps the learning-rate schedulers at the job's step.
        final_model: Uploads the model to the first machine in `finish`.
        closing: Closes the `LocalSteps` later, without keeping its model alive until then.
        step: Does what `LocalSteps.step` does, and returns the `StepResult`.
        share_samples: Starts dividing a dataset among the workers, as `ElasticSampler` does.
        is_registered: Returns whether an object was passed to `register_state`.
        first_replica_value: Returns the first replica's value in every process, or None in a joiner.
        divides_fixed_steps: Whether the machines may divide each of the `steps` of `LocalSteps.share_data`, although
            their number stays fixed. A binding sets it before that call.
    """

    def __init__(self, steps: ReplicaSteps) -> None:
        """Expose some components of `steps`. Nothing is started."""
        self.replica_group = steps.link.replica
        self.job_per_shard = steps.link.placement.job_per_shard
        self.schedules = steps.optimization.schedules
        self.final_model = steps.final_model
        self.closing = LocalStepsCloser(steps)
        self.step = steps.step
        self.share_samples = steps.share_samples
        self.is_registered = steps.states.is_registered
        self.first_replica_value = steps.link.first_replica_value
        self.divides_fixed_steps = False

        self._link = steps.link
        self._steps = steps

    @property
    def next_step(self) -> int:
        """The step count after the next step, unless this replica catches up in it or goes on standby."""
        return self._link.status.next_step

    @property
    def steps_taken(self) -> int:
        """The number of steps that this process has taken, which may be less than the job's step count."""
        return self._steps.statistics.steps_taken

    def visit_multiples(self, steps: int) -> None:
        """Prevent stragglers from skipping a multiple of `steps`, at which the framework evaluates or saves.

        It runs in the worker's engine through `WorkerLink.run`, so every process of the replica must call it.

        Unlike `add_interval`, this does not allow them to skip other step counts, at which the script's own code may
        still act.
        """
        self._link.run(lambda worker: worker.engine.visit_multiples(steps))

    def allow_skipping(self, is_allowed: bool = True) -> None:
        """Set whether stragglers may skip the step counts that were not passed to `visit_multiples`.

        It runs in the worker's engine through `WorkerLink.run`, so every process of the replica must call it.

        The callbacks of skipped steps are lost, unless the binding runs them.
        """
        self._link.run(lambda worker: worker.engine.allow_skipping(is_allowed))

    def note_exception(self) -> None:
        """Report that an exception has ended the loop, so that this replica leaves the job if others wait for it.

        This is not a collective, and does nothing in a follower.
        """
        if self._link.worker is not None:
            self._link.worker.engine.note_exception()

    def unregistered[T](self, stateful_objects: Iterable[T]) -> Iterator[T]:
        """Lazily yield the objects that are not registered. Each is checked only when the iteration reaches it."""
        return (stateful for stateful in stateful_objects if not self.is_registered(stateful))

    def periodic_entry(self, name: str, collect: Callable[[], NDArray | None]) -> PeriodicEntry:
        """Return a `PeriodicEntry`, not yet registered, that stores `collect()` under `name` in checkpoints."""
        return PeriodicEntry(self._link, name, collect)

    def add_hyperparameters(self, settings: Mapping[str, object]) -> None:
        """Add framework `settings` to those that the first step compares with the job's, to warn of differences.

        This only records them, without communication.
        """
        self._steps.optimization.hyperparameters.add_settings(settings)

    def agree_on_optimizer_settings(self) -> None:
        """After a resume, give all replicas the checkpoint's learning rate and other optimizer settings.

        Call this before the optimizer's step. It does nothing if no agreement is due.
        """
        self._steps.optimization.settings.agree()

    def adopt_schedules(self, positions: Sequence[int]) -> None:
        """Move the schedulers to the first replica's `positions`, and mark the optimizers as lacking the checkpoint.

        Call this if this replica's framework has not loaded the same checkpoint.
        """
        self.schedules.adopt(positions)
        self._steps.optimization.settings.distrust_state()

    def in_leader[Result](self, action: Callable[[KVStore], Result]) -> Result:
        """Call `action` with the store in the replica's first process, and return its result in every process.

        Every process of the replica must call this. An error is raised in all of them.
        """
        worker = self._link.worker if self.replica_group.position == 0 else None
        result: Result = self.replica_group.run_on_all_ranks(lambda: worker and action(worker.kvstore))[0]
        return result

    def set_final_note(self, note: object) -> None:
        """Have `finish` send `note`, which must be serializable as JSON, to all replicas. A follower ignores it."""
        if self._link.worker is not None:
            self._link.worker.final_state.note = note

    def final_notes(self) -> dict[int, Any]:
        """Return the notes that the last `finish` has gathered, by replica.

        Every process of the replica must call this. All replicas have the model of the first one in the result.
        """
        notes = {} if self._link.worker is None else self._link.worker.final_state.notes
        return dict(self.replica_group.leader_value(list(notes.items())))
