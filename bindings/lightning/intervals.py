"""The steps of the job at which Lightning logs, validates and saves."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TYPE_CHECKING

from kvstore.bindings.frameworks.intervals import Interval
from kvstore.bindings.frameworks.local_run import LocalRun
from kvstore.bindings.frameworks.patches import Patches
from kvstore.bindings.lightning import internals
from kvstore.bindings.lightning.packages import is_instance
from kvstore.bindings.torch.local_steps.data.shared_loader import SharedLoader

if TYPE_CHECKING:
    from lightning.pytorch import Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint


def fixed_intervals(trainer: Trainer, batch_steps: int) -> list[int]:
    """Return the intervals, in steps of the job, at which Lightning saves or validates.

    They come from each `ModelCheckpoint` with `every_n_train_steps`, and from an integer `val_check_interval` if
    `check_val_every_n_epoch` is None. Each is divided by its greatest common divisor with its counter's advance per
    step.

    `batch_steps` is how far `global_step` advances in one step of the job.
    """
    # Each pair is an interval, and how far its counter advances in a step.
    counts = [(steps, batch_steps) for _, steps in _checkpoint_intervals(trainer)]
    if trainer.check_val_every_n_epoch is None and isinstance(trainer.val_check_interval, int):
        counts.append((trainer.val_check_interval, trainer.accumulate_grad_batches))

    # A counter that advances by `per_step` is a multiple of `interval` once in this many steps.
    return [interval // math.gcd(interval, per_step) for interval, per_step in counts if interval]


def align_intervals_with_data(patches: Patches, trainer: Trainer, run: LocalRun, loader: SharedLoader) -> None:
    """Have Lightning save, log and validate after the same shares of the data as it would on one machine.

    This is for a job that divides the accumulation, whose steps vary in size. The Trainer's intervals are replaced
    until `patches` is closed.
    """

    def remainder_of(steps: int, is_common: bool) -> Callable[[int], int]:
        """Return a function of the job's step that gives 0 if an interval of `steps` ends there, and 1 otherwise.

        With `is_common`, no straggler skips such a step.
        """
        # In a job that takes all of the script's steps, they count as they do on one machine.
        if not loader.ends_by_data:
            if is_common:
                run.handle.visit_multiples(steps)
            return lambda step: step % steps

        share = loader.share_of(steps)
        loader.count_intervals(share, is_common)
        return lambda step: int(not loader.ends_interval(step, share))

    for callback, steps in _checkpoint_intervals(trainer):
        internals.save_every(patches, callback, Interval(steps, remainder_of(steps, is_common=True)))
    if steps := trainer.log_every_n_steps:
        internals.log_every(patches, trainer, Interval(steps, remainder_of(steps, is_common=False)))

    # Validation counts batches, so it is due only after a step's last batch.
    if isinstance(batches := trainer.val_check_interval, int):
        step_remainder = remainder_of(math.ceil(batches / trainer.accumulate_grad_batches), is_common=True)
        patches.callback(internals.validate_every, trainer, batches)
        internals.validate_every(
            trainer, Interval(batches, lambda _: internals.is_accumulating(trainer) or step_remainder(run.local.steps))
        )


def _checkpoint_intervals(trainer: Trainer) -> list[tuple[ModelCheckpoint, int]]:
    """Return each `ModelCheckpoint` that saves by steps, paired with its `every_n_train_steps`."""
    savers = [callback for callback in trainer.callbacks if is_instance(callback, "ModelCheckpoint")]
    return [(saver, steps) for saver in savers if (steps := internals.steps_between_checkpoints(saver))]
