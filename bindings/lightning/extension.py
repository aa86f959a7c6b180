"""`LocalStepsExtension`: what a Trainer does for local steps at each of its events, during one call of `fit`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from kvstore.bindings.frameworks.local_run import LocalRun
from kvstore.bindings.lightning import internals
from kvstore.bindings.lightning.base import TrainerExtension
from kvstore.bindings.lightning.framework import Fit
from kvstore.bindings.lightning.packages import is_instance
from kvstore.bindings.lightning.progress import JobProgress
from kvstore.bindings.torch.checkpoint.gather import equalize

if TYPE_CHECKING:
    from lightning.pytorch import LightningModule, Trainer

_AVERAGING_CALLBACKS = ("StochasticWeightAveraging", "WeightAveraging")
"""The names of Lightning's callbacks that replace the weights by their average when training ends."""


class LocalStepsExtension(TrainerExtension):
    """Makes one call of `Trainer.fit` follow the job's steps, and end with one model on all processes.

    Lightning has no single event for its last step. So each event that may precede the last validation or checkpoint
    merges the replicas if training is ending, and the first of them runs the last round.

    Attributes:
        run: The run of local steps.
    """

    def __init__(
        self, trainer: Trainer, module: LightningModule, run: LocalRun, fit: Fit, is_at_jobs_step: bool
    ) -> None:
        """Move Lightning's counters to the job's, and patch its saving and its SIGTERM broadcast for this `fit`.

        `is_at_jobs_step` says whether Lightning's own count agrees with the job's. Every process calls it.
        """
        self.run = run
        self._trainer = trainer

        # The job's count drives Lightning, unless both agree and the data is not shared.
        self._progress = JobProgress(trainer, run, fit.patches)
        if fit.shares_data or not is_at_jobs_step:
            self._progress.begin_at_jobs_count()
            run.mark_unfinished()  # A worker that joins at the very end gets the final model from `finish`.
        else:
            self._progress.keep_lightnings_count()
            if run.uneven_settings:
                self._progress.take_over()

        # No hook of ours runs between EarlyStopping and ModelCheckpoint.
        internals.before_collective_save(fit.patches, trainer, self.finish_if_stopping)
        internals.broadcast_sigterm_only_if(fit.patches, trainer, lambda: run.local.steps + 1 == run.local.next_round)
        super().__init__(trainer, module, run)

    def begin_epoch(self) -> None:
        """Restore the validation interval, and let Lightning's estimates follow the job."""
        self._progress.before_epoch()

    def begin_batch(self, trainer: Trainer, loaded: dict[str, Any] | None) -> None:
        """Restore a checkpoint as the base class does, and then begin the run's step."""
        super().begin_batch(trainer, loaded)
        if loaded is not None:
            self._progress.after_restore()
        self.run.begin_step()

    def after_step(self) -> None:
        """Update Lightning's counters from the job's, after `handle.step`."""
        self.run.after_step()
        self._progress.after_step()

    def after_batch(self, batch_idx: int) -> None:
        """Follow another machine's stop, and merge the replicas if training ends with this batch."""
        trainer = self._trainer
        self.run.mark_unfinished()  # Buffers change without an optimizer step too.
        trainer.should_stop |= self.run.local.should_stop

        # With shared data, the number of batches is only an estimate.
        has_own_length = self.run.loader is None
        last_batch = trainer.is_last_batch or (has_own_length and batch_idx + 1 == trainer.num_training_batches)
        if 0 <= trainer.max_steps <= trainer.global_step or (last_batch and self._is_last_epoch()):
            self.finish()
        self.finish_if_stopping()

    def end_epoch(self) -> None:
        """Merge the replicas after the last epoch. Some iterators do not know in advance which batch is their last."""
        if self._is_last_epoch():
            self.finish()

    def finish_if_stopping(self) -> None:
        """Merge the replicas if `trainer.should_stop` is set, and `min_epochs` and `min_steps` allow the stop."""
        trainer = self._trainer
        has_min_epochs = trainer.current_epoch >= (trainer.min_epochs or 0)
        may_stop = has_min_epochs and trainer.global_step >= (trainer.min_steps or 0)
        if trainer.should_stop and may_stop:
            self.finish()

    def finish(self) -> None:
        """Run the last round, if the replicas have trained since they were merged."""
        if self.run.is_unfinished:
            self.run.finish()
            self._progress.after_finish()

    def equalize_averages(self, module: LightningModule) -> None:
        """Give all processes one model again, after callbacks for SWA or EMA have given each replica its own average.

        The processes of the Trainer's group are always equalized. Separate replicas run one more round only if an
        averaging callback is present.
        """
        trainer = self._trainer
        local = self.run.local
        if trainer.world_size > 1:
            equalize(module, trainer.strategy.root_device, local.excluded.values())

        has_averaging = any(is_instance(callback, *_AVERAGING_CALLBACKS) for callback in trainer.callbacks)
        if has_averaging and self.run.has_separate_replicas:
            device = module.device
            module.to(trainer.strategy.root_device)  # Lightning has moved it to the CPU.
            local.set_weights()
            local.finish()
            module.to(device)

    def _is_last_epoch(self) -> bool:
        """Return whether the current epoch is the last of `max_epochs`. Without such a limit, it is False."""
        max_epochs = self._trainer.max_epochs
        return max_epochs is not None and bool(0 <= max_epochs <= self._trainer.current_epoch + 1)
