"""`SharedLoader`, the result of `LocalSteps.share_data`."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from fractions import Fraction
from typing import Any, cast

from kvstore.bindings.torch.local_steps.data.arguments import Data, DataSettings
from kvstore.bindings.torch.local_steps.data.batches import (
    SharedBatches,
    batch_sampler_of,
)
from kvstore.bindings.torch.local_steps.data.passes import PassTracker
from kvstore.bindings.torch.local_steps.data.samples import Samples
from kvstore.bindings.torch.local_steps.data.stream import StreamSamples
from kvstore.bindings.torch.local_steps.link import WorkerLink
from kvstore.local_steps.sampling.reader import Order
from kvstore.terminal import inform
from torch.utils.data import (
    BatchSampler,
    DataLoader,
)

_DEFAULT_PREFETCH = 2
"""The default `prefetch_factor` of a `DataLoader`, in batches per loader worker."""
LOADER_OPTIONS = (
    "collate_fn",
    "num_workers",
    "pin_memory",
    "timeout",
    "worker_init_fn",
    "multiprocessing_context",
    "prefetch_factor",
    "persistent_workers",
)
"""The options of the script's `DataLoader` that `loader_like` copies.

`in_order` is not among them, because samples count in the order in which they are drawn.
"""


class SharedLoader:
    """An iterable of this process's batches, in a job whose processes share the data.

    `LocalSteps.share_data` returns it. Its properties are equal in all processes.

    With `epochs`, a pass lasts until the end of the job's current epoch, and passes after the last one are empty. So a
    worker that has joined or resumed may count its epochs from 0 or from `int(epoch)`. With `steps`, a pass lasts until
    that step.

    Example:
        # gradkv launch -n 2 -- python example.py
        import torch
        from kvstore.bindings.torch import LocalSteps

        torch.manual_seed(0)  # every process has the same dataset
        model = torch.nn.Linear(8, 1)
        inner = torch.optim.AdamW(model.parameters())
        local = LocalSteps(model, optimizer=inner, sync_every=10)
        loader = local.share_data(torch.utils.data.DataLoader(torch.randn(320, 8), batch_size=8), epochs=2)

        while not loader.is_done:
            for inputs in loader:
                model(inputs).square().mean().backward()
                inner.step()
                inner.zero_grad()
                local.step()
            print(f"epoch {loader.epoch:.2f}, step {local.steps} of {loader.total_steps}")
        local.finish()
    """

    def __init__(
        self, loader: DataLoader[object], data: Data, settings: DataSettings, samples: Samples, link: WorkerLink
    ) -> None:
        """Build the inner `DataLoader`, which is like `loader` but reads only the samples assigned to this process.

        If it has worker processes, its `prefetch_factor` is capped at about an epoch and about a round. No batch is
        loaded yet.
        """
        self.dataset = loader.dataset
        self._script_batch_size: int | None = loader.batch_size
        self._settings = settings
        self._samples = samples
        self._link = link
        self._passes = PassTracker(self.batches, settings, samples, link)
        self.before_step: Callable[[], None] = lambda: None
        """A callback that runs before the first batch of each step is loaded, for the framework bindings."""

        # The inner loader gets this process's part of the data: a stream's items, whole batches, or single samples.
        if isinstance(samples, StreamSamples):
            self._loader = samples.loader_like(loader)
        elif isinstance(data, SharedBatches):
            batches = _Sampler(lambda: data.read(samples.positions(), samples.begun))
            self._loader = loader_like(loader, batch_sampler=batches)
        else:
            whole_size = batch_sampler_of(loader).batch_size
            batches = _Sampler(lambda: iter(BatchSampler(samples.indices(), self.batch_size or whole_size, False)))
            self._loader = loader_like(loader, batch_sampler=batches)

        if self._loader.num_workers:
            # Limit the prefetch queue, which counts batches per loader worker. A deeper queue would fill with later
            # epochs, and the job would train on those before it ends this one. A joiner owns only two rounds of samples
            # until its first round.
            batches_per_step = Fraction(settings.accumulation_steps, loader.num_workers)
            epoch_batches = max(int(samples.fewest_steps_per_epoch * batches_per_step), 1)
            round_batches = max(link.status.sync_every * samples.step.batches // loader.num_workers, _DEFAULT_PREFETCH)
            self._loader.prefetch_factor = min(cast(int, loader.prefetch_factor), epoch_batches, round_batches)

    @property
    def epoch(self) -> float:
        """The number of epochs that the job has trained so far, such as 1.25. A stream counts only whole shards."""
        return self.epoch_at(self._link.steps)

    @property
    def total_steps(self) -> int:
        """The step at which the job will end. With `epochs`, it follows the membership from round to round."""
        return self._samples.plan.end

    @property
    def initial_steps(self) -> int:
        """The number of steps that the job's first workers would have needed.

        If the job divides the gradient accumulation, it is the number that one of them would have needed alone.
        """
        return self._samples.plan.initial_steps

    @property
    def accumulation_steps(self) -> int:
        """The number of batches in the current step. With `divide_accumulation`, `local.step()` may change it."""
        return self._samples.step.batches

    @property
    def batch_size(self) -> int | None:
        """The `batch_size` of the script's loader. With `divide_batch`, it is that of the current step instead."""
        return self._samples.step.batch_units if self._settings.batch_units > 1 else self._script_batch_size

    @property
    def mean_share_of_step(self) -> float:
        """The mean size of this process's steps so far, as a fraction of the script's, for the framework bindings."""
        return float(self._samples.shares_taken / max(self.steps_taken, 1))

    @property
    def divides_accumulation(self) -> bool:
        """Whether `accumulation_steps` and `batch_size` follow the job."""
        return self._samples.divides

    @property
    def may_divide(self) -> bool:
        """Whether the settings and the data allow the job to divide a step, for the framework bindings."""
        return self._settings.may_divide

    @property
    def max_parts(self) -> int:
        """The most parts into which the job can divide a step of the script, for the framework bindings."""
        return self._settings.script_step.units if self.divides_accumulation else 1

    @property
    def steps_taken(self) -> int:
        """The number of steps that this process has taken itself, for the framework bindings."""
        return self._samples.steps_taken

    @property
    def ends_by_data(self) -> bool:
        """Whether `total_steps` follows the job, for the framework bindings."""
        return self._settings.ends_by_data

    @property
    def is_done(self) -> bool:
        """Whether the job has reached its last step, or another worker has ended its loop and waits in `finish`."""
        return self._samples.is_done

    def position_in(self, schedule_steps: int) -> Callable[[], int]:
        """Return a function that gives the job's current position in a schedule of `schedule_steps` steps.

        From this call on, the loader assumes that the job sets the script's scheduler.
        """
        self._passes.drives_schedule = True

        def position() -> int:
            """Return the job's step, or if the job ends by data, its share of that data scaled to `schedule_steps`."""
            if not self.ends_by_data:
                return self._link.steps
            plan = self._samples.plan
            exact_position = schedule_steps * plan.samples_at(self._link.steps) / plan.end_samples
            # As in a single process, the last optimizer step precedes the last position, whose rate is often 0.
            return min(round(exact_position), schedule_steps - 1)

        return position

    def epoch_at(self, step: int) -> float:
        """Return the `epoch` of a step in the current round, for the framework bindings."""
        return self._samples.epochs_at(step)

    def ends_after(self, steps: int) -> bool:
        """Return whether this replica alone would train for more than `steps` steps, for the framework bindings.

        Without `epochs`, that means that `steps` is below `total_steps`. Otherwise the epochs that it would train alone
        in `steps` steps must be below `epochs`.
        """
        if self._settings.epochs is None:
            return steps < self.total_steps
        return self._samples.epoch_alone(steps) < self._settings.epochs

    def set_framework_order(self, order: Order) -> None:
        """Record how the framework shuffles without gradkv. A job that continues such a run keeps that order."""
        self._samples.framework_order = order

    def count_intervals(self, share: float, is_common: bool) -> Callable[[], int]:
        """Return a function that counts the job's completed intervals, for the framework bindings.

        Every process calls it.

        Args:
            share: The length of an interval, as a fraction of the job's `epochs`.
            is_common: Whether every process must reach the end of each interval. As after `LocalSteps.add_interval`, no
                straggler then skips that step.
        """
        if is_common and share < 1:
            self._link.run(lambda worker: worker.engine.visit_multiples(share))
        return lambda: self._samples.plan.intervals_at(self._link.steps, share)

    def share_of(self, steps: int) -> float:
        """Return the `share` for `count_intervals` of an interval that lasts `steps` of the `initial_steps`.

        It is half a step less than the exact fraction, because the plan rounds it up to whole steps.
        """
        return (steps - 0.5) / self.initial_steps  # The plan rounds it up to whole steps.

    def ends_interval(self, step: int, share: float) -> bool:
        """Whether `count_intervals` rises with this step of the current round, for the framework bindings."""
        return self._samples.plan.intervals_at(step, share) > self._samples.plan.intervals_at(step - 1, share)

    def set_epoch(self, epoch: int) -> None:
        """Do nothing, because the job counts the epochs and shuffles each."""

    def batches(self, until_epoch: float = math.inf) -> Iterator[Any]:
        """Yield the batches of whole steps, until the job ends or reaches `until_epoch`.

        If the loop takes no step after a divided accumulation, this yields the rest of the full one, and stops the
        division.

        The end is checked when the first batch of a step is requested, so `local.step()` must have been called by then.
        """
        batches = batch_size = None
        while not self.is_done and self.epoch < until_epoch:
            self.before_step()

            # An empty pass starts no worker processes. If the batch size has changed, a new iterator loads the
            # prefetched samples again, in batches of that size.
            if batches is None or batch_size != self.batch_size:
                batch_size = self.batch_size
                batches = iter(self._loader)

            # `count` is less than the script's accumulation while the machines divide it among themselves.
            steps_before = self.steps_taken
            count = self.accumulation_steps
            for _ in range(count):
                yield next(batches)

            # If the loop has not stepped after the divided number of batches, it needs its full accumulation.
            if count < self._settings.accumulation_steps and self.steps_taken == steps_before:
                self._keep_accumulation(count)
                for _ in range(count, self._settings.accumulation_steps):
                    yield next(batches)

    def _keep_accumulation(self, count: int) -> None:
        """Stop dividing the accumulation, and tell the user that the loop took no step after `count` batches."""
        self._samples.keep_accumulation()
        inform(
            "the training loop takes no optimizer step after %d of its %d accumulated batches, where the job expects "
            "one, so the machines do not divide the accumulation, and gain less. Step after loader.accumulation_steps "
            "batches, or use accelerator.accumulate",
            count,
            self._settings.accumulation_steps,
        )

    def __iter__(self) -> Iterator[Any]:
        """Start a new pass, and return an iterator over this process's batches in it."""
        return self._passes.new_pass()

    def __len__(self) -> int:
        """Return the number of batches in a pass, with the workers that are present.

        If the workers' shares may change, two cases differ. Before training, a job that sets the scheduler returns the
        length for this machine alone, which no pass exceeds. After a pass, it returns the number of batches that this
        pass had.
        """
        return self._passes.length()


def passes_of(loader: SharedLoader) -> PassTracker:
    """Return the loader's `PassTracker`, which a binding needs if the script iterates over the loader itself."""
    return loader._passes


class _Sampler:
    """A sampler for the inner `DataLoader` that calls `new_iterator` at the start of each pass."""

    def __init__(self, new_iterator: Callable[[], Iterator[object]]) -> None:
        self._new_iterator = new_iterator

    def __iter__(self) -> Iterator[object]:
        return self._new_iterator()


def loader_like(loader: DataLoader[object], **sampling: Any) -> DataLoader[object]:
    """Return a new loader with the dataset and the `LOADER_OPTIONS` of `loader`, and the given `sampling` arguments."""
    return DataLoader(loader.dataset, **sampling, **{name: getattr(loader, name) for name in LOADER_OPTIONS})
