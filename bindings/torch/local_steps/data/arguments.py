"""The arguments of `LocalSteps.share_data`: their checks, and the values that result."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sized
from dataclasses import dataclass, replace
from fractions import Fraction
from typing import Annotated, cast

from msgspec import UNSET, Meta

from kvstore.bindings.torch.checkpoint.registered import is_schedule
from kvstore.bindings.torch.local_steps.data.batches import (
    DivisibleBatches,
    InOrder,
    SharedBatches,
    batch_sampler_of,
    samples_in,
)
from kvstore.bindings.torch.local_steps.data.stream import Stream
from kvstore.local_steps.auto_scale.division import StepSize
from kvstore.validation import convert_value, wrong_parameter
from torch import nn
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
)

_OWNER = "share_data"
_BATCH_NORMS = (
    nn.BatchNorm1d,
    nn.BatchNorm2d,
    nn.BatchNorm3d,
    nn.LazyBatchNorm1d,
    nn.LazyBatchNorm2d,
    nn.LazyBatchNorm3d,
    nn.SyncBatchNorm,
)
_Positive = Annotated[int, Meta(ge=1)]
Data = int | SharedBatches | Stream
"""The items that the job divides: a number of samples, whole batches, or the shards of a stream."""


@dataclass(frozen=True)
class DataSettings:
    """The arguments of `LocalSteps.share_data` that are numbers or switches.

    Exactly one of `epochs` and `steps` is set. `divides` is the argument `divide_accumulation`, where None leaves the
    choice to the job. `splits` is the same for `divide_batch`. `batch_units` is the batch size once
    `with_split_batches` has allowed the job to split batches, and otherwise 1.
    """

    epochs: float | None
    steps: int | None
    accumulation_steps: int
    seed: int
    divides: bool | None = False
    splits: bool | None = False
    batch_units: int = 1
    divides_fixed_steps: bool = False
    """Whether a framework has asked that the machines divide each step, although they take all `steps`."""

    @classmethod
    def checked(
        cls, epochs: object, steps: object, accumulation_steps: object, seed: object, divides: object, splits: object
    ) -> DataSettings:
        """Validate and convert the user's arguments, and return them as settings. Raises ParameterError."""
        if (epochs is None) == (steps is None):
            raise wrong_parameter(_OWNER, "epochs", epochs, "a number if `steps` is None, and None otherwise")

        # Batches are split only after the accumulation has been divided.
        may_split = convert_value(splits, bool | None, "divide_batch", _OWNER)
        if may_split and divides is False:
            raise wrong_parameter(_OWNER, "divide_batch", True, "False if divide_accumulation is False")
        if may_split:
            divides = True

        return cls(
            convert_value(epochs, Annotated[float, Meta(gt=0, le=1e6)] | None, "epochs", _OWNER),
            convert_value(steps, _Positive | None, "steps", _OWNER),
            convert_value(accumulation_steps, _Positive, "accumulation_steps", _OWNER),
            convert_value(seed, int, "seed", _OWNER),
            convert_value(False if divides is UNSET else divides, bool | None, "divide_accumulation", _OWNER),
            may_split,
        )

    def with_split_batches(self, loader: DataLoader[object], data: Data, model: nn.Module | None) -> DataSettings:
        """Return the settings with the `batch_units` of `loader`, if its batches may be split for this `model`.

        `data` is the result of `check_loader`. Raises ParameterError if `splits` is True but cannot apply.
        """
        obstacle = None
        if not isinstance(data, int):
            obstacle = "a loader whose sampler chooses the batches or their order"
        elif model is not None and any(isinstance(layer, _BATCH_NORMS) for layer in model.modules()):
            obstacle = "a model with BatchNorm, whose outputs depend on the whole batch"

        if obstacle and self.splits:
            raise wrong_parameter(_OWNER, "divide_batch", True, f"False for {obstacle}")
        if obstacle or self.splits is False:
            return self
        return replace(self, batch_units=batch_sampler_of(loader).batch_size)

    @property
    def script_step(self) -> StepSize:
        """The batches in the script's step, and how finely they may be split."""
        return StepSize(self.accumulation_steps, self.batch_units)

    @property
    def ends_by_data(self) -> bool:
        """Whether the job ends after a fixed amount of data: `epochs` is set, or `steps` stand for data."""
        return self.epochs is not None or self.divides is True

    @property
    def may_divide(self) -> bool:
        """Whether the machines may divide the gradient accumulation."""
        return (self.ends_by_data or self.divides_fixed_steps) and self.divides is not False

    def steps_of(self, loader: Sized) -> int:
        """Return the number of optimizer steps that a script would take on `loader` without sharing its data.

        That is `steps` if it is set, and otherwise `epochs * ceil(len(loader) / accumulation_steps)`, rounded up.
        """
        if self.epochs is None:
            assert self.steps is not None
            return self.steps
        steps_per_epoch = math.ceil(len(loader) / self.accumulation_steps)
        return math.ceil(self.epochs * steps_per_epoch)


def check_loader(
    loader: object, settings: DataSettings, has_deadline: bool, job_batch_size: Callable[[int], int]
) -> tuple[Data, int | Fraction]:
    """Validate `loader`, and return the items that the job divides and the number of items in one batch.

    The items are samples, whole batches, or the shards of a stream. `job_batch_size` is a collective that maps this
    process's batch size to the job's. Raises ParameterError if sharing would change the data.
    """
    if not isinstance(loader, DataLoader):
        raise wrong_parameter(_OWNER, "loader", type(loader).__name__, "a torch.utils.data.DataLoader")
    if loader.batch_sampler is None:
        allowed = "a number: give the loader a batch_size, or a batch_sampler"
        raise wrong_parameter(_OWNER, "loader.batch_size", None, allowed)

    # A stream is divided by its shards. With a round deadline, it keeps uncounted samples for a late worker to reread.
    if isinstance(loader.dataset, IterableDataset):
        if settings.epochs is not None:
            allowed = "None for a stream, whose length is unknown: pass `steps`, or set the framework's `max_steps`"
            raise wrong_parameter(_OWNER, "epochs", settings.epochs, allowed)
        if settings.divides:
            allowed = "False for a stream, whose job ends at a step and not after a given amount of data"
            raise wrong_parameter(_OWNER, "divide_accumulation", True, allowed)
        return Stream(loader.dataset, settings.seed, keeps_uncounted=has_deadline), cast(int, loader.batch_size)

    if not isinstance(loader.dataset, Sized):
        allowed = "a dataset with a length, or an IterableDataset with shards"
        raise wrong_parameter(_OWNER, "loader.dataset", type(loader.dataset).__name__, allowed)

    # The job forms the batches itself where it may, and otherwise divides the loader's own batches.
    if _only_shuffles(loader):
        return len(loader.dataset), batch_sampler_of(loader).batch_size

    # Batches that are read in order can be regrouped, so this process's batch is a fraction of the job's.
    if isinstance(loader.batch_sampler, InOrder):
        own_size = loader.batch_sampler.batch_size
        job_size = job_batch_size(own_size)
        return DivisibleBatches(loader, settings.seed, job_size), Fraction(own_size, job_size)
    return SharedBatches(loader, settings.seed), 1


def _only_shuffles(loader: DataLoader[object]) -> bool:
    """Return whether `loader` only shuffles or shards the samples, so that the job may form the batches itself.

    That holds for plain batching of a `RandomSampler` that yields each sample once, of the loader's default
    `SequentialSampler`, or of a `DistributedSampler`.

    Batch sizes may then differ between machines.
    """
    # A batch sampler with its own `__iter__` may choose which samples share a batch.
    batch_sampler = batch_sampler_of(loader)
    if type(batch_sampler).__iter__ is not BatchSampler.__iter__:
        return False

    sampler = batch_sampler.sampler

    # A random sampler qualifies only if it yields every sample exactly once.
    if isinstance(sampler, RandomSampler):
        return not sampler.replacement and len(sampler) == samples_in(loader)

    # A `SequentialSampler` is the loader's default, unless it comes within the script's own `batch_sampler`.
    if isinstance(sampler, SequentialSampler):
        return loader.batch_size is not None
    return isinstance(sampler, DistributedSampler)


def check_schedulers(given: LRScheduler | Iterable[LRScheduler]) -> list[LRScheduler]:
    """Return the argument `scheduler`, which is one scheduler or several, as a list.

    Raises ParameterError unless each is a scheduler that depends only on its number of steps.
    """
    schedulers = list(given) if isinstance(given, Iterable) else [given]
    for scheduler in schedulers:
        if not is_schedule(scheduler):
            allowed = "a scheduler of torch.optim.lr_scheduler that depends only on its number of steps"
            raise wrong_parameter(_OWNER, "scheduler", type(scheduler).__name__, allowed)
    return schedulers
