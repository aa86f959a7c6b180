"""`Worker`: the part of `LocalSteps` in a process that is a worker of a store."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from weakref import WeakKeyDictionary

import numpy as np

from kvstore.bindings.torch.checkpoint.registered import RegisteredState
from kvstore.bindings.torch.communication.store import BindingKeys
from kvstore.bindings.torch.description.job import JobDescription
from kvstore.bindings.torch.local_steps.checkpoint.worker import WorkerCheckpoints
from kvstore.bindings.torch.local_steps.optim.optimizers import InnerOptimizers
from kvstore.bindings.torch.local_steps.optim.schedule_reports import ScheduleReports
from kvstore.bindings.torch.local_steps.worker.final_state import FinalState
from kvstore.bindings.torch.local_steps.worker.recovery import RECOVERY, recover
from kvstore.bindings.torch.local_steps.worker.round_facts import Fact, RoundFacts
from kvstore.bindings.torch.local_steps.worker.status import WorkerStatus, count_bytes
from kvstore.bindings.torch.local_steps.worker.untrained_state import UntrainedState
from kvstore.bindings.torch.model.parameters import Change, Parameters, as_stored, is_sharded, trained_tensors
from kvstore.errors import ConfigError, MismatchError
from kvstore.local_steps.checks.piggyback import JobChecks
from kvstore.local_steps.engine import Engine
from kvstore.local_steps.resume.run_order import CurrentRun
from kvstore.local_steps.settings import Settings
from kvstore.shared_types import Key
from kvstore.store import KVStore
from kvstore.values.dtypes import NDArray
from torch import Tensor
from torch.profiler import record_function

log = logging.getLogger("kvstore")

_TRAINED_KEYS: WeakKeyDictionary[KVStore, set[str]] = WeakKeyDictionary()
"""The names of all parameters that have ever been trained on each store, which cannot delete a key."""


class Worker:
    """Runs an `Engine` on a model's tensors, and notes which of them it writes, for the replica's other processes.

    The caller keeps `parameters` up to date, and reports changes of their structure to `rebind`.

    Attributes:
        facts, schedule_reports, checks: the tables that are sent with each round.
    """

    def __init__(
        self,
        store: KVStore,
        parameters: Parameters,
        optimizers: InnerOptimizers,
        settings: Settings,
        run: CurrentRun,
        description: JobDescription,
    ) -> None:
        """Give the model rank 0's values, or those of a resumed job."""
        self.kvstore = store
        self.description = description
        self._parameters = parameters
        self._tensors = partial(trained_tensors, parameters)
        self._optimizers = optimizers
        self._keys = BindingKeys(store, succeeds=True)
        self._keys.claim_optimizer()
        self.facts = RoundFacts(store)
        self.schedule_reports = ScheduleReports(store)
        self.checks = JobChecks(store.rank, store.num_workers)
        try:
            self.engine = Engine(store, self._tensors(), settings, run, record_function)
            _TRAINED_KEYS.setdefault(store, set()).update(parameters.tensors)
            registered = RegisteredState(self._keys, parameters, replicated=False)
            self.untrained = UntrainedState(store, parameters, registered, description, self.facts, settings)
        except BaseException as error:  # a refused setting must not keep the next `LocalSteps` from the store
            self._keys.release()
            if isinstance(error, MismatchError) and '"module.' in str(error):
                remedy = "If only some workers use DDP, pass the module inside it, and the wrapper as ddp="
                raise MismatchError(f"{error}. {remedy}", **error.facts) from None
            raise
        self.engine.recovery = RECOVERY
        self._stops_others = True
        self._times_left_out = 0
        self._earlier_step_jumps = int(store.checkpoints.lacks_own_checkpoint or store.checkpoints.resumes_without_file)
        self._was_sharded = any(map(_is_split, parameters.tensors.values()))
        self._written = {*parameters.tensors, *parameters.frozen}
        self._byte_counts: dict[str, int] | None = None
        """Cached until a round ends, like the two below: the store takes too long to compute them in every step."""
        self._rounds = 0
        self._workers: tuple[int, ...] = ()
        store.participation.tally = None  # that of an earlier run

        # These are collectives, so they also hold all workers until the slowest has the model.
        if store.num_workers > 1:
            self.engine.attach(self.facts)
            self.engine.attach(self.schedule_reports)
        self.engine.attach(self.checks)
        self.final_state = FinalState(store, parameters, self.untrained.frozen.modified, settings.round_deadline)
        self.checkpoints = WorkerCheckpoints(
            self.engine, parameters, self._keys, registered, self.untrained, self.facts, self._after_load
        )

    @property
    def trained_names(self) -> list[str]:
        return list(self._parameters.tensors)

    def status(self) -> WorkerStatus:
        engine, schedule = self.engine, self.engine.schedule
        if self._byte_counts is None or schedule.is_at_round:
            self._rounds, self._workers = self.kvstore.round, self.kvstore.workers
        if self._byte_counts is None:
            self._byte_counts = count_bytes(self.kvstore)
        return WorkerStatus(
            steps=schedule.steps,
            next_step=schedule.next_step(schedule.steps),
            syncs_next=engine.syncs_next,
            last_round=schedule.grid.last_start(schedule.steps),
            sync_every=schedule.length,
            rounds=self._rounds,
            step_jumps=self._earlier_step_jumps + engine.catch_ups,
            byte_counts=self._byte_counts,
            straggler_seconds=schedule.time.straggler_seconds,
            times_left_out=self._times_left_out,
            workers=self._workers,
            should_stop=bool(self.facts.result[:, Fact.STOP].any()) or engine.last_step.others_have_finished,
            stands_by=schedule.stands_by,
            scaling=schedule.scaling if schedule.auto_scale else None,
        )

    def take_written(self) -> list[str]:
        """Return the tensors that got new values since the last call. The leader broadcasts them to its followers."""
        loaded = self.untrained.frozen.loaded
        written = sorted(self._written | loaded)
        self._written.clear()
        loaded.clear()
        return written

    def note_step(self, settings: Sequence[float]) -> None:
        """Call it before `step`, if this worker has trained in that step. `settings`: see `JobChecks`."""
        self.engine.note_training()
        schedule = self.engine.schedule
        self.checks.note_step(schedule.steps, settings)
        if schedule.balancer is not None:
            seconds = schedule.time.seconds_in_step(self.engine.clock())
            job_seconds = schedule.time.training_seconds + schedule.time.blocked_seconds
            self.checks.note_duration(seconds, schedule.balancer.is_common_step(schedule.steps), job_seconds)

    def before_first_step(self, has_registered_optimizer: bool) -> None:
        if not self.checkpoints.just_resumed:
            return
        # The followers' script may have loaded its initial weights again, over those of the resumed job.
        self._written.update(self._parameters.tensors)
        if not has_registered_optimizer:
            log.warning(
                "this worker's optimizer starts without state, and its learning-rate schedule restarts: "
                "local.register_state(optimizer, scheduler) includes them in checkpoints"
            )

    def step(self) -> None:
        engine, late_changes = self.engine, self.checkpoints.late_changes
        if late_changes.is_watching:
            late_changes.close()
        engine.last_step.before_step()
        syncs = engine.syncs_next
        writes = syncs and engine.writes_next
        if syncs:
            self._before_round()
        if writes:
            self._byte_counts = None
        engine.step(self._tensors())
        engine.last_step.after_step()
        if not syncs:
            return
        if writes:
            self._written.update(self._parameters.tensors)
        self._after_round()
        if engine.schedule.is_at_round and self.kvstore.checkpoints.steps.has_copy:
            late_changes.watch()

    def finish(self, idle_step: Callable[[], None], stops_others: bool) -> None:
        """Take the last round, at the furthest worker's step. `equalize` has to follow."""
        engine = self.engine
        self.checkpoints.late_changes.before_step()
        self.checkpoints.late_changes.close()
        self.untrained.check_stale()
        stoppers = [rank for rank, stops in self.facts.received(Fact.STOP).items() if stops]
        if stoppers:
            log.warning("the job stops at step %d, because worker %d has ended its loop", engine.steps, stoppers[0])
        engine.catch_up(self._tensors())
        self._stops_others = stops_others
        with engine.schedule.idling():
            engine.last_step.reach(idle_step, stops_others)
        self._byte_counts = None
        self._before_round()
        engine.finish(self._tensors())
        engine.last_step.after_finish()
        self.facts.clear(Fact.STOP)
        self._written.update(self._parameters.tensors)
        ledger = engine.ledger
        self.kvstore.participation.tally = tally = ledger.tally() if ledger else None
        self.checks.after_finish(tally, ledger.samples_per_step() if ledger else 0.0)
        self._after_round()

    def restart(self, steps: int) -> None:
        """Begin a new run from rank 0's trained parameters. `equalize` has to follow."""
        self.engine.last_step.reset()
        self.release_keys()
        self.engine.restart(self._tensors(), steps)
        self._after_load()

    def equalize(self) -> None:
        """Give all workers one `state_dict`, at the end of a run or at its beginning. All workers call it."""
        schedule, partition = self.engine.schedule, self.engine.partition
        # A straggler's BatchNorm statistics or EMA teacher lag behind the weights.
        lags = self.untrained.is_stale or 2 * schedule.own_steps < schedule.length
        untrained = self.final_state.equalize(lags, partition.in_job_dtypes(self._tensors()))
        partition.renew_external_updates(self._tensors())
        self._written.update(self._parameters.tensors, untrained)
        self.kvstore.checkpoints.steps.copy_again()  # a checkpoint of this very step gets the equal buffers
        self.checkpoints.completeness.check_now(self.kvstore.group_at_round())

    def equalize_frozen(self, names: Collection[str]) -> None:
        """Give all workers rank 0's values of these frozen tensors. All workers call it with the same names."""
        self.untrained.equalize(names)
        self._written.update(names)
        self.checkpoints.late_changes.after_equalize()

    def set_weights(self, names: Iterable[str]) -> None:
        """Continue from the current values of these parameters. It does not communicate."""
        tensors = {name: as_stored(self._parameters.tensors[name]) for name in names}
        self.engine.set_weights(tensors)
        self._written.update(tensors)

    def rebind(self, change: Change, ends_run: bool) -> None:
        """Exchange the parameters that the model has now. `ends_run`: `finish` or `restart` follows."""
        is_split = any(map(_is_split, self._parameters.tensors.values()))
        if is_split and not self._was_sharded and self.kvstore.num_workers > 1:
            raise ConfigError("the model was sharded after LocalSteps was created: call fully_shard first")
        if ends_run:  # PEFT loads the best adapters as float32, which is a change on some machines only
            self.engine.accept_casts(self._tensors())
        self.engine.rebind(self._tensors())
        _TRAINED_KEYS[self.kvstore].update(change.defined)
        self.untrained.frozen.module = self._parameters.module
        self.description.forget_weights(change.defined)
        self.checkpoints.late_changes.close()
        self.equalize_frozen(change.frozen)
        self.untrained.frozen.modified.record(change.frozen)
        self._written.update(self._parameters.tensors, self._parameters.frozen)

    def close(self) -> None:
        """Leave the store to the next binding."""
        self.engine.last_step.check_all_close()
        self.engine.last_step.reset()
        self.checkpoints.close()
        if not self.kvstore.replaces:  # a joiner takes no part in broadcasts
            self.release_keys(include_trained=True)
        self._keys.release()
        self.kvstore.checkpoints.steps.release()

    def release_keys(self, include_trained: bool = False) -> dict[Key, NDArray]:
        """Empty the keys of parameters that are no longer trained, and return their new values."""
        self.engine.partition.join()
        names = sorted(_TRAINED_KEYS[self.kvstore].difference(() if include_trained else self._parameters.tensors))
        empty: dict[Key, NDArray] = {name: np.empty(0, np.float32) for name in names}
        if empty:
            self.kvstore.broadcast(list(empty), list(empty.values()))
        return empty

    def _before_round(self) -> None:
        tensors = self._parameters.tensors
        self.engine.before_round(frozen={name for name, tensor in tensors.items() if not tensor.requires_grad})
        self.checkpoints.release_loaded()
        self.untrained.before_round()
        self.facts.compare_idle_times(self.engine.schedule.time)
        self.facts.set(Fact.STOP, self.engine.last_step.is_early and self._stops_others)

    def _after_round(self) -> None:
        was_left_out = self.engine.times_left_out > self._times_left_out
        if was_left_out:
            self._times_left_out = self.engine.times_left_out
            self.untrained.mark_stale()
            recover(self._parameters, self._optimizers)
        has_received = self.untrained.after_round()
        if (was_left_out or has_received) and self.engine.schedule.is_at_round:
            self.kvstore.checkpoints.steps.copy_again()  # a checkpoint of this step gets the repaired state
        self.checkpoints.completeness.after_round()
        for text in self.checks.take_warnings():
            log.warning("%s", text)

    def _after_load(self) -> None:
        self._written.update(self._parameters.tensors)
        self._byte_counts = None
        self.checkpoints.just_resumed = False


def _is_split(tensor: Tensor) -> bool:
    return is_sharded(tensor) and tensor.device_mesh.size() > 1
