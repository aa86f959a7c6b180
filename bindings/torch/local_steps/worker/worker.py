"""`LocalStepsWorker`: the part of `LocalSteps` in a process that is a worker of a store."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable
from functools import partial

import msgspec

from kvstore.bindings.torch.checkpoint.registered import RegisteredState
from kvstore.bindings.torch.communication.store import BindingKeys
from kvstore.bindings.torch.description.job import JobDescription
from kvstore.bindings.torch.local_steps.checkpoint.completeness import CheckpointCheck
from kvstore.bindings.torch.local_steps.checkpoint.model_files import saved_bytes
from kvstore.bindings.torch.local_steps.checkpoint.worker import WorkerCheckpoints
from kvstore.bindings.torch.local_steps.data.own_data import OwnDataChecks
from kvstore.bindings.torch.local_steps.optim.optimizers import InnerOptimizers
from kvstore.bindings.torch.local_steps.optim.schedule_reports import ScheduleReports
from kvstore.bindings.torch.local_steps.replica.requests import LeaderRequests
from kvstore.bindings.torch.local_steps.worker.batch_norm import running_statistics
from kvstore.bindings.torch.local_steps.worker.final_state import FinalState
from kvstore.bindings.torch.local_steps.worker.recovery import RECOVERY, recover
from kvstore.bindings.torch.local_steps.worker.untrained_state import UntrainedState
from kvstore.bindings.torch.model.parameters import Change, Parameters, as_stored, is_split, trained_tensors
from kvstore.errors import ConfigError, MismatchError
from kvstore.local_steps.checks.piggyback import JobChecks
from kvstore.local_steps.departure import Departure
from kvstore.local_steps.loop_engine import EngineStatus, LoopEngine
from kvstore.local_steps.resume.run_order import CurrentRun
from kvstore.local_steps.rounds.facts import RoundFacts
from kvstore.local_steps.settings import Settings
from kvstore.local_steps.step_result import StepResult
from kvstore.store import KVStore
from torch.profiler import record_function

log = logging.getLogger("kvstore")

DISTRIBUTE_MODULES = "distribute modules"
"""The request by which a leader passes the registered modules that it has got from another worker to its followers."""


class LocalStepsWorker:
    """The part of `LocalSteps` in a replica's leader, which runs a `LoopEngine` on the model's tensors.

    It records which tensors it writes, so that they can be broadcast to the replica's other processes. The caller keeps
    `parameters` up to date, and reports changes of their structure to `rebind`.

    Attributes:
        facts, schedule_reports, own_data, checks: The piggyback tables that are sent with each round.
        leave_store: A function that releases the store for the next binding. All workers call it. It does not keep the
            model alive.
    """

    def __init__(
        self,
        store: KVStore,
        parameters: Parameters,
        optimizers: InnerOptimizers,
        settings: Settings,
        run: CurrentRun,
        description: JobDescription,
        requests: LeaderRequests | None,
        detect_edits: Callable[[], None],
    ) -> None:
        """Claim the store, create the engine, and give the model rank 0's values, or those of a resumed job.

        All workers must call it. `requests` reaches the followers, if there are any. `detect_edits` is called before
        the worker's state is read for a checkpoint, since the store's own `save` bypasses `LocalSteps`.
        """
        self.kvstore = store
        self.description = description
        self._parameters = parameters
        self._tensors = partial(trained_tensors, parameters)
        self._optimizers = optimizers
        self._requests = requests
        self._keys = BindingKeys(store, succeeds=True)
        self._keys.claim_optimizer()

        # Piggybacks are small tables that are sent with each round, so that every worker receives every worker's row.
        self.facts = RoundFacts(store)
        self.schedule_reports = ScheduleReports(store)
        self.checks = JobChecks(store.rank, store.num_slots)
        self.own_data = OwnDataChecks(store, optimizers.hooks)

        try:
            self.engine = LoopEngine(
                kv=store,
                arrays=self._tensors(),
                settings=settings,
                run=run,
                label=record_function,
                facts=self.facts,
                checks=self.checks,
                recovery=RECOVERY,
                export_bytes=saved_bytes(parameters),
            )
            registered = RegisteredState(self._keys, parameters, replicated=False)
            self.untrained = UntrainedState(
                store=store,
                parameters=parameters,
                registered=registered,
                description=description,
                facts=self.facts,
                settings=settings,
            )

        # Release the store, or a refused setting would keep the next `LocalSteps` from using it.
        except BaseException as error:
            self._keys.release()
            if isinstance(error, MismatchError) and '"module.' in str(error):
                remedy = "If only some workers use DDP, pass the module inside it, and the wrapper as ddp="
                raise MismatchError(f"{error}. {remedy}", **error.facts) from None
            raise

        self._times_left_out = 0
        """How often the servers have left this worker out of a round as faulty, as far as it has recovered."""
        self._result = StepResult()
        """The events since the last `take_result`."""
        self._has_new_statistics = True
        """Whether training, and not a load or `finish`, was the last to change the weights."""
        self._was_sharded = any(map(is_split, parameters.tensors.values()))
        self._written = {*parameters.tensors, *parameters.frozen}
        """The names of the tensors with new values for the followers.

        `checkpoints` shares this set, so never replace it.
        """

        # This is a collective, so it also holds all workers until the slowest has the model.
        peer_tables = (self.facts, self.schedule_reports, self.own_data) if store.num_slots > 1 else ()
        self.engine.attach(*peer_tables, self.checks)

        self.final_state = FinalState(store, parameters, self.untrained.frozen.modified, settings.round_deadline)
        self.checkpoints = WorkerCheckpoints(
            engine=self.engine,
            parameters=parameters,
            keys=self._keys,
            registered=registered,
            untrained=self.untrained,
            facts=self.facts,
            written=self._written,
            hooks=optimizers.hooks,
            before_state_dict=detect_edits,
        )
        self._note_if_merged()
        self.leave_store = partial(_leave_store, self._keys, self.engine.departure, self.checkpoints.completeness)

    @property
    def trained_names(self) -> list[str]:
        """The names of the model's trained parameters, in order."""
        return list(self._parameters.tensors)

    def status(self) -> EngineStatus:
        """Return the engine's status, with only those `times_left_out` from which this worker has recovered."""
        return msgspec.structs.replace(self.engine.status(), times_left_out=self._times_left_out)

    def take_written(self) -> list[str]:
        """Return and forget the sorted names of the tensors that got new values since the last call.

        The leader broadcasts these tensors to its followers.
        """
        loaded = self.untrained.frozen.loaded
        written = sorted(self._written | loaded)
        self._written.clear()
        loaded.clear()
        return written

    def take_result(self) -> StepResult:
        """Return and forget the events of all steps and rounds since the last call, including idle steps."""
        result = self._result
        self._result = StepResult()
        return result

    def before_resumed_step(self) -> None:
        """Prepare the first step of a resumed job: mark all trained tensors for a broadcast to the followers."""
        # The followers' script may have loaded its initial weights again, over those of the resumed job.
        self._written.update(self._parameters.tensors)

    def step(self) -> StepResult:
        """Count one local step, run the rounds that are due, and return what has happened.

        Around a round, it also serves handovers of untrained state, and recovers if the servers have left this worker
        out. If a checkpoint has copied the step's state, it starts watching for late changes by the script.
        """
        if self.checkpoints.late_changes.is_watching:  # A step between rounds runs no checkpoint code.
            self.checkpoints.late_changes.close()

        self._has_new_statistics = True

        # Fast path: this step neither starts nor completes a round.
        if not self.engine.syncs_next:
            return self.engine.take_step(self._tensors())

        self._before_round()
        result = self._after_round(self.engine.take_step(self._tensors()))
        if self.engine.is_merged and not running_statistics(self._parameters):
            self._note_if_merged()

        # A checkpoint has copied this step's state, so watch for changes that the script still makes.
        if self.engine.is_at_round and self.kvstore.checkpoints.steps.has_copy:
            self.checkpoints.late_changes.watch()
        return result

    def has_uncounted_update(self) -> bool:
        """Return whether the weights have changed since a round sent all progress, although no step was counted."""
        return self.engine.has_uncounted_update(self._tensors())

    def _note_if_merged(self) -> None:
        """Let the process exit with the weights that all workers have, if hooks would see a further optimizer step."""
        if self._optimizers.given:
            self.kvstore.participation.is_unmerged = False

    def finish(self, idle_step: Callable[[], object], stops_others: bool) -> None:
        """Take idle steps up to the furthest worker's step, and run the last round. `equalize` must be called next.

        Args:
            idle_step: Takes one step without training.
            stops_others: Whether to ask workers that are still training to stop after their next round.
        """
        # Stop watching for changes that the script makes after a checkpoint has copied its state.
        self.checkpoints.late_changes.before_step()
        self.checkpoints.late_changes.close()
        self.untrained.check_stale()

        # All workers must run the last round at the same step.
        has_new_statistics = self._has_new_statistics
        self.engine.reach_last_step(self._tensors(), idle_step, stops_others)
        self._before_round()
        self.engine.finish(self._tensors())
        self._after_round(StepResult(has_written=True))
        self._has_new_statistics = has_new_statistics  # Idle steps do not count.

    def restart(self, steps: int) -> None:
        """Begin a new run at step `steps`, from rank 0's trained parameters. `equalize` must be called next.

        All workers must call it. The outer optimizer's state is reset, and the trained parameters are marked for a
        broadcast to the followers.
        """
        self.engine.restart(self._tensors(), steps)
        self._has_new_statistics = False
        self._note_if_merged()
        self._written.update(self._parameters.tensors)

    def equalize(self) -> None:
        """Give all workers the same `state_dict`, including buffers, at the end of a run or at its beginning.

        The trained and the equalized tensors are marked for a broadcast to the followers. A checkpoint of this step
        copies the state again, and the checkpoints' completeness is checked.

        All workers must call it.
        """
        # A straggler's BatchNorm statistics or EMA teacher lag behind the weights.
        lags = self.untrained.is_stale or self.engine.is_straggler
        with self.engine.equalizing(self._tensors()) as in_job_dtypes:
            untrained = self.final_state.equalize(lags, self._has_new_statistics, in_job_dtypes)
        self._has_new_statistics = False
        self._written.update(self._parameters.tensors, untrained)

        # A checkpoint of this very step must get the equalized buffers.
        self.kvstore.checkpoints.steps.copy_again()
        self.checkpoints.completeness.check_now(self.kvstore.group_at_round())

    def equalize_frozen(self, names: Collection[str]) -> None:
        """Give all workers rank 0's values of these frozen tensors. All workers call it with the same names.

        The tensors are also marked for a broadcast to the followers.
        """
        self.untrained.equalize(names)
        self._written.update(names)
        self.checkpoints.late_changes.after_equalize()

    def set_weights(self, names: Iterable[str]) -> None:
        """Record the current values of these parameters as an external update for the next round.

        It does not communicate, but marks the parameters for the next broadcast to the followers.
        """
        tensors = {name: as_stored(self._parameters.tensors[name]) for name in names}
        self.engine.set_weights(tensors)
        self._has_new_statistics = False
        self._written.update(tensors)

    def rebind(self, change: Change, ends_run: bool) -> None:
        """Switch the rounds to the parameters that the model has after `change`, and equalize newly frozen ones.

        All workers must call it. `ends_run` says that `finish` or `restart` follows. Raises ConfigError if the model
        was sharded after this object was created, in a job of several workers.
        """
        has_shards = any(map(is_split, self._parameters.tensors.values()))
        if has_shards and not self._was_sharded and self.kvstore.num_slots > 1:
            raise ConfigError("the model was sharded after LocalSteps was created: call fully_shard first")

        self.engine.rebind(self._tensors(), ends_run)
        self.untrained.frozen.module = self._parameters.module
        self.description.forget_weights(change.defined)
        self.checkpoints.late_changes.close()

        self.equalize_frozen(change.frozen)
        self.untrained.frozen.modified.record(change.frozen)
        self._written.update(self._parameters.tensors, self._parameters.frozen)

    def _before_round(self) -> None:
        """Prepare a step that starts or completes a round.

        It tells the engine which parameters do not require gradients, releases loaded checkpoint state, and adds any
        handover request.
        """
        tensors = self._parameters.tensors
        self.engine.leave_unchanged({name for name, tensor in tensors.items() if not tensor.requires_grad})
        self.checkpoints.release_loaded()
        self.untrained.before_round()

    def _after_round(self, result: StepResult) -> StepResult:
        """Record the written tensors, recover if this worker was left out, and run any handover of untrained state.

        It also checks the checkpoints' completeness, and logs the warnings of the job's checks. It returns the engine's
        `result`, with the recovery from any earlier round whose call has failed.
        """
        self.own_data.check()
        if result.has_written:
            self._written.update(self._parameters.tensors)

        # The servers leave a faulty push out of a round, and the fault may have corrupted this worker's other state
        # too.
        was_left_out = self.engine.times_left_out > self._times_left_out
        if was_left_out:
            self._times_left_out = self.engine.times_left_out
            self.untrained.mark_stale()
            recover(self._parameters, self._optimizers)

        has_received = self.untrained.after_round()
        if has_received and self._requests is not None:
            self._requests.run(DISTRIBUTE_MODULES)
        if (was_left_out or has_received) and self.engine.is_at_round:
            self.kvstore.checkpoints.steps.copy_again()  # A checkpoint of this step must get the repaired state.

        self.checkpoints.completeness.after_round()
        for text in self.checks.take_warnings():
            log.warning("%s", text)

        result |= StepResult(was_left_out=was_left_out)
        self._result |= result
        return result


def _leave_store(keys: BindingKeys, departure: Departure, completeness: CheckpointCheck) -> None:
    """End this run's use of the store, so that another binding can use it. All workers must call it.

    It leaves the rounds, checks the checkpoints' completeness, and releases the run's keys and its claim on the store.
    """
    store = keys.store
    departure.leave()
    completeness.check_now(store.group)
    if not store.replaces:  # A joiner takes no part in broadcasts.
        departure.release_keys()
    keys.release()
    store.checkpoints.steps.release()
