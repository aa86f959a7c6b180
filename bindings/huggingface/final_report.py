"""`FinalReport`: makes a Trainer's final report describe the job's model, although each worker has its own Trainer."""

from __future__ import annotations

import math
from typing import Any

import msgspec

from kvstore.bindings.frameworks.local_training import LocalTraining
from kvstore.bindings.huggingface.final_files import save_with_library
from kvstore.bindings.huggingface.internals import TrainerRun, track_loss_sum
from kvstore.bindings.huggingface.state import own_counters

BEST_MODEL = "best-model"
"""The folder for the adopted best model, in the output directory.

It is not named `checkpoint-*`, because tools take every such folder for a step from which they can resume.
"""


class _WorkerFigures(msgspec.Struct):
    """The figures that a worker sends to the others with `finish`. JSON turns a non-finite number into None.

    Attributes:
        counters: The worker's `own_counters`.
        samples: The number of samples that it has trained on in this run.
        has_stale_evaluation: Whether it has evaluated its own unmerged weights since its last step.
    """

    counters: dict[str, int | float]
    samples: int
    mean_loss: float | None
    has_stale_evaluation: bool
    loaded_best: tuple[float | None, int | None] | None
    """The metric and the step of the best model, with `load_best_model_at_end`."""


class FinalReport:
    """Corrects a Trainer's final summary, evaluation and best model, so that they describe the whole job.

    All processes of a replica must make the same calls.

    Attributes:
        added: The other workers' part of the counters in the Trainer's state.
    """

    def __init__(self, run: TrainerRun, cycle: LocalTraining) -> None:
        """Start tracking the sum of the Trainer's losses, and hook the moment before it loads its best model."""
        self.added: dict[str, float] = {}
        self._run = run
        self._trainer = run.trainer
        self._cycle = cycle
        self._steps = 0
        self._loss_sum = track_loss_sum(run)
        run.before_best_model(self._conclude)
        self._notes: dict[int, _WorkerFigures] = {}
        """Each worker's figures from the last `finish`, by replica index. It is empty before that."""

        # What has happened since the last step: an evaluation of this replica's own weights, an evaluation of the
        # merged model, and a checkpoint of the merged model.
        self._evaluated_own = self._evaluated_merged = self._saved_merged = False

    def after_step(self) -> None:
        """Count a trained step, after which earlier evaluations and saves no longer describe the current weights."""
        self._steps += 1
        self._evaluated_own = self._evaluated_merged = self._saved_merged = False

    def after_evaluation(self) -> None:
        """Record whether the evaluation has seen this replica's own weights or the merged model."""
        self._evaluated_own = self._cycle.unfinished
        self._evaluated_merged = not self._cycle.unfinished

    def after_save(self) -> None:
        """Record whether the checkpoint that was just saved holds the merged model."""
        self._saved_merged = not self._cycle.unfinished

    def finish(self, is_asked: bool) -> None:
        """Merge the replicas by a last round with `LocalTraining.finish`, and keep all workers' figures from it.

        `is_asked` says whether a callback or the script has asked to stop. The Trainer's state is corrected later, by
        `complete_summary`.
        """
        self._cycle.finish(is_asked, msgspec.to_builtins(self._own_note()))
        # A worker with another loop than the Trainer's sends no note.
        self._notes = {
            worker: msgspec.convert(note, _WorkerFigures) for worker, note in self._cycle.notes.items() if note
        }

    def complete_summary(self, logs: dict[str, Any]) -> None:
        """Add the other workers' counters to the state and `logs`, and make `train_loss` the mean over all workers.

        It first moves the Trainer to the job's last step, and evaluates again if an evaluation is stale. The counters
        and the loss are corrected only once, and only if other workers have sent figures.

        The mean is weighted by samples. Call this after `finish`, before the Trainer logs its summary.
        """
        state = self._trainer.state
        self._conclude()

        # A filled `added` means that an earlier call has corrected the summary.
        other_notes = [note for worker, note in self._notes.items() if worker != self._cycle.local.replica]
        if not other_notes or self.added:
            return

        self.added = {name: sum(note.counters[name] for note in other_notes) for name in other_notes[0].counters}
        state.total_flos += self.added["total_flos"]
        state.num_input_tokens_seen += self.added["num_input_tokens_seen"]
        logs["total_flos"] = state.total_flos

        losses = [(note.mean_loss, note.samples) for note in self._notes.values() if note.mean_loss is not None]
        if losses and math.isfinite(logs["train_loss"]):
            logs["train_loss"] = sum(loss * count for loss, count in losses) / sum(count for _, count in losses)

    def adopt_best(self) -> None:
        """Take over the first worker's best metric and step, and save the model to the folder `BEST_MODEL`.

        If the first worker has no best model, this worker's best metric, step and checkpoint are cleared instead.

        Call this once this worker has the first worker's best model, which is in none of its own checkpoints. It does
        nothing on the first worker, or without `load_best_model_at_end`.
        """
        first_worker = next(iter(self._notes), self._cycle.local.replica)
        if first_worker == self._cycle.local.replica or not self._trainer.args.load_best_model_at_end:
            return

        state = self._trainer.state
        best = self._notes[first_worker].loaded_best
        if best is None:
            state.best_metric = state.best_global_step = state.best_model_checkpoint = None
            return

        state.best_metric, state.best_global_step = best
        state.best_model_checkpoint = str(self._run.output_dir / BEST_MODEL)
        save_with_library(self._cycle.handle.final_model, self._trainer, state.best_model_checkpoint)

    def _conclude(self) -> None:
        """Move the Trainer to the job's last step and epoch, and evaluate again if any worker's evaluation is stale.

        Call this while the Trainer has the merged model. A second call changes nothing.
        """
        state = self._trainer.state
        saved_as_best = self._saved_merged and state.best_global_step == state.global_step
        self._run.skip_to(self._cycle.local.steps)  # The others have kept training after this worker stopped.
        if self._cycle.loader is not None:
            state.epoch = self._cycle.loader.epoch
        if any(note.has_stale_evaluation for note in self._notes.values()):
            self._evaluate_merged(saved_as_best)

    def _evaluate_merged(self, saved_as_best: bool) -> None:
        """Evaluate the merged model, unless that has been done or evaluation is off.

        The evaluation that stopped the job has seen one replica's weights, which the last round has replaced. With
        `saved_as_best`, the new result also becomes the best metric.
        """
        args = self._trainer.args
        if self._evaluated_merged or args.eval_strategy == "no":
            return

        metrics = self._trainer.evaluate(ignore_keys=self._run.ignore_keys_for_eval)
        if saved_as_best:
            self._trainer.state.best_metric = metrics["eval_" + args.metric_for_best_model.removeprefix("eval_")]

    def _own_note(self) -> _WorkerFigures:
        """Return this worker's figures for the exchange in `finish`, without communication.

        The samples are its steps in this run times the replica's batch size. The mean loss is over these steps, and
        None if there were none.
        """
        args = self._trainer.args
        state = self._trainer.state
        mean_loss = loaded_best = None
        if self._steps:
            mean_loss = self._loss_sum() / self._steps
        if args.load_best_model_at_end and state.best_model_checkpoint is not None:
            loaded_best = float(state.best_metric), state.best_global_step

        return _WorkerFigures(
            counters=own_counters(self._trainer, self.added),
            samples=self._steps * args.train_batch_size * args.gradient_accumulation_steps * args.world_size,
            mean_loss=mean_loss,
            has_stale_evaluation=self._evaluated_own,
            loaded_best=loaded_best,
        )
