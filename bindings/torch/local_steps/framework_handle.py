"""`FrameworkHandle`: what the bindings of frameworks use of a `LocalSteps`, besides its public members."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from fractions import Fraction
from typing import Any, TypeVar

from kvstore.bindings.torch.checkpoint.optimizer_kind import optimizer_in
from kvstore.bindings.torch.local_steps.checkpoint.final_model import FinalModel
from kvstore.bindings.torch.local_steps.checkpoint.periodic_entry import PeriodicEntry
from kvstore.bindings.torch.local_steps.checkpoint.replica import ReplicaCheckpoints
from kvstore.bindings.torch.local_steps.closing import Closing
from kvstore.bindings.torch.local_steps.data.samples import Samples
from kvstore.bindings.torch.local_steps.data.shared_loader import DataSettings
from kvstore.bindings.torch.local_steps.data.start import start_sharing
from kvstore.bindings.torch.local_steps.data.stream import Stream
from kvstore.bindings.torch.local_steps.link import WorkerLink
from kvstore.bindings.torch.local_steps.replica.layout import Layout
from kvstore.bindings.torch.local_steps.steps import ReplicaSteps
from kvstore.store import KVStore
from kvstore.values.dtypes import NDArray

Result = TypeVar("Result")


class FrameworkHandle:
    """Get it from `binding.handle_of`. It is internal, so it may change in any release.

    Attributes:
        replica_group: collectives among the processes of this replica.
        job_per_shard: whether each of those exchanges its own shard of the model.
        schedules: keeps the learning-rate schedulers at the job's step.
        final_model: sends the model to the first machine in `finish`.
        closing: closes the `LocalSteps` later on, without keeping its model alive until then.
    """

    def __init__(
        self,
        layout: Layout,
        link: WorkerLink,
        steps: ReplicaSteps,
        checkpoints: ReplicaCheckpoints,
        final_model: FinalModel,
        closing: Closing,
        group_spans_replicas: bool,
    ) -> None:
        self.replica_group = layout.replica
        self.job_per_shard = layout.job_per_shard
        self.schedules = steps.schedules
        self.final_model = final_model
        self.closing = closing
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
        """How often this replica has caught up with the job."""
        return self._link.status.step_jumps

    def visit_multiples(self, steps: int) -> None:
        """Keep stragglers from skipping a multiple of `steps`, at which the framework evaluates or saves.

        Unlike `add_interval`, it allows no skipping: the script's own code may still act at any other step count.
        """
        self._link.run(lambda worker: worker.engine.visit_multiples(steps))

    def allow_skipping(self) -> None:
        """Let stragglers skip the other step counts. Unless the binding runs the callbacks of those, they are lost."""
        self._link.run(lambda worker: worker.engine.allow_skipping())

    def note_exception(self) -> None:
        """Have this replica leave the job if the others come to wait for it. Not a collective."""
        if self._link.worker is not None:
            self._link.worker.engine.note_exception()

    def share_samples(
        self, size: int | Stream, seed: int, per_step: int | Fraction, settings: DataSettings | None = None
    ) -> Samples:
        """Let the rounds divide a stream, or so many samples."""
        job_runs_loop = settings is not None and not self._group_spans_replicas
        samples = start_sharing(self.replica_group, self._link, size, seed, per_step, settings, job_runs_loop)
        self._steps.samples = samples
        return samples

    def is_registered(self, stateful: Any) -> bool:
        inner = optimizer_in(stateful) or stateful  # a framework may have wrapped the optimizer since
        return any(inner is (optimizer_in(other) or other) for other in self._checkpoints.registered)

    def unregistered(self, stateful_objects: Iterable[Any]) -> Iterator[Any]:
        """Yield each of these that is not registered by the time that its turn comes."""
        return (stateful for stateful in stateful_objects if not self.is_registered(stateful))

    def periodic_entry(self, name: str, collect: Callable[[], NDArray | None]) -> PeriodicEntry:
        return PeriodicEntry(self._link, self.replica_group, name, collect)

    def add_hyperparameters(self, settings: Mapping[str, Any]) -> None:
        """Warn at the first step if these settings of the framework differ from the job's."""
        self._steps.hyperparameters.add_settings(settings)

    def agree_on_optimizer_settings(self) -> None:
        """After a resume, give all replicas one learning rate. Call it before the optimizer's step."""
        self._steps.settings.agree()

    def adopt_schedules(self, positions: Sequence[int]) -> None:
        """Take the first replica's schedulers, since this one's framework has not loaded the same checkpoint."""
        self.schedules.adopt(positions)
        self._steps.settings.lack_checkpoint = True

    def in_leader(self, action: Callable[[KVStore], Result]) -> Result:
        """Call `action` with the store of the replica's first process. All of them get the result, or the error."""
        worker = self._link.worker if self.replica_group.position == 0 else None
        result: Result = self.replica_group.run_on_all_ranks(lambda: worker and action(worker.kvstore))[0]
        return result

    def first_replica_value(self, value: Any, topic: str) -> Any:
        """Return the first replica's value, which must fit JSON. Every process calls it. A joiner gets None."""
        values = self._link.run(lambda worker: worker.kvstore.group.all_gather(value, topic))
        return self.replica_group.leader_value(None if values is None or values.is_late else values[values.root])

    def set_final_note(self, note: Any) -> None:
        """Have `finish` send this value, which must fit JSON, to all replicas."""
        if self._link.worker is not None:
            self._link.worker.final_state.note = note

    def final_notes(self) -> dict[int, Any]:
        """Return the notes of the last `finish` by replica. Every process calls it. All have the first one's model."""
        notes = {} if self._link.worker is None else self._link.worker.final_state.notes
        return dict(self.replica_group.leader_value(list(notes.items())))
