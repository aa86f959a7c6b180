"""`JobAccumulation`: has the Trainer accumulate as many batches as the job asks for in each step."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvstore.bindings.frameworks.intervals import counted_from
from kvstore.bindings.frameworks.patches import Patches
from kvstore.bindings.huggingface.internals import around_batches_of_step, around_event, override_arguments
from kvstore.errors import ConfigError
from kvstore.wording import setting


class JobAccumulation:
    """Patches a Trainer to accumulate the job's number of batches in each step, which `batches()` returns.

    `gradient_accumulation_steps` is the job's number within a step, and the script's from `on_step_end` on.
    """

    def __init__(self, patches: Patches, trainer: Any, batches: Callable[[], int]) -> None:
        """Wrap the Trainer's fetching of a step's batches, `on_step_end` and `on_epoch_end`, until `patches` closes."""
        self._trainer = trainer
        self._batches = batches
        self._within_step = patches.enter_context(Patches())
        self._batches_in_epoch = 0

        around_batches_of_step(patches, trainer, self._begin_step)
        around_event(patches, trainer, "on_step_end", self._end_step)
        around_event(patches, trainer, "on_epoch_end", self._end_epoch)

    def _begin_step(self, method: Callable[..., Any], epoch_iterator: Any, _: int, *args: Any, **kwargs: Any) -> Any:
        """Fetch the job's number of batches for a step, in place of the number that the Trainer asks for.

        It also sets `gradient_accumulation_steps` to that number until the step ends.
        """
        batches = self._batches()

        # The Trainer ends a step when its count of the epoch's batches is a multiple of the accumulation.
        # `counted_from` makes those multiples count from this step's first batch.
        interval = counted_from(self._batches_in_epoch, batches)
        override_arguments(self._within_step, self._trainer, gradient_accumulation_steps=interval)
        self._batches_in_epoch += batches
        return method(epoch_iterator, batches, *args, **kwargs)

    def _end_step(self, event: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Restore the script's accumulation, and run the `on_step_end` event."""
        self._within_step.close()
        return event(*args, **kwargs)

    def _end_epoch(self, event: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Restore the script's accumulation, reset the epoch's batch count, and run the `on_epoch_end` event."""
        self._within_step.close()
        self._batches_in_epoch = 0
        return event(*args, **kwargs)


def may_divide(trainer: Any, loader: Any, asked: bool | None) -> bool | None:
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
