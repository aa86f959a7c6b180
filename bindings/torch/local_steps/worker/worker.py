"""The part of `LocalSteps` in a process that is a worker of a store: the rounds, and the progress in checkpoints."""

from __future__ import annotations

import copy
import logging
import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np

from kvstore.bindings.torch.checkpoint.frozen_state import FrozenState
from kvstore.bindings.torch.checkpoint.registered import NamedTensors, RegisteredState
from kvstore.bindings.torch.communication.horovod_api import equalize_workers
from kvstore.bindings.torch.communication.store import BindingKeys, broadcast_in_any_precision
from kvstore.bindings.torch.description.job import JobDescription
from kvstore.bindings.torch.description.model import describe_weights
from kvstore.bindings.torch.edits import norms
from kvstore.bindings.torch.edits.modified import ModifiedFrozen
from kvstore.bindings.torch.local_steps.checkpoint.completeness import CheckpointCheck
from kvstore.bindings.torch.local_steps.checkpoint.late_changes import LateChanges
from kvstore.bindings.torch.local_steps.checkpoint.progress import (
    progress_at_last_round,
    progress_of,
    state_dict_in,
    with_tensors,
)
from kvstore.bindings.torch.local_steps.checkpoint.save_and_load import PROGRESS
from kvstore.bindings.torch.local_steps.optim.optimizers import InnerOptimizers
from kvstore.bindings.torch.local_steps.optim.schedule_reports import ScheduleReports
from kvstore.bindings.torch.local_steps.replica.gathered import GatheredParameters
from kvstore.bindings.torch.local_steps.worker.final_state import FinalState
from kvstore.bindings.torch.local_steps.worker.handover import Handover
from kvstore.bindings.torch.local_steps.worker.recovery import RECOVERY, recover
from kvstore.bindings.torch.local_steps.worker.round_facts import Fact, RoundFacts
from kvstore.bindings.torch.local_steps.worker.status import WorkerStatus, count_bytes
from kvstore.bindings.torch.model.parameters import Change, Parameters, as_stored, is_sharded
from kvstore.checkpoint.format import Checkpoint
from kvstore.errors import ConfigError, MismatchError
from kvstore.group.description import Subject
from kvstore.local_steps.auto_scale.rule import Scaling
from kvstore.local_steps.checks.piggyback import JobChecks
from kvstore.local_steps.for_bindings import BoundLocalSteps
from kvstore.local_steps.last_step import LastStep
from kvstore.local_steps.sampling.piggyback import LedgerPiggyback
from kvstore.local_steps.timing.schedule import Schedule
from kvstore.shared_types import Key
from kvstore.store import KVStore
from kvstore.values.dtypes import NDArray
from kvstore.values.magnitude import MIN_WORKERS
from kvstore.values.progress import LAST_ROUND, UserState
from torch import Tensor, nn

log = logging.getLogger("kvstore")

_SETTLED = "settled"
"""In the notes of the `FrozenState`: the parameters that the workers have equalized after an edit."""
_TRAINED_KEYS: WeakKeyDictionary[KVStore, set[str]] = WeakKeyDictionary()
"""The names of all parameters that have ever been trained on each store, which cannot delete a key."""


class Worker:
    """The caller keeps `parameters` up to date, and reports changes of their structure to `rebind`.

    Attributes:
        facts: the table that is sent with each round.
        checks: another, with which the job checks its claims.
        has_loaded_state: whether the registered objects get their state from a checkpoint.
        after_handover: called when registered modules have received another worker's state.
    """

    def __init__(
        self,
        store: KVStore,
        parameters: Parameters,
        optimizers: InnerOptimizers,
        settings: Mapping[str, Any],
        sync_frozen: bool,
        description: JobDescription,
    ) -> None:
        """Give the model rank 0's values, or those of a resumed job. `settings` are passed to `kvstore.LocalSteps`."""
        self.kvstore = store
        self.description = description
        self._parameters = parameters
        self._optimizers = optimizers
        self._settings = settings
        self._keys = BindingKeys(store, succeeds=True)
        self._keys.claim_optimizer()
        try:
            self._local = BoundLocalSteps(store, self._tensors(), **settings)
        except BaseException as error:  # a refused setting must not keep the next `LocalSteps` from the store
            self._keys.release()
            if isinstance(error, MismatchError) and '"module.' in str(error):
                remedy = "If only some workers use DDP, pass the module inside it, and the wrapper as ddp="
                raise MismatchError(f"{error}. {remedy}", **error.facts) from None
            raise
        self._local.recovery = RECOVERY
        self._last_step = LastStep(self._local)
        self._stops_others = True
        self._times_left_out = 0
        self._earlier_step_jumps = int(store.checkpoints.lacks_own_checkpoint or store.checkpoints.resumes_without_file)
        _TRAINED_KEYS.setdefault(store, set()).update(parameters.tensors)
        self._was_sharded = any(map(_is_split, parameters.tensors.values()))
        self.has_loaded_state = bool(store.joined_at)
        self._just_resumed = bool(store.joined_at)
        self._written = {*parameters.tensors, *parameters.frozen}
        self._state_dict_pre_hooks: list[Callable[[], None]] = []
        self._byte_counts: dict[str, int] | None = None
        """Cached until a round ends, like the two below: the store takes too long to compute them in every step."""
        self._rounds = 0
        self._workers: tuple[int, ...] = ()

        self.registered_state = RegisteredState(self._keys, parameters, replicated=False)
        excluded_keys = copy.copy(self._keys)
        excluded_keys.prefix = "kept state of excluded/"  # a numbering of its own, so that the script's does not shift
        self._excluded_state = RegisteredState(excluded_keys, parameters, replicated=False)
        if sync_frozen:
            broadcast_in_any_precision(store, parameters.frozen)
        self._frozen = _frozen_state(parameters)
        self.registered_state.add_frozen(self._frozen)
        self._late_changes = LateChanges(self.registered_state, self._frozen)
        self._compare_frozen(were_sent=sync_frozen)
        if sync_frozen and isinstance(parameters.source, nn.Module):
            self.registered_state.add(parameters.source)  # its buffers
        self.facts = RoundFacts(store)
        self.schedule_reports = ScheduleReports(store)
        self.checks = JobChecks(store.rank, store.num_workers)
        store.participation.tally = None  # that of an earlier run
        self._handover = Handover(store, self.facts, self._frozen, self.registered_state.untrained_modules)
        self._handover.is_stale = store.replaces
        self._restored_frozen: list[str] = []
        self._settled_frozen: set[str] = set()
        self.after_handover: Callable[[], object] | None = None
        self._attach_piggybacks()  # a collective, so it also holds all workers until the slowest has the model
        self._checkpoint_check = CheckpointCheck(store, self.facts)
        self.final_state = FinalState(store, parameters, self._frozen.modified, self._local.round_deadline)

        progress = self.registered_state.add_to_save(PROGRESS, self._trained_progress)
        if progress is not None:
            self._restore_progress(progress)
        if store.checkpoints.resuming:
            self._compare_loaded(has_own_state=not store.checkpoints.resumes_without_file)
        self._is_closed = False
        self.registered_state.after_load(self._after_store_load)

    @property
    def steps(self) -> int:
        return self._local.steps

    @property
    def schedule(self) -> Schedule:
        return self._local.schedule

    @property
    def ledger(self) -> LedgerPiggyback | None:
        return self._local.ledger

    @property
    def scaling(self) -> Scaling:
        return self._local.scaling

    @property
    def may_divide(self) -> bool:
        return self._local.may_divide

    @property
    def syncs_next(self) -> bool:
        return self._local.syncs_next

    @property
    def writes_next(self) -> bool:
        return self._local.writes_next

    @property
    def trained_names(self) -> list[str]:
        return list(self._parameters.tensors)

    def status(self) -> WorkerStatus:
        if self._byte_counts is None or self.schedule.is_at_round:
            self._rounds, self._workers = self.kvstore.round, self.kvstore.workers
        if self._byte_counts is None:
            self._byte_counts = count_bytes(self.kvstore)
        return WorkerStatus(
            steps=self.steps,
            next_step=self.schedule.next_step(self.steps),
            syncs_next=self.syncs_next,
            last_round=self.schedule.grid.last_start(self.steps),
            sync_every=self.schedule.length,
            rounds=self._rounds,
            step_jumps=self._earlier_step_jumps + self._local.catch_ups,
            byte_counts=self._byte_counts,
            straggler_seconds=self.schedule.time.straggler_seconds,
            times_left_out=self._times_left_out,
            workers=self._workers,
            should_stop=bool(self.facts.result[:, Fact.STOP].any()) or self._last_step.others_have_finished,
            stands_by=self.schedule.stands_by,
            scaling=self.scaling if self.schedule.auto_scale else None,
        )

    def take_written(self) -> list[str]:
        """Return the tensors that got new values since the last call. The leader broadcasts them to its followers."""
        written = sorted(self._written | self._frozen.loaded)
        self._written.clear()
        self._frozen.loaded.clear()
        return written

    @property
    def is_stale(self) -> bool:
        """Whether this worker waits for the job's untrained state; see `Handover`."""
        return self._handover.is_stale and self._handover.has_state

    def settle_checkpoint(self) -> None:
        """Call it at the very end of a round's step. Then SIGTERM need not wait for the next one."""
        if not self._late_changes.are_expected(self.steps):
            self.kvstore.checkpoints.steps.settle()

    def check_stale(self) -> bool:
        """Look for NaN before a round, and return `is_stale`. The round that leaves it out then has its request."""
        may_be_left_out = self.kvstore.num_workers >= MIN_WORKERS and self._settings["outlier_factor"] is not None
        if may_be_left_out and self._handover.has_state and not self._handover.is_stale:
            self._handover.is_stale = any(map(math.isnan, norms(list(self._tensors().values()))))
        return self.is_stale

    def take_restored_frozen(self) -> list[str]:
        """Return the frozen tensors that a checkpoint or another worker has set since the last call."""
        names, self._restored_frozen = self._restored_frozen, []
        return names

    def take_settled_frozen(self) -> set[str]:
        """Once after a load: return the frozen parameters whose changes the workers had acted on when they saved."""
        names, self._settled_frozen = self._settled_frozen, set()
        return names

    def register_state(self, stateful_objects: Iterable[Any], is_excluded_state: bool) -> None:
        if is_excluded_state:
            self._excluded_state.add(*stateful_objects)
        else:
            self.registered_state.add(*stateful_objects)

    def register_state_dict_pre_hook(self, hook: Callable[[], None]) -> None:
        """Have `hook` called before this worker's state is read, by `state_dict` or for a checkpoint."""
        self._state_dict_pre_hooks.append(hook)

    def share_samples(self, size: int, seed: int, job_runs_loop: bool) -> None:
        self._local.share_samples(size, seed, job_runs_loop)

    def add_interval(self, steps: float) -> None:
        self._local.intervals.add(steps)

    def allow_skipping(self) -> None:
        self._local.allow_skipping()

    def note_step(self, settings: Sequence[float]) -> None:
        """Call it before `step`, if this worker has trained in that step. `settings`: see `JobChecks`."""
        self.checks.note_step(self.steps, settings)
        balancer, split = self.schedule.balancer, self.schedule.time
        if balancer is not None:
            seconds = split.seconds_in_step(time.monotonic())
            job_seconds = split.training_seconds + split.blocked_seconds
            self.checks.note_duration(seconds, balancer.is_common_step(self.steps), job_seconds)

    def before_first_step(self, has_registered_optimizer: bool) -> None:
        if not self._just_resumed:
            return
        # The followers' script may have loaded its initial weights again, over those of the resumed job.
        self._written.update(self._parameters.tensors)
        if not has_registered_optimizer:
            log.warning(
                "this worker's optimizer starts without state, and its learning-rate schedule restarts: "
                "local.register_state(optimizer, scheduler) includes them in checkpoints"
            )

    def step(self) -> None:
        if self._late_changes.is_watching:
            self._late_changes.close()
        self._last_step.before_step()
        syncs = self.syncs_next
        writes = syncs and self.writes_next
        if syncs:
            self._before_round()
        if writes:
            self._byte_counts = None
        self._local.step(self._tensors())
        self._last_step.after_step()
        if not syncs:
            return
        if writes:
            self._written.update(self._parameters.tensors)
        self._after_round()
        if self.schedule.is_at_round and self.kvstore.checkpoints.steps.has_copy:
            self._late_changes.watch()

    def finish(self, idle_step: Callable[[], None], stops_others: bool) -> None:
        """Take the last round, at the furthest worker's step. `equalize` has to follow."""
        self._late_changes.before_step()
        self._late_changes.close()
        self.check_stale()
        stoppers = [rank for rank, stops in self.facts.received(Fact.STOP).items() if stops]
        if stoppers:
            log.warning("the job stops at step %d, because worker %d has ended its loop", self.steps, stoppers[0])
        self._local.catch_up(self._tensors())
        self._stops_others = stops_others
        with self.schedule.idling():
            self._last_step.reach(idle_step, stops_others)
        self._byte_counts = None
        self._before_round()
        self._local.finish(self._tensors())
        self._last_step.after_finish()
        self.facts.clear(Fact.STOP)
        self._written.update(self._parameters.tensors)
        ledger = self.ledger
        self.kvstore.participation.tally = tally = ledger.tally() if ledger else None
        self.checks.after_finish(tally, ledger.samples_per_step() if ledger else 0.0)
        self._after_round()

    def restart(self, steps: int) -> None:
        """Begin a new run from rank 0's trained parameters. `equalize` has to follow."""
        self._last_step.reset()
        self.release_keys()
        self._local.restart(self._tensors(), steps)
        self._after_load()

    def equalize(self) -> None:
        """Give all workers one `state_dict`, at the end of a run or at its beginning. All workers call it."""
        # A straggler's BatchNorm statistics or EMA teacher lag behind the weights.
        lags = self.is_stale or 2 * self.schedule.own_steps < self.schedule.length
        untrained = self.final_state.equalize(lags, self._local.in_job_dtypes(self._tensors()))
        self._local.after_equalize(self._tensors())
        self._written.update(self._parameters.tensors, untrained)
        self.kvstore.checkpoints.steps.copy_again()  # a checkpoint of this very step gets the equal buffers
        self._checkpoint_check.check_now(self.kvstore.group_at_round())

    def equalize_frozen(self, names: Iterable[str]) -> None:
        """Give all workers rank 0's values of these frozen tensors. All workers call it with the same names."""
        tensors = {name: self._parameters.frozen[name] for name in names}
        stale = tensors if self.is_stale else ()
        differed = equalize_workers(
            self.kvstore, tensors, "edited frozen parameters", tensors, stale, any_precision=True
        )
        if differed and self.kvstore.rank == 0:
            text = "the workers set %r, or other frozen tensors, to different values: all use worker 0's"
            log.warning(text, next(iter(tensors)))
        self._written.update(tensors)
        self._frozen.notes[_SETTLED] = sorted({*self._frozen.notes.get(_SETTLED, ()), *tensors})
        self._late_changes.after_equalize()

    def set_weights(self, names: Iterable[str]) -> None:
        """Continue from the current values of these parameters. It does not communicate."""
        tensors = {name: as_stored(self._parameters.tensors[name]) for name in names}
        self._local.set_weights(tensors)
        self._written.update(tensors)

    def rebind(self, change: Change, ends_run: bool) -> None:
        """Exchange the parameters that the model has now. `ends_run`: `finish` or `restart` follows."""
        is_split = any(map(_is_split, self._parameters.tensors.values()))
        if is_split and not self._was_sharded and self.kvstore.num_workers > 1:
            raise ConfigError("the model was sharded after LocalSteps was created: call fully_shard first")
        if ends_run:  # PEFT loads the best adapters as float32, which is a change on some machines only
            self._local.accept_casts(self._tensors())
        self._local.rebind(self._tensors())
        _TRAINED_KEYS[self.kvstore].update(change.defined)
        self._frozen.module = self._parameters.module
        self.description.forget_weights(change.defined)
        self._late_changes.close()
        self.equalize_frozen(change.frozen)
        self._frozen.modified.record(change.frozen)
        self._written.update(self._parameters.tensors, self._parameters.frozen)

    def close(self) -> None:
        """Leave the store to the next binding."""
        self._last_step.check_all_close()
        self._last_step.reset()
        self._is_closed = True
        self._checkpoint_check.check_now(self.kvstore.group)
        if not self.kvstore.replaces:  # a joiner takes no part in broadcasts
            self.release_keys(include_trained=True)
        self._keys.release()
        self.kvstore.checkpoints.steps.release()

    def release_keys(self, include_trained: bool = False) -> dict[Key, NDArray]:
        """Empty the keys of parameters that are no longer trained, and return their new values."""
        self._local.state_dict()  # waits for the rounds in flight
        names = sorted(_TRAINED_KEYS[self.kvstore].difference(() if include_trained else self._parameters.tensors))
        empty: dict[Key, NDArray] = {name: np.empty(0, np.float32) for name in names}
        if empty:
            self.kvstore.broadcast(list(empty), list(empty.values()))
        return empty

    def find_mismatch(self, trained_names: list[str]) -> str | None:
        """Return a parameter that is trained now but not among these, or one of these that the model lacks."""
        lacking = set(trained_names) - self._parameters.tensors.keys() - self._parameters.frozen.keys()
        return min(lacking | (self._parameters.tensors.keys() - set(trained_names)), default=None)

    def state_dict(self) -> dict[str, Any]:
        for hook in self._state_dict_pre_hooks:
            hook()
        return with_tensors(self._local.state_dict())

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._last_step.reset()
        self._local.load_state_dict(state)

    def progress(self) -> dict[str, Any]:
        """Return this worker's weights, modified frozen parameters and `state_dict`. It waits for a round in flight."""
        progress = self._trained_progress()
        if frozen := self._frozen.state_dict():
            progress["frozen"] = frozen
        if self.is_stale:
            progress["stale"] = True
        return progress

    def _trained_progress(self) -> dict[str, Any]:
        """For the store's `save`, in which the frozen parameters have an entry of their own."""
        return progress_of(self.state_dict(), NamedTensors(self._tensors))

    def checkpoint_id(self, progress: Mapping[str, Any]) -> str:
        """Return a text that is equal on all workers at this `progress`, and differs at other steps."""
        return f"{progress['counts']['checksum']} {'' if self.schedule.balancer else self.steps}"

    def announce_checkpoint(self, directory: Path, when_known: Callable[[bool], None]) -> None:
        """Note that this worker has saved. Later, `when_known` may be told whether the others have saved too."""
        steps = 0 if self.schedule.balancer else self.steps  # with `balance`, the workers' step counts differ
        self._checkpoint_check.note_checkpoint(directory, steps, when_known)

    def announce_failed_checkpoint(self) -> None:
        self._checkpoint_check.note_failure()

    def restore_user_state(self, user_state: UserState) -> None:
        """Take the job's entries, such as the length of its rounds. All workers call it, before `restore`."""
        self.kvstore.user_state = user_state
        self._local.before_restore()

    def restore(self, progress: Mapping[str, Any]) -> None:
        """Continue from a result of `progress`, once the store has loaded the servers' state."""
        self._restore_progress(progress)
        self._local.after_restore()
        self._frozen.load_state_dict(progress.get("frozen", {}))
        self._restored_frozen += self._frozen.loaded
        self.description.after_load(self._frozen.modified.known)
        self._compare_loaded(has_own_state=not progress.get("stale"))
        self._after_load()

    def restart_from(self, progress: Mapping[str, Any], user_state: UserState) -> None:
        """`restore` without the servers' state: these weights become the global ones. All workers pass the same."""
        NamedTensors(self._tensors).load_state_dict(progress["weights"])
        self.restart(progress["counts"]["steps"])
        self.restore_user_state({name: value for name, value in user_state.items() if name != LAST_ROUND})
        counts = self._local.state_dict()
        # The weights lack the others' steps since the last round, where the user state has the position in the data.
        counts["riders"] = {} if user_state else progress["counts"].get("riders", {})  # gradkv 0.6 saved only these
        self.restore({**progress, **progress_of(counts, NamedTensors(self._tensors))})

    def _compare_loaded(self, has_own_state: bool) -> None:
        """Learn whether other workers have loaded untrained state that this one lacks. All workers call it."""
        own = (has_own_state, self._frozen.notes.get(_SETTLED, []))
        by_rank = self.kvstore.group.all_gather(own, "the loaded state", tuple[bool, list[str]])
        self._handover.is_stale = not has_own_state and any(has_state for has_state, _ in by_rank.values())
        self._settled_frozen = {name for _, names in by_rank.values() for name in names}

    def _compare_frozen(self, were_sent: bool) -> None:
        """Call it once a checkpoint has set the modified ones, whose initial values are of no interest."""
        modified = self._frozen.modified
        initial = {name: tensor for name, tensor in modified.frozen.items() if name not in modified.known}
        if were_sent and self.kvstore.replaces:  # it has got the job's current values
            initial = {}
        try:
            self.description.compare(Subject.WEIGHTS, describe_weights(initial))
        except MismatchError:
            self._keys.release()
            raise

    def _attach_piggybacks(self) -> None:
        if self.kvstore.num_workers > 1:
            self._local.attach(self.facts)
            self._local.attach(self.schedule_reports)
        self._local.attach(self.checks)

    def _before_round(self) -> None:
        tensors = self._parameters.tensors
        self._local.before_round(frozen={name for name, tensor in tensors.items() if not tensor.requires_grad})
        self.registered_state.release_checkpoints()
        self._excluded_state.release_checkpoints()
        self._handover.before_round()
        self.facts.compare_idle_times(self.schedule.time)
        self.facts.set(Fact.STOP, self._last_step.is_early and self._stops_others)
        self.description.forget_weights(self._frozen.modified.known)

    def _after_round(self) -> None:
        was_left_out = self._local.times_left_out > self._times_left_out
        if was_left_out:
            self._times_left_out = self._local.times_left_out
            self._handover.is_stale = self._handover.has_state
            recover(self._parameters, self._optimizers)
        has_received = self._handover.after_round()
        if has_received:
            self._restored_frozen = sorted(self._frozen.loaded)
            if self.after_handover is not None:
                self.after_handover()
        if (was_left_out or has_received) and self.schedule.is_at_round:
            self.kvstore.checkpoints.steps.copy_again()  # a checkpoint of this step gets the repaired state
        self._checkpoint_check.after_round()
        for text in self.checks.take_warnings():
            log.warning("%s", text)

    def _restore_progress(self, progress: Mapping[str, Any]) -> None:
        self.load_state_dict(state_dict_in(progress))
        NamedTensors(self._tensors).load_state_dict(progress["weights"])
        self._local.convert_restored(self._tensors(), dict(progress["weights"]["tensors"]))

    def _after_load(self) -> None:
        self._written.update(self._parameters.tensors)
        self._byte_counts = None
        self._just_resumed = False

    def _after_store_load(self, checkpoint: Checkpoint) -> None:
        """Continue where this worker was when it saved, or else from the end of the checkpoint's last round."""
        if self._is_closed:  # the store calls it until the garbage collector runs, which differs between ranks
            return
        progress = self.registered_state.saved_state(PROGRESS, checkpoint)
        if progress is None:
            progress = progress_at_last_round(self.kvstore, checkpoint, self.trained_names, self._local.sync_every)
        self.restore(progress)
        self.has_loaded_state = True

    def _tensors(self) -> dict[str, Tensor]:
        return {name: as_stored(tensor) for name, tensor in self._parameters.tensors.items()}


def _frozen_state(parameters: Parameters) -> FrozenState:
    if isinstance(parameters, GatheredParameters):
        return FrozenState(parameters.modified, parameters.module, parameters.frozen, parameters.gather_frozen)
    return FrozenState(ModifiedFrozen(parameters.frozen, lambda: parameters.tensors.values()), parameters.module)


def _is_split(tensor: Tensor) -> bool:
    return is_sharded(tensor) and tensor.device_mesh.size() > 1
