"""`FrameworkHandle`: the internal interface of a `LocalSteps` that the bindings of frameworks use."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from fractions import Fraction
from typing import Any, TypeVar

from kvstore.bindings.torch.checkpoint.optimizer_kind import optimizer_in
from kvstore.bindings.torch.local_steps.checkpoint.final_model import FinalModelUploader
from kvstore.bindings.torch.local_steps.checkpoint.periodic_entry import PeriodicEntry
from kvstore.bindings.torch.local_steps.checkpoint.replica import ReplicaCheckpoints
from kvstore.bindings.torch.local_steps.closing import LocalStepsCloser
from kvstore.bindings.torch.local_steps.data.arguments import DataSettings
from kvstore.bindings.torch.local_steps.data.samples import Samples
from kvstore.bindings.torch.local_steps.data.start import start_sharing
from kvstore.bindings.torch.local_steps.data.stream import Stream
from kvstore.bindings.torch.local_steps.link import WorkerLink
from kvstore.bindings.torch.local_steps.replica.layout import Layout
from kvstore.bindings.torch.local_steps.steps import ReplicaSteps
from kvstore.local_steps.step_result import StepResult
from kvstore.store import KVStore
from kvstore.values.dtypes import NDArray

Result = TypeVar("Result")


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
        divides_fixed_steps: Whether the machines may divide each of the `steps` of `LocalSteps.share_data`, although
            their number stays fixed. A binding sets it before that call.
    """

    def __init__(
        self,
        layout: Layout,
        link: WorkerLink,
        steps: ReplicaSteps,
        checkpoints: ReplicaCheckpoints,
        final_model: FinalModelUploader,
        closing: LocalStepsCloser,
        group_spans_replicas: bool,
        step: Callable[[], StepResult],
    ) -> None:
        """Keep the components of one `LocalSteps`, and expose some of their parts. Nothing is started."""
        self.replica_group = layout.replica
        self.job_per_shard = layout.job_per_shard
        self.schedules = steps.schedules
        self.final_model = final_model
        self.closing = closing
        self.step = step
        self.divides_fixed_steps = False

        self._link = link
        self._steps = steps
        self._checkpoints = checkpoints
        self._group_spans_replicas = group_spans_replicas

    @property
    def next_step(self) -> int:
        """The step count after the next step, unless this replica catches up in it or goes on standby."""
        return self._link.status.next_step

    @property
    def step_jumps(self) -> int:
        """How often this replica's step count has jumped: by catching up, or by resuming without its own state."""
        return self._link.status.step_jumps

    @property
    def steps_taken(self) -> int:
        """The number of steps that this process has taken, which may be less than the job's step count."""
        return self._steps.steps_taken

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

    def share_samples(
        self, size: int | Stream, seed: int, per_step: int | Fraction, settings: DataSettings | None = None
    ) -> Samples:
        """Start dividing a stream, or a dataset of `size` samples, among the workers. Return this process's part.

        Every process must call this. From then on, each step counts `per_step` samples. With `settings`, the job also
        plans its last step.
        """
        # A straggler may take fewer steps only if the data ends the loop, and no collective can reach another replica.
        job_runs_loop = settings is not None and not self._group_spans_replicas
        samples = start_sharing(
            replica=self.replica_group,
            link=self._link,
            size=size,
            seed=seed,
            per_step=per_step,
            settings=settings,
            job_runs_loop=job_runs_loop,
        )
        self._steps.samples = samples
        return samples

    def is_registered(self, stateful: Any) -> bool:
        """Return whether `stateful`, or the optimizer that it wraps, is registered for checkpoints."""
        # A framework may have wrapped the optimizer since it was registered.
        inner = optimizer_in(stateful) or stateful
        return any(inner is (optimizer_in(other) or other) for other in self._checkpoints.registered)

    def unregistered(self, stateful_objects: Iterable[Any]) -> Iterator[Any]:
        """Lazily yield the objects that are not registered. Each is checked only when the iteration reaches it."""
        return (stateful for stateful in stateful_objects if not self.is_registered(stateful))

    def periodic_entry(self, name: str, collect: Callable[[], NDArray | None]) -> PeriodicEntry:
        """Return a `PeriodicEntry`, not yet registered, that stores `collect()` under `name` in checkpoints."""
        return PeriodicEntry(self._link, self.replica_group, name, collect)

    def add_hyperparameters(self, settings: Mapping[str, Any]) -> None:
        """Add framework `settings` to those that the first step compares with the job's, to warn of differences.

        This only records them, without communication.
        """
        self._steps.hyperparameters.add_settings(settings)

    def agree_on_optimizer_settings(self) -> None:
        """After a resume, give all replicas the checkpoint's learning rate and other optimizer settings.

        Call this before the optimizer's step. It does nothing if no agreement is due.
        """
        self._steps.settings.agree()

    def adopt_schedules(self, positions: Sequence[int]) -> None:
        """Move the schedulers to the first replica's `positions`, and mark the optimizers as lacking the checkpoint.

        Call this if this replica's framework has not loaded the same checkpoint.
        """
        self.schedules.adopt(positions)
        self._steps.settings.lack_checkpoint = True

    def in_leader(self, action: Callable[[KVStore], Result]) -> Result:
        """Call `action` with the store in the replica's first process, and return its result in every process.

        Every process of the replica must call this. An error is raised in all of them.
        """
        worker = self._link.worker if self.replica_group.position == 0 else None
        result: Result = self.replica_group.run_on_all_ranks(lambda: worker and action(worker.kvstore))[0]
        return result

    def first_replica_value(self, value: Any, topic: str) -> Any:
        """Return the `value` that the first replica has passed, or None in a joiner.

        Every process must call this. The value must be serializable as JSON, and `topic` names the collective.
        """
        values = self._link.run(lambda worker: worker.kvstore.group.all_gather(value, topic))
        return self.replica_group.leader_value(None if values is None or values.is_late else values[values.root])

    def set_final_note(self, note: Any) -> None:
        """Have `finish` send `note`, which must be serializable as JSON, to all replicas. A follower ignores it."""
        if self._link.worker is not None:
            self._link.worker.final_state.note = note

    def final_notes(self) -> dict[int, Any]:
        """Return the notes that the last `finish` has gathered, by replica.

        Every process of the replica must call this. All replicas have the model of the first one in the result.
        """
        notes = {} if self._link.worker is None else self._link.worker.final_state.notes
        return dict(self.replica_group.leader_value(list(notes.items())))
