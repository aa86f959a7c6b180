"""`share_data=True` under the Trainer: its batches, epochs, last step and schedule become those of the job.

The Trainer derives all of these from the length of its loader, before the job is known. So it gets a loader without a
length, which makes it train until a callback stops it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sized
from functools import lru_cache, partial
from typing import TYPE_CHECKING

from torch.utils.data import DataLoader, RandomSampler, SequentialSampler

from kvstore.bindings.accelerate.internals import unprepared_loader
from kvstore.bindings.accelerate.shared_data import check_shared_data
from kvstore.bindings.frameworks.local_run import LocalRun
from kvstore.bindings.frameworks.patches import Patches, calling_before, counted_from, require_version
from kvstore.bindings.huggingface import internals
from kvstore.bindings.huggingface.known_trainers import may_split
from kvstore.bindings.huggingface.prompts import prompt_loader
from kvstore.bindings.torch.checkpoint.registered import is_schedule
from kvstore.bindings.torch.local_steps.data.batches import InOrder
from kvstore.bindings.torch.local_steps.data.shared_loader import SharedLoader, loader_like
from kvstore.errors import ConfigError
from kvstore.wording import remedy, setting

if TYPE_CHECKING:
    from transformers import Trainer, TrainerControl

_OVERLAPPING_EPOCHS = 3
"""The number of epochs whose sample orders are cached."""


class SharedData:
    """Adapts one call of `Trainer.train` to the job's shared data. It also serves as the Trainer's loader.

    The Trainer sets up its loop before its first event, so this object exists before the job is joined. The binding
    calls `before_callbacks` at that event, `start` and `start_schedule` while the run starts, and `update` after each
    step.
    """

    loader: SharedLoader

    def __init__(self, trainer: Trainer, of_run: Patches, divides: bool | None) -> None:
        """Patch the Trainer to use this object as its loader. Call this before the training loop.

        Args:
            trainer: The Trainer whose `train` is about to run.
            of_run: Collects the patches that last for the whole run.
            divides: The setting `divide_accumulation`.

        Raises:
            ConfigError, ParameterError: The data cannot be shared.
        """
        args = trainer.args
        require_version("transformers", "4.56.2", "shared data")
        check_shared_data(trainer.accelerator)

        self._trainer = trainer
        self._of_run = of_run
        self._divides = divides

        # The run's length is given either in steps or in epochs. The other one stays None.
        self._steps: int | None = args.max_steps if args.max_steps > 0 else None
        self._epochs: float | None = args.num_train_epochs if self._steps is None else None
        if self._epochs is not None:
            _check_own_scheduler(trainer)
        if self._epochs is not None or divides:
            _check_single_scheduler(trainer)

        self._completed_epochs = 0
        self._has_prompts = False
        """Whether a batch holds the prompts of a whole step. The trainer then gets it once for each backward pass."""

        internals.around_event(of_run, trainer, "on_step_end", calling_before(self._correct_epoch))

        # These patches are for the Trainer's set-up only, so `before_callbacks` undoes them.
        self._patches = of_run.enter_context(Patches())
        internals.around_train_loader(self._patches, trainer, self._replace_loader)

        # The job knows the position in the data.
        internals.override_arguments(self._patches, trainer, ignore_data_skip=True)
        internals.replace_log_lines(self._patches, self._log_lines)

    def __iter__(self) -> Iterator[object]:
        """Iterate over the shared loader's batches. A batch of prompts is repeated for each accumulation step."""
        repeats = self._trainer.args.gradient_accumulation_steps if self._has_prompts else 1
        return (batch for batch in self.loader.batches() for _ in range(repeats))

    @property
    def _batches_per_step(self) -> int:
        """The loader's batches in one optimizer step: `gradient_accumulation_steps`, or 1 for prompts."""
        return 1 if self._has_prompts else int(self._trainer.args.gradient_accumulation_steps)

    def before_callbacks(self) -> None:
        """Undo the patches for the Trainer's setup, and give its state a provisional length of the run.

        Call this once the Trainer has set up its loop. Trackers are about to record its arguments, so they must be the
        user's again.
        """
        args = self._trainer.args
        state = self._trainer.state
        temporary_max_steps = args.max_steps
        self._patches.close()

        if self._epochs is not None:
            internals.keep_epoch_length(self._of_run, self._trainer, temporary_max_steps)
        if self._epochs is not None and isinstance(getattr(self._original, "dataset", None), Sized):
            # Until the job is known, callbacks see the length of the run without other workers.
            per_epoch = math.ceil(len(self._original) / (args.world_size * self._batches_per_step))
            state.max_steps = math.ceil(self._epochs * per_epoch)
            state.num_train_epochs = math.ceil(self._epochs)
            state.compute_steps(args, state.max_steps)

    def start(self, run: LocalRun) -> None:
        """Create `loader`, which divides the Trainer's dataset among the job's workers.

        Where the Trainer would shuffle with a seed, the job uses the same order. Raises the errors of
        `LocalSteps.share_data`.
        """
        args = self._trainer.args
        seed = args.seed if args.data_seed is None else args.data_seed
        divides = self._divides if self._has_prompts else _may_divide(self._trainer, self._original, self._divides)
        self.loader = run.share_data(
            self._original,
            epochs=self._epochs,
            steps=self._steps,
            accumulation_steps=self._batches_per_step,
            seed=seed,
            divide_batch=may_split(self._trainer, self._has_prompts, run.settings.divide_batch),
            divide_accumulation=divides,
        )
        self.dataset = self.loader.dataset
        run.report_surplus_machines(self.loader, args.max_steps)

        # If the Trainer would use a plain seeded shuffle, give the job that order for each epoch.
        sampler = self._original.sampler
        if type(sampler) is not RandomSampler or sampler.replacement or not isinstance(self.dataset, Sized):
            return
        samples = len(self.dataset)
        if len(sampler) == samples and not self._has_prompts and self._trainer.accelerator.use_seedable_sampler:
            order = partial(internals.shuffled_by_trainer, samples, seed)
            self.loader.set_framework_order(lru_cache(_OVERLAPPING_EPOCHS)(order))

    def start_schedule(self, run: LocalRun) -> None:
        """Make the Trainer's scheduler, intervals and accumulation follow the job's progress.

        In a run of epochs, the scheduler is replaced by one for the job's number of steps. The scheduler is also
        registered for checkpoints.

        Call this after any checkpoint has been restored.
        """
        trainer = self._trainer
        state = self._trainer.state
        if self.loader.divides_accumulation and not self._has_prompts:
            JobAccumulation(self._of_run, trainer, lambda: self.loader.accumulation_steps)

        # With this length, `warmup_steps` counts one machine's steps in a job that divides them. Otherwise it counts
        # optimizer steps, for as long as the job has the workers that began it.
        steps = self._steps or self.loader.initial_steps

        if self._epochs is not None:
            internals.replace_scheduler(trainer, steps)
        elif self.loader.ends_by_data:
            internals.keep_max_steps_for(self._of_run, trainer, trainer.lr_scheduler)
        run.register([trainer.lr_scheduler])
        if is_schedule(trainer.lr_scheduler):
            run.handle.schedules.drive(trainer.lr_scheduler, self.loader.position_in(steps))

        state.compute_steps(trainer.args, steps)
        self._completed_epochs = math.floor(self.loader.epoch)
        self.update(trainer.control)

    def _correct_epoch(self) -> None:
        """Correct `state.epoch` after a step. The Trainer has derived it from a length that this loader lacks."""
        state = self._trainer.state
        state.epoch = self.loader.epoch_at(state.global_step)

    def update(self, control: TrainerControl) -> None:
        """Copy the job's epoch and total steps into the Trainer's state, and end the Trainer's epoch with the job's.

        It also resizes the progress bar. An epoch is ended by setting `control.should_epoch_stop`.

        Call this after each step.
        """
        state = self._trainer.state
        state.epoch = self.loader.epoch
        state.max_steps = self.loader.total_steps
        if self._steps is not None:  # Scripts compare `global_step` with either value.
            self._trainer.args.max_steps = state.max_steps
        state.num_train_epochs = max(math.ceil(self._epochs or state.epoch), 1)
        internals.set_progress_bar_total(self._trainer, state.max_steps)

        if math.floor(state.epoch) > self._completed_epochs:
            self._completed_epochs = math.floor(state.epoch)
            control.should_epoch_stop = True

    def correct_summary(self, logs: dict[str, float]) -> None:
        """Recompute `train_samples_per_second` in the final logs, if the job has changed the steps' number or size.

        The Trainer derives its number of samples from whole steps, and from the `max_steps` that it was given in place
        of epochs.
        """
        if (self.loader.ends_by_data or self.loader.divides_accumulation) and "train_steps_per_second" in logs:
            args = self._trainer.args
            script_samples = args.train_batch_size * args.gradient_accumulation_steps * args.world_size
            samples_per_step = script_samples * self.loader.mean_share_of_step
            logs["train_samples_per_second"] = round(logs["train_steps_per_second"] * samples_per_step, 3)

    def _log_lines(self) -> dict[str, str]:
        """Return new values for the Trainer's opening log lines, which it derives from the loader's length.

        They are keyed by the lines' labels. The steps per epoch are left empty. In a run of epochs, the total steps are
        said to depend on the job's machines. The number of examples is given if the dataset has a length.
        """
        dataset = getattr(getattr(self, "_original", None), "dataset", None)
        lines = {"Num Epochs": "" if self._epochs is None else f"{self._epochs:g}", "Num update steps per epoch": ""}
        if self._epochs is not None:
            lines["Total optimization steps"] = lines["Total steps"] = "depends on the job's machines"
        if isinstance(dataset, Sized):
            lines["Num examples"] = f"{len(dataset):,}"
        return lines

    def _replace_loader(self, get_train_dataloader: Callable[[], DataLoader[object]]) -> SharedData:
        """Build and keep the Trainer's own unprepared loader, and return this object in its place.

        A run of epochs also gets a temporary `max_steps`.
        """
        trainer = self._trainer
        loader = unprepared_loader(trainer.accelerator, get_train_dataloader)
        if (prompts := prompt_loader(loader, trainer.args)) is not None:
            loader = prompts
            self._has_prompts = True
        self._original = _with_its_batches(loader, trainer)

        if self._epochs is not None:
            # Without a length, the Trainer needs `max_steps`, and ends an epoch after that many steps. Choose a value
            # that no epoch reaches.
            max_steps = 1
            if isinstance(getattr(self._original, "dataset", None), Sized):
                max_steps = 2 * math.ceil(self._epochs) * len(self._original) + 1
            internals.override_arguments(self._patches, trainer, max_steps=max_steps)
        return self


def _with_its_batches(loader: DataLoader[object], trainer: Trainer) -> DataLoader[object]:
    """Return the loader, with an explicit batch sampler if it reads in sequence, so that its order is kept.

    `share_data` shuffles a loader without a sampler, but a Trainer has a fixed order only where it needs one.
    """
    if not isinstance(loader, DataLoader):
        return loader  # `share_data` will report what is wrong.

    internals.keep_all_packed_batches(loader)
    if loader.batch_size is not None and isinstance(loader.sampler, SequentialSampler):
        if getattr(trainer, "calculate_KL", False):  # KTO has paired each sample with its neighbor in the batch.
            return loader_like(loader, batch_sampler=loader.batch_sampler)
        return loader_like(loader, batch_sampler=InOrder(loader.sampler, loader.batch_size, loader.drop_last))
    return loader


def _check_own_scheduler(trainer: Trainer) -> None:
    """Raise ConfigError if the script has passed a step-based scheduler, which cannot end with the job's epochs."""
    if internals.has_own_scheduler(trainer) and is_schedule(trainer.lr_scheduler):
        raise ConfigError(
            "with shared data the number of steps in num_train_epochs depends on the workers, so the scheduler "
            "that was passed to the Trainer cannot end with the job: "
            + remedy(
                script="use lr_scheduler_type, override create_scheduler, or set max_steps", command="set max_steps"
            )
        )


def _check_single_scheduler(trainer: Trainer) -> None:
    """Raise ConfigError for a layer-wise optimizer, whose schedule cannot follow the job."""
    wraps_several = internals.optimizers_of(trainer) != [trainer.optimizer]
    if wraps_several or trainer.args.optim.endswith("layerwise"):
        raise ConfigError(
            "with shared data the schedule of a layer-wise optimizer cannot follow num_train_epochs: set max_steps, "
            "without divide_accumulation"
        )


class JobAccumulation:
    """Patches a Trainer to accumulate the job's number of batches in each step, which `batches()` returns.

    `gradient_accumulation_steps` is the job's number within a step, and the script's from `on_step_end` on.
    """

    def __init__(self, patches: Patches, trainer: Trainer, batches: Callable[[], int]) -> None:
        """Wrap the Trainer's fetching of a step's batches, `on_step_end` and `on_epoch_end`, until `patches` closes."""
        self._trainer = trainer
        self._batches = batches
        self._within_step = patches.enter_context(Patches())
        self._batches_in_epoch = 0

        internals.around_batches_of_step(patches, trainer, self._begin_step)
        internals.around_event(patches, trainer, "on_step_end", calling_before(self._within_step.close))
        internals.around_event(patches, trainer, "on_epoch_end", calling_before(self._end_epoch))

    def _begin_step[R](
        self, method: Callable[..., R], epoch_iterator: object, _: int, *args: object, **kwargs: object
    ) -> R:
        """Fetch the job's number of batches for a step, in place of the number that the Trainer asks for.

        It also sets `gradient_accumulation_steps` to that number until the step ends.
        """
        batches = self._batches()

        # The Trainer ends a step when its count of the epoch's batches is a multiple of the accumulation.
        # `counted_from` makes those multiples count from this step's first batch.
        interval = counted_from(self._batches_in_epoch, batches)
        internals.override_arguments(self._within_step, self._trainer, gradient_accumulation_steps=interval)
        self._batches_in_epoch += batches
        return method(epoch_iterator, batches, *args, **kwargs)

    def _end_epoch(self) -> None:
        """Restore the script's accumulation, and reset the epoch's batch count."""
        self._within_step.close()
        self._batches_in_epoch = 0


def _may_divide(trainer: Trainer, loader: object, asked: bool | None) -> bool | None:
    """Return the user's `divide_accumulation`, `asked`, or False if this Trainer's loader rules it out.

    It does if its batch size exceeds the Trainer's `train_batch_size`.

    Trainers that generate, as for distillation, load a whole step as one batch, and cut it up themselves. Raises
    ConfigError if the user has passed True for such a Trainer.
    """
    batch_sampler = getattr(loader, "batch_sampler", None)
    size = getattr(batch_sampler, "batch_size", None)
    if not isinstance(size, int) or size <= trainer.args.train_batch_size:
        return asked
    if asked:
        raise ConfigError(
            f"{type(trainer).__name__} loads {size} samples at a time for a batch size of "
            f"{trainer.args.train_batch_size}, so its batches may depend on the accumulation: remove "
            f"{setting('divide_accumulation', True)}"
        )
    return False
