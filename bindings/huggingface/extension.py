"""`LocalStepsExtension`: what a Trainer does for local steps at each of its events, during one call of `train`."""

from __future__ import annotations

import logging
import math
from typing import TYPE_CHECKING

from kvstore.bindings.frameworks.local_run import LocalRun
from kvstore.bindings.frameworks.patches import calling_after, calling_before
from kvstore.bindings.huggingface.base import TrainerExtension
from kvstore.bindings.huggingface.collectives import DeferredCollectives
from kvstore.bindings.huggingface.final_model import FinalReport, follow_trainer
from kvstore.bindings.huggingface.framework import TrainerFramework
from kvstore.bindings.huggingface.internals import around_event
from kvstore.bindings.huggingface.prompts import compares_completions
from kvstore.bindings.huggingface.step_flow import StepFlow
from kvstore.bindings.torch.local_steps.store_view import StoreView
from kvstore.errors import ClosedError, OperationTimeoutError, PeerLeftError, PeerLostError
from kvstore.group.description import LAST_STEP
from kvstore.local_steps.step_result import StepResult

if TYPE_CHECKING:
    from transformers import TrainerCallback, TrainerControl

log = logging.getLogger("kvstore")


class LocalStepsExtension(TrainerExtension):
    """Makes one call of `Trainer.train` follow the job's steps, and end with one model on all processes.

    The Trainer has no single event for its last step: it may evaluate, save and log in several orders. So each such
    event merges the replicas if training is ending, and the first of them runs the last round.

    Attributes:
        run: The run of local steps.
    """

    def __init__(self, run: LocalRun, framework: TrainerFramework, callback: TrainerCallback, loader: object) -> None:
        """Patch the Trainer of a run that has started, until `close`. Every process calls it.

        `callback` is gradkv's own, and `loader` is the one that the Trainer trains on.
        """
        trainer_run = framework.trainer_run
        trainer = trainer_run.trainer
        self.run = run
        self._data = data = framework.data

        self._is_in_step = False
        """Whether the Trainer is between `on_step_begin` and `on_step_end`."""
        self._is_epoch_empty = False
        """Whether an epoch has begun, and has had no step yet."""
        self._staged_at: int | None = None
        """The step at which the replicas' state was staged before they were merged."""

        # Let the job drive the Trainer's schedule, intervals and final model.
        if data is not None:
            data.start_schedule(run)
        follow_trainer(run.handle.final_model, trainer)
        self._flow = StepFlow(trainer_run, run, data, callback)
        self._report = FinalReport(trainer_run, run, framework.counted_by_others) if run.has_separate_replicas else None
        super().__init__(trainer_run, run)

        around_event(trainer_run, trainer, "on_step_begin", calling_before(self._begin_step))
        if data is None:
            run.handle.add_hyperparameters({LAST_STEP: trainer.state.max_steps})
        elif not compares_completions(trainer.args):  # GRPO's loss need not fall.
            trainer_run.around_training_step(calling_after(run.record_loss))
        trainer_run.save_first_replica()

        self._collectives: DeferredCollectives | None = None
        if run.local.group_spans_replicas:
            replica = run.handle.replica_group
            self._collectives = DeferredCollectives(trainer_run, loader, replica, run.settings.gather_within_replica)

    def begin_epoch(self) -> None:
        """Note that the epoch has had no batch yet, because the Trainer stops itself after an empty epoch."""
        self._is_epoch_empty = True

    def leave_step(self) -> None:
        """Note that the Trainer has trained its step, so that a checkpoint from now on may merge the replicas."""
        self._is_in_step = False

    def after_step(self, result: StepResult, control: TrainerControl) -> None:
        """Move the Trainer to the job's step, and merge the replicas if training stops here.

        If another machine has stopped training, this Trainer is stopped too. The deferred collectives are flushed
        before a log, and at a round of fixed length.
        """
        run = self.run
        run.after_step()
        if run.local.should_stop:
            control.should_training_stop = True
        if self._report is not None:
            self._report.after_step()
        self._flow.after_step(result, control)

        # Automatic rounds may be only a few steps apart, and a collective in each would make the replicas wait.
        if control.should_log or (run.is_at_round and run.settings.sync_every != "auto"):
            self._flush()
        if control.should_training_stop:
            self._finish_resumably()

    def after_evaluation(self) -> None:
        """Let the `FinalReport`, if this run has one, note whether the evaluation has seen the final model."""
        if self._report is not None:
            self._report.after_evaluation()

    def end_epoch(self, control: TrainerControl) -> None:
        """Merge the replicas after the last epoch, or if training is stopping, before the Trainer evaluates and saves.

        If a log is due, the deferred collectives are flushed first.
        """
        if control.should_log:
            self._flush()

        state = self._trainer.state
        is_last_epoch = self._data is None and math.ceil(state.epoch) >= state.num_train_epochs
        if control.should_training_stop or is_last_epoch:
            self._finish_resumably()

    def end_training(self) -> None:
        """Make sure that all processes have one model, and export it.

        If the job has ended or a peer is gone after the last round, it only logs a warning, and this machine keeps its
        own model.
        """
        is_merged = self.run.handle.final_model.is_finished
        try:
            self._agree_on_final_model()
        except (ClosedError, OperationTimeoutError, PeerLeftError, PeerLostError) as error:
            if not is_merged:
                raise
            # The last round is over, so the script can still save a trained model.
            log.warning("the job has ended after its last round, so this machine keeps its own final model: %s", error)

    def _begin_step(self) -> None:
        """Begin the step in the run and in the `StepFlow`, before any callback gets `on_step_begin`."""
        self.run.begin_step()
        self._is_in_step = True
        self._is_epoch_empty = False
        self._flow.before_step()

    def _agree_on_final_model(self) -> None:
        """Give all processes the first process's model, which may be its best checkpoint, and export that model.

        It finishes the local steps first. The model is then broadcast only if a replica has `load_best_model_at_end`
        and the job admits no joiners, who take no part in broadcasts. This is a collective.
        """
        local = self.run.local
        final_model = self.run.handle.final_model
        store = local.kvstore
        admits_joiners = (store if isinstance(store, StoreView) else store.checkpoints).workers_replaceable

        # The export has to be the last collective: if the link fails during it, a later one would raise.
        if admits_joiners:
            final_model.is_deferred = False
            self._run_last_round()  # which also exports
        else:
            self._run_last_round()
            if self._needs_best_model_broadcast():
                local.restart(local.steps)  # This broadcasts the first worker's model.
            final_model.is_deferred = False
            final_model.send()

        if self._report is not None:
            self._report.adopt_best()

    def _needs_best_model_broadcast(self) -> bool:
        """Return whether any replica has `load_best_model_at_end`, so that the models may differ again.

        Each process may have loaded another checkpoint as the best. Separate Trainers may differ in the setting, so
        among them this is a collective.
        """
        has_loaded = bool(self._trainer.args.load_best_model_at_end)
        if self.run.local.group_spans_replicas:
            return has_loaded
        return self.run.handle.in_leader(
            lambda store: any(store.group.all_gather(has_loaded, "load_best_model_at_end", bool).values())
        )

    def _finish_resumably(self) -> None:
        """Merge the replicas, after staging their separate states if the Trainer may save at this step.

        A checkpoint of this step gets the merged model, but resumes from the separate ones. So training that was
        stopped and resumed equals training that was never stopped.
        """
        args = self._trainer.args
        step = self._trainer.state.global_step
        may_save = (args.save_strategy != "no" or self._trainer.control.should_save) and not args.save_only_model

        # Several events may call this at one step. Only the first call still has the separate states.
        if may_save and self._staged_at != step:
            try:
                self._stage()
            except Exception:
                self._finish()  # A full disk on this machine must not cost the job its last round.
                raise
            self._staged_at = step

        self._finish()

    def _finish(self) -> None:
        """Flush the deferred collectives, and run the last round if the replicas have trained since they were merged.

        Finishing is a collective, and separate Trainers reach it by different numbers of events, so it must happen only
        once per step.
        """
        self._flush()
        if self.run.is_unfinished:
            self._run_last_round()

    def _run_last_round(self) -> None:
        """Finish the run, and tell it whether a callback or the script has stopped the training.

        The Trainer also sets `should_training_stop` itself, at its last step and if its data has run out. Those cases
        do not count.
        """
        state = self._trainer.state
        is_at_own_end = self._data is None and state.global_step >= state.max_steps
        is_asked = self._trainer.control.should_training_stop and not (is_at_own_end or self._is_epoch_empty)
        (self._report or self.run).finish(bool(is_asked))

    def _before_save(self) -> None:
        """Write the state of local steps into the Trainer's checkpoint, after merging the replicas if training stops.

        If a peer is lost meanwhile, it only logs a warning, so that the Trainer still saves this machine's model.
        """
        self._flush()

        try:
            # An evaluation, or a callback after ours, may have asked for the stop. Within a step, its end will finish.
            if self._trainer.control.should_training_stop and not self._is_in_step:
                self._finish_resumably()
            super()._before_save()
            if self._report is not None:
                self._report.after_save()
        except PeerLostError as error:
            # This machine may have been pre-empted. `enable_jit_checkpoint` has created the directory by now, and
            # the next start would fail on it if it had no model.
            self._saved = self._trainer_run.checkpoint_dir
            log.warning("%s gets only this machine's model, without the state of local steps: %s", self._saved, error)

    def _stage_checkpoint(self) -> None:
        """Stage this process's files, unless `_finish_resumably` has staged them at this step.

        In a process group that spans the replicas, it then waits for all of them.
        """
        if self._staged_at == self._trainer.state.global_step:
            return
        self._stage()
        if self.run.local.group_spans_replicas:
            self.run.local.kvstore.barrier()  # Unlike the process group's barrier, it survives a slow download.

    def _add_metrics(self, logs: dict[str, float]) -> None:
        """Add the communication metrics to `logs`. For the final summary, finish first and correct its figures."""
        if "train_loss" in logs:  # The final summary includes the last round.
            self._finish()
            if self._data is not None:
                self._data.correct_summary(logs)
            if self._report is not None:
                self._report.complete_summary(logs)
        super()._add_metrics(logs)

    def _flush(self) -> None:
        """Run the collectives that `DeferredCollectives` has postponed, if any."""
        if self._collectives is not None:
            self._collectives.flush()
