"""Shared data for trainers that generate completions, such as TRL's for GRPO and RLOO.

Their sampler repeats each prompt for its group of completions, and each batch for the gradient accumulation. The job
divides the plain prompts and repeats them afterwards, so that a group stays on one process.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from functools import partial
from typing import TYPE_CHECKING

from torch.utils.data import DataLoader, IterableDataset

from kvstore.bindings.torch.local_steps.data.datasets_internals import files_mixed
from kvstore.bindings.torch.local_steps.data.shared_loader import loader_like
from kvstore.errors import ConfigError
from kvstore.wording import setting

if TYPE_CHECKING:
    from transformers import TrainingArguments
    from trl.trainer.utils import RepeatSampler


def compares_completions(args: TrainingArguments) -> bool:
    """Return whether the trainer with these arguments ranks a group of completions for each prompt.

    It does if `args` has `steps_per_generation`, and `num_generations` is above 1.
    """
    return hasattr(args, "steps_per_generation") and (getattr(args, "num_generations", None) or 1) > 1


def prompt_loader(loader: DataLoader[object], args: TrainingArguments) -> DataLoader[object] | None:
    """Return a loader of unrepeated prompts, with one batch for each optimizer step, for the job to divide.

    Its collate function repeats each prompt for its group of completions. None means that the trainer's own loader is
    to be shared: for a trainer that compares no completions, a stream, or an unknown sampler.

    Raises:
        ConfigError: Dividing the data would break up a group of completions, or skip prompts.
    """
    if not compares_completions(args) or not isinstance(loader, DataLoader):
        return None
    if isinstance(loader.dataset, IterableDataset):
        _check_stream(loader.dataset, args)
        return None

    sampler: RepeatSampler = loader.sampler
    accumulation = args.gradient_accumulation_steps
    if type(sampler).__name__ != "RepeatSampler":  # A subclass may have an order of its own, such as a curriculum.
        return None

    # TRL's sampler repeats each batch `repeat_count` times, and each prompt in it `mini_repeat_count` times.
    if sampler.repeat_count != accumulation:
        raise _refused(
            f"each optimizer step must generate once, but steps_per_generation x num_iterations is "
            f"{sampler.repeat_count} and gradient_accumulation_steps is {accumulation}",
            "leave steps_per_generation, generation_batch_size and num_iterations at their defaults",
        )
    prompts, remainder = divmod(loader.batch_size, sampler.mini_repeat_count)
    if remainder:
        raise _refused(
            f"each process needs whole groups of num_generations={sampler.mini_repeat_count} completions, but it "
            f"generates {loader.batch_size} at a time",
            "make per_device_train_batch_size x gradient_accumulation_steps a multiple of num_generations",
        )

    plain = loader_like(loader, batch_size=prompts, shuffle=sampler.shuffle, drop_last=True)
    plain.collate_fn = partial(_collate_groups, loader.collate_fn, sampler.mini_repeat_count)
    return plain


def _collate_groups(collate: Callable[[list[object]], object], size: int, rows: list[object]) -> object:
    """Collate a batch in which each row is repeated `size` times in succession.

    Each repeat is a deep copy, and `collate` gets the list of all of them.
    """
    # Each repeat is a deep copy, because trainers append to a row's messages.
    return collate([deepcopy(row) for row in rows for _ in range(size)])


def _check_stream(dataset: IterableDataset[object], args: TrainingArguments) -> None:
    """Raise ConfigError unless each step reads whole generations from one shard of this streamed dataset.

    The gradient accumulation must be a multiple of `steps_per_generation` times `num_iterations`, the Trainer must have
    one process, and the stream must not mix several files.

    TRL has already repeated the stream's rows, and the repeats must stay together.
    """
    spans_steps = args.gradient_accumulation_steps % (args.steps_per_generation * getattr(args, "num_iterations", 1))
    if spans_steps or args.world_size > 1 or files_mixed(dataset) > 1:
        raise _refused("the repeats of a streamed prompt would be separated", "load the dataset without streaming")


def _refused(cause: str, remedy: str) -> ConfigError:
    """Return the ConfigError for prompts that cannot be divided, with its `cause`, a `remedy`, and the opt-out."""
    return ConfigError(
        f"the job cannot divide this trainer's prompts: {cause}. Either {remedy}, or set "
        f"{setting('share_data', False)} and give each machine its own seed"
    )
