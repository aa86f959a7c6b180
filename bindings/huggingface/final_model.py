"""The Trainer's final model: a report that describes the whole job, and the files for `gradkv export`.

Each worker has its own Trainer, whose summary, last evaluation and best model would describe only that worker. The
files are saved without calling any method that the script has overridden.
"""

from __future__ import annotations

import math
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from kvstore.bindings.frameworks.local_run import LocalRun
from kvstore.bindings.frameworks.wrappers import unwrapped
from kvstore.bindings.huggingface.framework import own_counters
from kvstore.bindings.huggingface.internals import TrainerRun, save_without_upload, track_loss_sum
from kvstore.bindings.huggingface.known_trainers import SAVE, SAVE_METHODS
from kvstore.bindings.torch.local_steps.checkpoint.final_model import FinalModelUploader
from kvstore.bindings.torch.local_steps.checkpoint.overrides import is_overridden, library_method

if TYPE_CHECKING:
    from transformers import Trainer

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
    """

    def __init__(self, trainer_run: TrainerRun, run: LocalRun, added: dict[str, float]) -> None:
        """Start tracking the sum of the Trainer's losses, and hook the moment before it loads its best model.

        `added` is empty. `complete_summary` fills it with the other workers' part of the Trainer's counters.
        """
        self._added = added
        self._trainer_run = trainer_run
        self._trainer = trainer_run.trainer
        self._run = run
        self._steps = 0
        self._loss_sum = track_loss_sum(trainer_run)
        trainer_run.before_best_model(self._conclude)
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
        self._evaluated_own = self._run.is_unfinished
        self._evaluated_merged = not self._run.is_unfinished

    def after_save(self) -> None:
        """Record whether the checkpoint that was just saved holds the merged model."""
        self._saved_merged = not self._run.is_unfinished

    def finish(self, is_asked: bool) -> None:
        """Merge the replicas by a last round with `LocalRun.finish`, and keep all workers' figures from it.

        `is_asked` says whether a callback or the script has asked to stop. The Trainer's state is corrected later, by
        `complete_summary`.
        """
        notes = self._run.finish(is_asked, msgspec.to_builtins(self._own_note()))
        # A worker with another loop than the Trainer's sends no note.
        self._notes = {worker: msgspec.convert(note, _WorkerFigures) for worker, note in notes.items() if note}

    def complete_summary(self, logs: dict[str, float]) -> None:
        """Add the other workers' counters to the state and `logs`, and make `train_loss` the mean over all workers.

        It first moves the Trainer to the job's last step, and evaluates again if an evaluation is stale. The counters
        and the loss are corrected only once, and only if other workers have sent figures.

        The mean is weighted by samples. Call this after `finish`, before the Trainer logs its summary.
        """
        state = self._trainer.state
        self._conclude()

        # A filled `_added` means that an earlier call has corrected the summary.
        other_notes = [note for worker, note in self._notes.items() if worker != self._run.local.replica]
        if not other_notes or self._added:
            return

        self._added |= {name: sum(note.counters[name] for note in other_notes) for name in other_notes[0].counters}
        state.total_flos += self._added["total_flos"]
        state.num_input_tokens_seen += self._added["num_input_tokens_seen"]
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
        first_worker = next(iter(self._notes), self._run.local.replica)
        if first_worker == self._run.local.replica or not self._trainer.args.load_best_model_at_end:
            return

        state = self._trainer.state
        best = self._notes[first_worker].loaded_best
        if best is None:
            state.best_metric = state.best_global_step = state.best_model_checkpoint = None
            return

        state.best_metric, state.best_global_step = best
        state.best_model_checkpoint = str(self._trainer_run.output_dir / BEST_MODEL)
        save_with_library(self._run.handle.final_model, self._trainer, state.best_model_checkpoint)

    def _conclude(self) -> None:
        """Move the Trainer to the job's last step and epoch, and evaluate again if any worker's evaluation is stale.

        Call this while the Trainer has the merged model. A second call changes nothing.
        """
        state = self._trainer.state
        saved_as_best = self._saved_merged and state.best_global_step == state.global_step
        self._trainer_run.skip_to(self._run.local.steps)  # The others have kept training after this worker stopped.
        if self._run.loader is not None:
            state.epoch = self._run.loader.epoch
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

        metrics = self._trainer.evaluate(ignore_keys=self._trainer_run.ignore_keys_for_eval)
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
            counters=own_counters(self._trainer, self._added),
            samples=self._steps * args.train_batch_size * args.gradient_accumulation_steps * args.world_size,
            mean_loss=mean_loss,
            has_stale_evaluation=self._evaluated_own,
            loaded_best=loaded_best,
        )


def follow_trainer(final_model: FinalModelUploader, trainer: Trainer) -> None:
    """Set up `final_model` to export this Trainer's files, but only its floor until `is_deferred` is cleared.

    The *floor* is the fallback export: the weights of the last round, and the configuration.
    """
    final_model.is_deferred = True
    final_model.framework_save = partial(_save_for_export, final_model, trainer)


def save_with_library(final_model: FinalModelUploader, trainer: Trainer, folder: str) -> None:
    """Write the Trainer's model to `folder` as `save_model` does, but without calling the script's overrides.

    If the script has any, the result is as close to that as the libraries' own methods can get.
    """
    # Prefer `save_model`, then the library's own save method, and lastly save the model and processor separately.
    if not _script_takes_part(trainer):
        save_without_upload(trainer, folder)
    elif not (trainer.is_fsdp_enabled or _script_saves_parts(trainer)) and (save := library_method(trainer, SAVE)):
        if trainer.args.should_save:
            save(folder)
    else:
        Path(folder).mkdir(parents=True, exist_ok=True)
        _save_parts(final_model, trainer, folder)


def _save_for_export(final_model: FinalModelUploader, trainer: Trainer, folder: str) -> str:
    """Write the files for `gradkv export` to `folder`, and return a description of their source for the user.

    Under FSDP, or for a model without `save_pretrained`, the model and the processor are saved separately. Otherwise
    `save_with_library` saves them, and `training_args.bin` is deleted, since it may contain the Hub's token.
    """
    # With sharded state dicts, `save_model` writes nothing. Of a plain module, it cannot write tied weights.
    if trainer.is_fsdp_enabled or library_method(unwrapped(trainer.model), "save_pretrained") is None:
        return _save_parts(final_model, trainer, folder)

    save_with_library(final_model, trainer, folder)
    Path(folder, "training_args.bin").unlink(missing_ok=True)  # It is a pickle, which may contain the Hub's token.
    if _script_takes_part(trainer):
        return "the files of the library's save, and not of the script's own save method"
    return "the files of trainer.save_model"


def _script_takes_part(trainer: Trainer) -> bool:
    """Return whether `save_model` would run a method that the script has overridden.

    Those are the Trainer's `SAVE_METHODS`, and `save_pretrained` of the model or its processor.
    """
    return any(is_overridden(trainer, name) for name in SAVE_METHODS) or _script_saves_parts(trainer)


def _script_saves_parts(trainer: Trainer) -> bool:
    """Return whether the script has overridden `save_pretrained` of the model or of its processor."""
    return any(is_overridden(part, "save_pretrained") for part in (unwrapped(trainer.model), _processor(trainer)))


def _save_parts(final_model: FinalModelUploader, trainer: Trainer, folder: str) -> str:
    """Save the model in `final_model`'s default way, and then the processor. Return the source's description."""
    source = final_model.save_by_default(folder, with_frozen=True)
    if save := library_method(_processor(trainer), "save_pretrained"):
        save(folder)
    return source


def _processor(trainer: Trainer) -> object:
    """Return the Trainer's tokenizer or processor, or else its data collator's tokenizer, or None."""
    return trainer.processing_class or getattr(trainer.data_collator, "tokenizer", None)
