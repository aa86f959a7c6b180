"""Continues the Trainer's own data loader at the job's step, for `share_data=False`.

The Trainer skips the trained batches only for a checkpoint of its own, and counts them before the job is known.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Any

from kvstore.bindings.huggingface.internals import TrainerRun, begin_epoch, run_epoch_from
from kvstore.errors import NotSupportedError


def continue_data_at(run: TrainerRun, step: int) -> None:
    """Make the Trainer skip the data of the first `step` steps, as `resume_from_checkpoint` would.

    Call it before the first epoch. Raises NotSupportedError if this version of transformers does not allow it, unless
    `ignore_data_skip` is set.
    """
    if not run.around_epoch(_ResumedEpochRunner(run.trainer, step).run) and not run.trainer.args.ignore_data_skip:
        raise NotSupportedError(
            f"the job continues at step {step}, but this Trainer can only read its data from step "
            f"{run.trainer.state.global_step}, so it would repeat some samples and miss others: upgrade transformers "
            "to 5.3 or later, or set ignore_data_skip=True to read the data from its beginning"
        )


class _ResumedEpochRunner:
    """A wrapper of the Trainer's method for one epoch, which runs the epochs that follow a given step.

    It keeps its own epoch count, in place of the one in the Trainer's loop.
    """

    def __init__(self, trainer: Any, step: int) -> None:
        """Keep the Trainer and the number of steps to skip, and start the epoch count at 0."""
        self._trainer = trainer
        self._steps_to_skip = step
        self._epoch = 0

    def run(self, method: Callable[..., None], *, epoch: int, **arguments: Any) -> None:
        """Run the next epoch with the Trainer's `method`, and any remaining epochs if `epoch` is its loop's last."""
        trainer = self._trainer
        epochs = self._trainer.state.num_train_epochs
        self._run_next(method, **arguments)
        # After a checkpoint that was ahead of the job, the Trainer's loop has too few epochs left.
        while epoch == epochs - 1 and self._epoch < epochs and not trainer.control.should_training_stop:
            begin_epoch(trainer)
            self._run_next(method, **arguments)

    def _run_next(self, method: Callable[..., None], **arguments: Any) -> None:
        """Run one epoch with `method`, and advance the epoch count.

        The first call skips the epochs and batches that precede the job's step. With `ignore_data_skip`, it skips only
        whole epochs.
        """
        from transformers.trainer_utils import has_length

        args = self._trainer.args
        loader = arguments["train_dataloader"]

        # Only the first call has steps to skip. A stream has no length, so its batches are skipped by reading them.
        skipped_epochs, steps = divmod(self._steps_to_skip, arguments["num_update_steps_per_epoch"])
        self._epoch += skipped_epochs
        self._steps_to_skip = 0
        if args.ignore_data_skip:
            steps = 0
        elif steps and not has_length(loader):
            arguments["train_dataloader"] = self._rest_of_stream(loader, steps)
            steps = 0

        run_epoch_from(self._trainer, method, self._epoch, steps * args.gradient_accumulation_steps, arguments)
        self._epoch += 1

    def _rest_of_stream(self, loader: Any, steps: int) -> Iterator[Any]:
        """Yield the rest of an epoch of `loader`, after skipping the batches of `steps` optimizer steps.

        The skipping may take several passes, each of which advances the epoch count. The Trainer's own skipping would
        end the training after one pass.
        """
        accumulation = self._trainer.args.gradient_accumulation_steps
        while True:
            if hasattr(loader, "set_epoch"):
                loader.set_epoch(self._epoch)
            count = 0
            for count, batch in enumerate(loader, 1):
                if count > steps * accumulation:
                    yield batch

            # Stop if the stream is empty or this pass has yielded batches. Otherwise skip the remaining steps in the
            # next pass.
            if count == 0 or count > steps * accumulation:
                return
            steps -= math.ceil(count / accumulation)
            self._epoch += 1
