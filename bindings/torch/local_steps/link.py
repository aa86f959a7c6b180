"""`WorkerLink`: connects every process of a replica to the worker that acts for it, which is itself or the leader."""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, cast

import msgspec

from kvstore.bindings.torch.description.initial import note_origin
from kvstore.bindings.torch.description.job import JobDescription
from kvstore.bindings.torch.description.model import describe_configuration
from kvstore.bindings.torch.local_steps.edits.observer import EditObserver, serve_leader
from kvstore.bindings.torch.local_steps.edits.process_edits import ProcessEdits
from kvstore.bindings.torch.local_steps.model import TrainedModel
from kvstore.bindings.torch.local_steps.optim.optimizers import InnerOptimizers
from kvstore.bindings.torch.local_steps.replica.gathered import GatheredParameters
from kvstore.bindings.torch.local_steps.replica.layout import Layout
from kvstore.bindings.torch.local_steps.replica.requests import LeaderRequests
from kvstore.bindings.torch.local_steps.worker.recovery import RECOVER_SHARDS, recover
from kvstore.bindings.torch.local_steps.worker.worker import LocalStepsWorker
from kvstore.bindings.torch.model.parameters import Parameters
from kvstore.checkpoint.start import Start
from kvstore.errors import ClosedError
from kvstore.group.description import Subject
from kvstore.local_steps.loop_engine import EngineStatus
from kvstore.local_steps.resume.run_order import begin_run
from kvstore.local_steps.settings import Settings
from kvstore.local_steps.step_result import StepResult
from kvstore.runtime.termination import SigtermWatch, is_ending, outlive_leader
from kvstore.shared_types import Failure
from kvstore.store import KVStore


class _Outcome(msgspec.Struct):
    """One process's report at the end of a call. A follower has no status, and writes no tensors.

    Attributes:
        result: The events of the worker's steps in the call.
        written: The names of the tensors that the worker has written.
        failure: The error that this process has raised in the call, if any.
        is_ending: Whether this process is about to terminate, which the others must then do too.
    """

    status: EngineStatus = EngineStatus()
    result: StepResult = StepResult()
    written: list[str] = []
    failure: Failure | None = None
    has_periodic_checkpoints: bool = False
    is_ending: bool = False


class WorkerLink:
    """Runs calls of the replica's worker, and shares their outcome with all processes of the replica.

    All processes enter `call` together, and those that are workers act::

        with link.call() as worker:
            if worker is not None:
                worker.step()

    Afterwards all processes have their worker's `status`, its `result` and the tensors that it wrote. An error is
    raised in all of them. During the call, the followers answer the leader's `requests`.

    Attributes:
        layout: This process's store and process groups. `placement` and `replica` are its parts.
        start: How the replica's worker began.
        joined_at: The round at which it began: 0, or that of a checkpoint or of a running job.
        status: The worker's state after the last call.
        result: The events of the worker's steps in the last call.
    """

    edits: EditObserver
    """Acts on the script's edits of the model. It exists whenever `worker` does."""

    def __init__(self, layout: Layout, model: TrainedModel, settings: Settings) -> None:
        """Start the replica's worker, give all processes its weights, and begin to detect the script's edits.

        Every process must call this. An error of the worker is raised in all of them.
        """
        self.worker: LocalStepsWorker | None = None
        """This process's worker, or None in a follower and after `close`."""
        self.status = EngineStatus()
        self.result = StepResult()
        self.is_closed = self.has_periodic_checkpoints = False
        self.requests = LeaderRequests(layout.replica)
        self.process_edits: ProcessEdits | None = None
        """Detects edits of this process's tensors.

        None in a follower under DDP, which only copies the leader's weights.
        """

        self.layout = layout
        self.placement = layout.placement
        self.replica = layout.replica
        self._parameters = model.parameters
        self._outlives_leader = False
        self._gathered: GatheredParameters | None = None
        if self.placement.gathers_shards:
            self._gathered = GatheredParameters(model.parameters, layout.replica, self.requests)

        # The worker overwrites the weights with the job's, and the optimizers' copies of them have to follow.
        with model.copies.following(at_start=True), self.call():
            if layout.store is not None:
                self.worker = self._start_worker(layout.store, model.optimizers, settings)
        model.copies.align()

        # Only a worker knows how it began, and a joiner knows its round only now that it has the job's keys.
        own_start = layout.store and msgspec.to_builtins((layout.store.checkpoints.start, layout.store.joined_at))
        self.start, self.joined_at = msgspec.convert(self.replica.leader_value(own_start), tuple[Start, int])
        self._start_edit_detection(model.optimizers, settings.detect_edits)

    def _start_worker(self, store: KVStore, optimizers: InnerOptimizers, settings: Settings) -> LocalStepsWorker:
        """Begin a training run on `store`, check that it is the job's, and return the worker that trains it."""
        run = begin_run(store, settings.run_name)
        description = JobDescription(store)
        note_origin(store, self._parameters.tensors, optimizers.given, not settings.auto_resume)
        description.compare(Subject.CONFIGURATION, describe_configuration(self._parameters.module))

        # The worker of a sharded model sees whole tensors.
        parameters = self._parameters if self._gathered is None else cast(Parameters, self._gathered)
        return LocalStepsWorker(
            store=store,
            parameters=parameters,
            optimizers=optimizers,
            settings=settings,
            run=run,
            description=description,
            requests=self.requests if self.placement.has_followers else None,
            detect_edits=self._detect_edits,
        )

    def _detect_edits(self) -> None:
        """Report the script's edits to the worker, unless it has been closed."""
        if self.worker is not None:
            self.edits.detect()

    def _start_edit_detection(self, optimizers: InnerOptimizers, detect_edits: bool) -> None:
        """Start detecting the script's edits of the model, by creating `process_edits` and, in a worker, `edits`.

        Under a sharded model, it also registers the requests through which the leader reaches each process's shards.
        """
        worker = self.worker
        gathered = self._gathered

        # Under a sharded model every process watches its own shards, and reports to the leader. Otherwise only a worker
        # watches.
        report: Callable[[list[str]], None]
        if gathered is not None:
            report = gathered.note_loaded
        elif worker is not None:
            report = worker.set_weights
        else:
            return

        # To a joiner, a frozen parameter that changes all the time, such as an EMA teacher's, looks like a new edit. So
        # it reports none, and follows the others.
        self.process_edits = ProcessEdits(
            parameters=self._parameters,
            optimizers=optimizers,
            report=report,
            enabled=detect_edits,
            resumed=self.joined_at > 0,
            watches_frozen=self.placement.count > 1 and not self.start.is_joiner,
        )
        if gathered is not None:
            serve_leader(self.process_edits, gathered)
            self.requests.add(RECOVER_SHARDS, partial(recover, self._parameters, optimizers))
        if worker is not None:
            self.edits = EditObserver(worker, self._parameters, self.process_edits, gathered)

    @property
    def steps(self) -> int:
        """The job's step count: the engine's in a worker, and that of the last `status` in a follower."""
        if self.worker is None:
            return self.status.steps
        return self.worker.engine.steps

    @contextmanager
    def call(self, between_rounds: bool = False) -> Iterator[LocalStepsWorker | None]:
        """Enclose a call of the worker in all processes of the replica. Yield the worker, or None in a follower.

        On exit, the processes exchange the status and the written tensors, and raise any process's error. A closed link
        raises `ClosedError`. `between_rounds` says that the call is a step which neither begins nor ends a round, so
        that a sharded model usually need not be gathered.
        """
        self.check_open()
        try:
            with self.requests.during_call(), self._whole_tensors(between_rounds):
                yield self.worker
        except BaseException as error:
            # A failed round counts as a step too. After Ctrl-C, other processes may never enter the exchange.
            if isinstance(error, Exception) or self.replica.size == 1:
                self._share_outcome(error)
            raise

        failure = self._share_outcome(None)
        if failure is not None:
            raise failure.to_error()

    def run[T](self, action: Callable[[LocalStepsWorker], T]) -> T | None:
        """Run `action` on the worker within a `call`, and return its result. A follower gets None."""
        with self.call() as worker:
            return None if worker is None else action(worker)

    def first_replica_value(self, value: object, topic: str) -> Any:
        """Return the `value` that the first replica has passed, as JSON data, or None in a joiner.

        Every process must call this. `topic` names the collective.
        """
        values = self.run(lambda worker: worker.kvstore.group.all_gather(value, topic))
        return self.replica.leader_value(None if values is None or values.is_late else values[values.root])

    def check_open(self) -> None:
        """Raise `ClosedError` if the link is closed."""
        if self.is_closed:
            raise ClosedError("this LocalSteps is closed: create a new one")

    def close(self) -> None:
        """Drop the worker, the edit detectors and the requests, and mark the link as closed.

        This only releases the references. It neither closes the worker's store nor communicates.
        """
        if self.worker is not None:
            del self.edits  # It would keep the worker and its copy of the model alive.
        self.worker = self.process_edits = self._gathered = None
        self.requests.clear()
        self.is_closed = True

    @contextmanager
    def _whole_tensors(self, between_rounds: bool) -> Iterator[None]:
        """Let the leader gather a sharded model in the block, and afterwards scatter the tensors that it wrote.

        Between rounds, the trained parameters are gathered only if the step needs to read them. This does nothing in a
        follower or for a model that is not sharded.
        """
        gathered = self._gathered
        if gathered is None or self.placement.is_follower:
            yield
            return

        # A step between rounds consumes the flag that asks for one read of the parameters.
        gathered.may_gather = gathered.next_step_reads or not between_rounds
        if between_rounds:
            gathered.next_step_reads = False

        try:
            yield
        finally:
            try:
                if self.worker is not None:  # The worker is None if its constructor has failed.
                    gathered.scatter(self.worker.take_written())
            finally:
                gathered.release()

    def _share_outcome(self, error: BaseException | None) -> Failure | None:
        """Exchange the call's outcome within the replica, and return the first failure of any process, or None.

        This updates `status` and broadcasts the tensors that the worker has written. Followers serve the leader's
        requests while they wait here. If another process is terminating, this one raises SIGTERM too. `error` is this
        process's own failure.
        """
        own_outcome = _Outcome()
        if self.worker is not None:
            # The error may be that the store is closed, which then has no counters. It must not be hidden.
            with suppress(ClosedError):
                self.status = self.worker.status()
            own_outcome.status = self.status
            own_outcome.result = self.result = self.worker.take_result()
            own_outcome.written = self.worker.take_written()
            own_outcome.has_periodic_checkpoints = self.has_periodic_checkpoints = (
                self.worker.kvstore.checkpoints.steps.enabled
            )

        # A replica of one process has nobody to tell, and its caller raises its own error.
        if self.replica.size == 1:
            return None

        if error is not None:
            own_outcome.failure = Failure.of(error)
        own_outcome.is_ending = is_ending()
        outcomes = msgspec.convert(self.requests.exchange_outcomes(own_outcome), list[_Outcome])

        worker_outcome = outcomes[self.placement.worker_position]
        self.status = worker_outcome.status
        self.result = worker_outcome.result
        self.has_periodic_checkpoints = worker_outcome.has_periodic_checkpoints

        # On SIGTERM, a follower has to keep serving its leader until that has saved a checkpoint.
        if self.has_periodic_checkpoints and self.placement.is_follower and not self._outlives_leader:
            self._outlives_leader = True
            self.layout.cleanup.callback(SigtermWatch(outlive_leader).close)
        if any(outcome.is_ending for outcome in outcomes) and not is_ending():
            signal.raise_signal(signal.SIGTERM)  # A replica cannot train without one of its processes.

        if worker_outcome.written and self.placement.has_followers:
            tensors = self._parameters.frozen | self._parameters.tensors
            self.replica.broadcast(tensors[name] for name in worker_outcome.written if name in tensors)

        for outcome in outcomes:
            if outcome.failure is not None:
                return outcome.failure
        return None
