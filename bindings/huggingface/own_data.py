"""`share_data=False` under the Trainer: continues its own loader at the job's step.

The Trainer skips the trained batches only for a checkpoint of its own, and counts them before the job is known.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator
from typing import Any

from kvstore.bindings.huggingface.internals import TrainerRun, begin_epoch, run_epoch_from

log = logging.getLogger("kvstore")


def continue_data_at(run: TrainerRun, step: int) -> None:
    """Have the Trainer read on as after `resume_from_checkpoint` of this step. Call it before the first epoch."""
    if not run.around_epoch(_Epochs(run.trainer, step).run) and not run.trainer.args.ignore_data_skip:
        log.warning(
            "the job continues at step %d, but this Trainer reads its data from step %d, so it repeats some samples "
            "and misses others: upgrade transformers to 5.3 or later, or use resume_from_checkpoint on all machines",
            step,
            run.trainer.state.global_step,
        )


class _Epochs:
    """Runs the epochs that follow a step, in place of those that the Trainer's loop counts."""

    def __init__(self, trainer: Any, step: int) -> None:
        self._trainer = trainer
        self._steps_to_skip = step
        self._epoch = 0

    def run(self, method: Callable[..., None], *, epoch: int, **arguments: Any) -> None:
        trainer = self._trainer
        epochs = self._trainer.state.num_train_epochs
        self._run_next(method, **arguments)
        # After a checkpoint that was ahead of the job, the Trainer's loop has too few epochs left.
        while epoch == epochs - 1 and self._epoch < epochs and not trainer.control.should_training_stop:
            begin_epoch(trainer)
            self._run_next(method, **arguments)

    def _run_next(self, method: Callable[..., None], **arguments: Any) -> None:
        from transformers.trainer_utils import has_length

        args = self._trainer.args
        loader = arguments["train_dataloader"]
        epochs, steps = divmod(self._steps_to_skip, arguments["num_update_steps_per_epoch"])
        self._epoch += epochs
        self._steps_to_skip = 0
        if args.ignore_data_skip:
            steps = 0
        elif steps and not has_length(loader):
            arguments["train_dataloader"] = self._rest_of_stream(loader, steps)
            steps = 0
        run_epoch_from(self._trainer, method, self._epoch, steps * args.gradient_accumulation_steps, arguments)
        self._epoch += 1

    def _rest_of_stream(self, loader: Any, steps: int) -> Iterator[Any]:
        """Skip so many steps over several passes. The Trainer's own skipping would end the training after one."""
        accumulation = self._trainer.args.gradient_accumulation_steps
        while True:
            if hasattr(loader, "set_epoch"):
                loader.set_epoch(self._epoch)
            count = 0
            for count, batch in enumerate(loader, 1):
                if count > steps * accumulation:
                    yield batch
            if count == 0 or count > steps * accumulation:
                return
            steps -= math.ceil(count / accumulation)
            self._epoch += 1
