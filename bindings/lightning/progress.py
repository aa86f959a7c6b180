"""Keeps Lightning's step, epoch, intervals and learning-rate schedulers at those of the job."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TYPE_CHECKING

from torch.optim.lr_scheduler import LRScheduler

from kvstore.bindings.frameworks.local_run import LocalRun
from kvstore.bindings.frameworks.patches import Interval, Patches
from kvstore.bindings.lightning import internals
from kvstore.bindings.lightning.packages import is_instance
from kvstore.bindings.torch.checkpoint.registered import is_schedule
from kvstore.bindings.torch.local_steps.data.shared_loader import SharedLoader
from kvstore.checkpoint.start import Origin
from kvstore.errors import ConfigError

if TYPE_CHECKING:
    from lightning.pytorch import Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.utilities.types import LRSchedulerConfig

_OBSERVED_STEPS = 2
"""A scheduler that advances in this many first steps is taken to step in every batch."""


class JobProgress:
    """Keeps one Trainer's step, epoch and schedulers at those of the job, during one run.

    Lightning keeps its own count until `take_over` is called, or until the job's step jumps. From then on, the counters
    are overwritten after each step.

    The job's epoch is that of the shared loader. Without one, an epoch has as many steps as a pass over Lightning's own
    loader.
    """

    def __init__(self, trainer: Trainer, run: LocalRun, patches: Patches) -> None:
        """Tell the job at which steps Lightning saves or validates, and patch the Trainer for shared data.

        The Trainer's step and epoch are not changed yet.
        """
        self._trainer = trainer
        self._run = run
        self._local = run.local
        self._loader = loader = run.loader
        self._batch_steps = batch_steps(trainer)
        self._is_in_charge = False
        """Whether the job's count overwrites Lightning's. `take_over` sets it for the rest of the run."""
        self._last_step = run.local.steps
        self._first_step = 0
        """The step at which the job's count was 0. A second `fit` of one Trainer continues Lightning's count."""
        self._accumulation: int = trainer.accumulate_grad_batches
        self._positions: dict[LRScheduler, Callable[[], int]] = {}
        """For each scheduler that the job sets, a function that returns the steps it should have taken."""
        self._manual_positions: dict[LRScheduler, list[int]] = {}
        """For each scheduler that the script steps itself, its position before and after each of the first steps."""

        # Keep stragglers from skipping the steps at which Lightning saves or validates.
        if loader is not None and loader.divides_accumulation:
            _align_intervals_with_data(patches, trainer, run, loader)
        else:
            for interval in _fixed_intervals(trainer, self._batch_steps):
                run.handle.visit_multiples(interval)

        self._val_check_batch = trainer.val_check_batch
        self._moves_max_steps = loader is not None and loader.ends_by_data and trainer.max_steps >= 0
        if self._moves_max_steps:
            patches.callback(internals.set_max_steps, trainer, trainer.max_steps)

        self._patches = patches
        self._has_jobs_estimates = False
        if loader is not None and loader.ends_by_data:
            # The schedulers' positions count one machine's steps, and a lambda may read the estimates whenever it is
            # called.
            for config in trainer.lr_scheduler_configs:
                if is_schedule(config.scheduler):
                    internals.keep_estimates_for(patches, trainer, config.scheduler)

    def keep_lightnings_count(self) -> None:
        """Begin the run at Lightning's own step and epoch, by recording the offset of its step from the job's.

        The Trainer is not changed.
        """
        self._first_step = self._trainer.global_step // self._batch_steps - self._local.steps

    def begin_at_jobs_count(self) -> None:
        """Begin the run at the job's step and epoch, whatever Lightning has restored.

        Without shared data, a resumed run skips the batches of its epoch that precede that step.
        """
        self.take_over()
        internals.forget_restart(self._trainer)
        internals.set_step(self._trainer, self._step, self._batch_steps, self._accumulation, is_in_batch=False)
        self._follow_last_step()
        internals.set_epoch(self._trainer, self._epoch(), is_in_epoch=False)

        # A joiner has trained none of its batches, and its first step may not count.
        steps_into_epoch = self._step % (steps_per_epoch(self._trainer) or math.inf)
        if self._loader is None and steps_into_epoch and self._run.origin is not Origin.RUNNING_JOB:
            internals.skip_first_batches(self._patches, self._trainer, int(steps_into_epoch) * self._accumulation)

    def take_over(self) -> None:
        """Let the job's count drive the Trainer from now on, and set the schedulers to the job's position.

        Raises ConfigError if training ends by `max_epochs`, but the loader has no length from which to derive the
        epoch.
        """
        trainer = self._trainer
        if self._loader is None and trainer.max_epochs >= 0 and steps_per_epoch(trainer) is None:
            raise ConfigError(
                f"this worker continues at the job's step {self._step}, but the train loader has no length, so it "
                "cannot tell the job's epoch: use max_steps instead of max_epochs"
            )

        self._is_in_charge = True
        for config in trainer.lr_scheduler_configs:
            if (position := self._position_of(config)) is not None:
                self._positions[config.scheduler] = position
        self._set_schedulers()

    def after_step(self) -> None:
        """Copy the job's step and epoch into the Trainer, if the job is in charge or its step has just jumped.

        It also sets the schedulers, and ends Lightning's epoch if the job's has ended. Call it in `on_train_batch_end`,
        after `handle.step`.
        """
        trainer = self._trainer
        has_jumped = self._local.steps != self._last_step + 1
        self._last_step = self._local.steps
        if has_jumped and not self._is_in_charge:
            self.take_over()
        if not self._is_in_charge:
            return

        internals.set_step(trainer, self._step, self._batch_steps, self._accumulation, is_in_batch=True)
        self._follow_last_step()
        self._set_schedulers()  # Loggers and checkpoints read the rate before the next optimizer step.

        # The job has entered a later epoch. End Lightning's current one, which then adds 1 to its count.
        if self._epoch() > trainer.current_epoch:
            internals.set_epoch(trainer, self._epoch() - 1, is_in_epoch=True)
            internals.end_epoch(trainer)
            if trainer.check_val_every_n_epoch is not None and trainer.val_check_batch is not None:
                # Validate now, although Lightning has counted fewer batches.
                internals.validate_every(trainer, math.inf)
        self._check_manual_schedulers()

    def before_epoch(self) -> None:
        """Restore the validation interval, and with shared data and `max_epochs` install the job's estimates once."""
        if self._is_in_charge:
            internals.validate_every(self._trainer, self._val_check_batch)
        if self._loader is not None and self._trainer.max_epochs > 0 and not self._has_jobs_estimates:
            self._show_jobs_estimates(self._loader)

    def _show_jobs_estimates(self, loader: SharedLoader) -> None:
        """Make `estimated_stepping_batches` and `num_training_batches` follow the job's last step.

        They then count as `global_step` does. With `max_steps` this is not needed, because Lightning's estimate follows
        `_follow_last_step`.

        Do not call it before the first epoch: a table that the script builds from the estimates would be too short once
        a machine leaves.
        """
        trainer = self._trainer
        self._has_jobs_estimates = True
        internals.set_estimates(
            self._patches,
            trainer,
            steps=lambda: loader.total_steps,
            batches=lambda: math.ceil(loader.total_steps * trainer.accumulate_grad_batches / trainer.max_epochs),
        )

    def after_finish(self) -> None:
        """Update `global_step` if the last round has moved the job's step.

        That happens under `balance`, or in a worker that came too late for the round.
        """
        if self._local.steps != self._last_step:
            self._last_step = self._local.steps
            internals.set_global_step(self._trainer, self._step * self._batch_steps)

    def after_restore(self) -> None:
        """Accept the job's step after a checkpoint was restored in the middle of the run, so that it is no jump."""
        self._last_step = self._local.steps

    def _follow_last_step(self) -> None:
        """Set the Trainer's `max_steps` to the job's last step, if `max_steps` measures one machine's data."""
        if self._moves_max_steps and self._loader is not None:
            internals.set_max_steps(self._trainer, self._loader.total_steps * self._batch_steps)

    @property
    def _step(self) -> int:
        """The job's step, offset by the steps of this Trainer's earlier `fit` calls."""
        return self._first_step + self._local.steps

    def _epoch(self) -> int:
        """Return the number of whole epochs that the job has trained. It is `max_epochs` only at the job's end.

        With shared data it comes from the loader's epoch. Otherwise it is the step divided by `steps_per_epoch`, or the
        Trainer's own epoch if its loader has no length.
        """
        max_epochs: int = self._trainer.max_epochs
        if self._loader is None:
            length = steps_per_epoch(self._trainer)
            epoch = self._trainer.current_epoch if length is None else self._step // length
            return epoch if max_epochs < 0 else min(epoch, max_epochs)

        # With shared data, the last epoch ends only with the job's last step.
        if max_epochs < 0:
            return math.floor(self._loader.epoch)
        if self._local.steps >= self._loader.total_steps:
            return max_epochs
        return min(math.floor(self._loader.epoch), max_epochs - 1)

    def _position_of(self, config: LRSchedulerConfig) -> Callable[[], int] | None:
        """Return a function that gives the number of steps that the scheduler of `config` should have taken.

        Returns None if that is unknown: the scheduler does not follow the step count, or the script steps it manually.
        """
        trainer = self._trainer
        loader = self._loader

        # A job that ends with its data has no fixed number of steps, so schedules are stretched to its progress.
        stretches = loader is not None and loader.ends_by_data
        if not is_schedule(config.scheduler):
            return None

        if config.interval == "step":
            if loader is not None and stretches:
                # `max_steps`, and so Lightning's estimate, counts each optimizer of a batch.
                steps = loader.initial_steps if self._moves_max_steps else trainer.estimated_stepping_batches
                stretched = loader.position_in(steps)
                return lambda: stretched() // config.frequency
            return lambda: self._step // config.frequency

        if trainer.lightning_module.automatic_optimization:
            return lambda: self._epoch() // config.frequency

        # 'epoch' is the default interval, so it does not say when the script steps the scheduler.
        if stretches and self._local.num_slots > 1:
            self._manual_positions[config.scheduler] = [config.scheduler.last_epoch]
        return None

    def _check_manual_schedulers(self) -> None:
        """Raise ConfigError if the script has stepped a scheduler in each of its first steps within an epoch.

        Such a schedule counts one machine's steps, of which the job takes only a part.
        """
        for scheduler, positions in self._manual_positions.items():
            if len(positions) <= _OBSERVED_STEPS and not self._trainer.is_last_batch:
                positions.append(scheduler.last_epoch)
                if len(set(positions)) > _OBSERVED_STEPS:
                    raise ConfigError(
                        f"the script steps its {type(scheduler).__name__} in every batch, so that schedule would not "
                        "end with the job: return it from configure_optimizers with 'interval': 'step'"
                    )

    def _set_schedulers(self) -> None:
        """Set each scheduler whose position is known to that position, and have `LocalSteps` keep it there."""
        for scheduler, position in self._positions.items():
            self._run.handle.schedules.drive(scheduler, position)


def batch_steps(trainer: Trainer) -> int:
    """Return how far `global_step` advances in one step of the job: the number of optimizers, and at least 1.

    In manual optimization, Lightning counts once for each optimizer.
    """
    return max(len(trainer.optimizers), 1)


def steps_per_epoch(trainer: Trainer) -> int | None:
    """Return the optimizer steps in a pass over Lightning's own loader, or None if that has no length."""
    if trainer.num_training_batches == math.inf:
        return None
    steps: int = math.ceil(trainer.num_training_batches / trainer.accumulate_grad_batches)
    return steps


def _fixed_intervals(trainer: Trainer, batch_steps: int) -> list[int]:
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


def _align_intervals_with_data(patches: Patches, trainer: Trainer, run: LocalRun, loader: SharedLoader) -> None:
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
