"""`LocalStepsHandle.share_data`: the loader and the schedulers of an accelerate script follow the job."""

from __future__ import annotations

import copy
import sys
from collections.abc import Callable, Generator, Iterator
from itertools import islice
from typing import TYPE_CHECKING, Any

from torch.utils.data import BatchSampler, DataLoader, IterableDataset

from kvstore.bindings.accelerate import internals
from kvstore.bindings.frameworks.local_run import LocalRun
from kvstore.bindings.frameworks.patches import require_version
from kvstore.bindings.torch.local_steps.data.arguments import DataSettings
from kvstore.bindings.torch.local_steps.data.passes import END_OF_PASS
from kvstore.bindings.torch.local_steps.data.shared_loader import SharedLoader, loader_like, passes_of
from kvstore.errors import ConfigError

if TYPE_CHECKING:
    from accelerate import Accelerator
    from accelerate.data_loader import DataLoaderShard
    from accelerate.optimizer import AcceleratedOptimizer

_RATE_CHANGES = 3
"""A learning rate that changes in this many consecutive steps is taken to be scheduled by steps, not epochs."""


class JobLoader:
    """The loader that an accelerate script trains on with shared data. It wraps a `SharedLoader`.

    Its batches are on the accelerator's device, and its last pass ends with `finish`. Other attributes are those of the
    `SharedLoader`.
    """

    def __init__(
        self,
        accelerator: Accelerator,
        shared: SharedLoader,
        before_pass: Callable[[], None],
        run: LocalRun,
    ) -> None:
        """Wrap `shared` without reading from it. `before_pass` is called at the start of each pass."""
        self._accelerator = accelerator
        self._shared = shared
        self._before_pass = before_pass
        self._run = run
        self._passes = passes_of(shared)

        # `_has_taken_last_step`: the job's last optimizer step is done. `_has_finished`: no further `finish` is due.
        self._has_finished = self._has_taken_last_step = False
        self._rates: list[float] = []
        """The learning rates of the first steps, for `_check_schedule`."""
        self._script_accumulation_steps: int = accelerator.gradient_accumulation_steps
        """The script's own `gradient_accumulation_steps`, which is restored after each pass."""
        self._step: int | None = None
        """The step whose accumulation was last given to the accelerator, or None at the start of a pass."""

    def __getattr__(self, name: str) -> Any:
        """Delegate public attributes to the shared loader. For `sampler`, explain why there is none."""
        if name.startswith("_"):
            raise AttributeError(name)
        if name == "sampler":
            raise AttributeError(
                "a shared loader has no sampler, because the job shuffles the data and restores its position in it: "
                "remove that line, or call skip_first_batches as a method of the accelerator"
            )
        return getattr(self._shared, name)

    def __len__(self) -> int:
        """Return the length of the `SharedLoader`."""
        return len(self._shared)

    def __iter__(self) -> Generator[Any, None, str]:
        """Yield the batches of one pass on the accelerator's device, and finish if the job's last step is done.

        Before each batch, it begins the step and updates the accelerator's accumulation.
        """
        accelerator = self._accelerator
        self._before_pass()

        # `load_state` restores a count of batches that may not fit this accumulation.
        if not self._shared.steps_taken:
            internals.set_accumulation(accelerator, accelerator.gradient_accumulation_steps, begins_step=True)

        self._step = None
        is_surplus = self._has_taken_last_step
        try:
            for batch in self._shared:
                self._run.begin_step()
                self._set_accumulation()
                if accelerator.device_placement:
                    utils = sys.modules["accelerate.utils"]
                    yield utils.send_to_device(batch, accelerator.device, non_blocking=accelerator.non_blocking)
                else:
                    yield batch
        finally:
            if self._shared.divides_accumulation:
                internals.set_accumulation(accelerator, self._script_accumulation_steps, begins_step=False)

        # A joiner makes more passes than the other machines, and must not finish again in the surplus ones.
        if not is_surplus:
            self.finish_at_last_step()
        return END_OF_PASS

    def after_step(self, optimizer: AcceleratedOptimizer) -> None:
        """Check the learning-rate schedule in the first steps, and merge the replicas after the job's last step.

        It finishes here because a script that leaves its pass in that step never reaches the end of the pass.
        """
        shared = self._shared
        steps = self._run.local.steps

        if len(self._rates) <= _RATE_CHANGES:
            self._check_schedule(optimizer.param_groups[0])
        if steps < shared.total_steps or self._has_finished:
            return

        self._has_taken_last_step = True

        # The script may yet update buffers in this step, so the end of the pass finishes again. That needs all machines
        # to get there or none. It is certain if they have counted the same steps, or none is at a limit, a step at
        # which its script may end the loop. `finish` gives each machine's note on these two facts to all.
        has_counted_all = shared.steps_taken == steps
        is_below_limits = steps < min(self._passes.limits)
        received = self._run.finish(note=[has_counted_all, is_below_limits])
        notes = [note or [False, False] for note in received.values()]  # A machine that stopped early has no note.
        finishes_again = all(same for same, _ in notes) or all(below for _, below in notes)
        self._has_finished = not finishes_again

    def _check_schedule(self, group: dict[str, Any]) -> None:
        """Record the rate of `group`, and raise ConfigError for a schedule of steps that the job does not set."""
        self._rates.append(float(group["lr"]) if "initial_lr" in group else 0.0)  # Schedulers add that entry.

        passes = self._passes
        ends_with_job = passes.drives_schedule or passes.has_announced_true_length or not self._shared.ends_by_data
        if len(set(self._rates)) > _RATE_CHANGES and self._run.has_separate_replicas and not ends_with_job:
            raise ConfigError(
                "the job does not set this learning-rate schedule, which would therefore not end with the data: create "
                "the scheduler before share_data, and pass it to accelerator.prepare or as share_data(scheduler=...)"
            )

    def _set_accumulation(self) -> None:
        """If the job divides the accumulation, give the accelerator the number of batches in the current step.

        At the first batch of a new step, this also restarts the accelerator's count of batches.
        """
        shared = self._shared
        if shared.divides_accumulation:
            internals.set_accumulation(self._accelerator, shared.accumulation_steps, self._step != shared.steps_taken)
            self._step = shared.steps_taken

    def finish_at_last_step(self) -> None:
        """Merge the replicas, once, if the job has reached its last step.

        A pass that another machine has stopped early does not finish. The script's own `finish` follows there.
        """
        if self._run.local.steps >= self._shared.total_steps and not self._has_finished:
            self._has_finished = True
            self._run.finish()


class SingleProcessLoader:
    """A replacement for `JobLoader` in a process that trains alone, so that the same script runs there."""

    def __init__(
        self, accelerator: Accelerator, loader: DataLoader[object], settings: DataSettings, steps: Callable[[], int]
    ) -> None:
        """Prepare `loader` with the accelerator. `steps` returns the number of optimizer steps so far."""
        self._loader = accelerator.prepare_data_loader(loader)
        self._settings = settings
        self._steps = steps
        self._to_skip = 0
        self.dataset = loader.dataset

    def skipping(self, batches: int) -> SingleProcessLoader:
        """Return a copy of this loader that skips its first `batches`, for `accelerator.skip_first_batches`.

        Without a job, only the script knows its position.
        """
        skipping_loader = copy.copy(self)
        skipping_loader._to_skip = batches
        return skipping_loader

    @property
    def total_steps(self) -> int:
        """The number of optimizer steps of the whole run, as the `DataSettings` give it for the prepared loader."""
        return self._settings.steps_of(self._loader)

    @property
    def epoch(self) -> float:
        """The epochs trained so far, in proportion to the steps. With `steps`, the whole run counts as one epoch."""
        return self._steps() * (self._settings.epochs or 1) / self.total_steps

    @property
    def is_done(self) -> bool:
        """Whether the run has taken its last optimizer step."""
        return self._steps() >= self.total_steps

    def set_epoch(self, epoch: int) -> None:
        """Pass `epoch` on to the prepared loader's `set_epoch`."""
        self._loader.set_epoch(epoch)

    def __len__(self) -> int:
        """Return the batches of a pass, which is one epoch with `epochs`, and the whole run with `steps`."""
        if self._settings.epochs is None:
            return self.total_steps * self._settings.accumulation_steps
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        """Return the batches of one pass, without the first ones that `skipping` has asked to skip."""
        return islice(self._batches(), self._to_skip, None)

    def _batches(self) -> Iterator[object]:
        """Yield the batches of one pass, and stop at the run's last step.

        With `epochs`, a pass reads the loader once. With `steps`, it repeats the loader, unless the script neither
        steps nor skips batches.
        """
        batches_read = 0
        while not self.is_done:
            steps_before = self._steps()
            read_before = batches_read
            for batch in self._loader:
                batches_read += 1
                yield batch
                if self.is_done:
                    return

            # A resumed script may skip whole epochs.
            is_skipping = read_before < batches_read < len(self)
            if self._settings.epochs is not None or (self._steps() == steps_before and not is_skipping):
                return


def unprepared(accelerator: Accelerator, loader: DataLoader[object] | DataLoaderShard) -> DataLoader[object]:
    """Return a loader over the whole dataset, like `loader` before `accelerator.prepare` sharded it.

    A loader that was not prepared is returned as it is. Raises ConfigError for a stream that `prepare` has sharded.
    """
    if not any(loader is prepared for prepared in internals.prepared(accelerator).loaders):
        return loader

    if isinstance(loader.dataset, IterableDataset):
        if accelerator.num_processes > 1 and not internals.dispatches_batches(loader):
            raise ConfigError(
                "accelerator.prepare has sharded this stream over the processes of one machine: leave the loader out "
                "of prepare, and pass it to share_data as it is"
            )
        return loader_like(loader, batch_size=loader.batch_size)

    batch_sampler = internals.unsharded_batch_sampler(loader)
    if batch_sampler is None:
        return loader  # `share_data` reports the problem.
    internals.add_generator(batch_sampler)

    # A plain `BatchSampler` is replaced by the arguments from which a `DataLoader` creates one.
    if type(batch_sampler) is not BatchSampler:
        return loader_like(loader, batch_sampler=batch_sampler)
    return loader_like(
        loader, batch_size=batch_sampler.batch_size, sampler=batch_sampler.sampler, drop_last=batch_sampler.drop_last
    )


def check_shared_data(accelerator: Accelerator) -> None:
    """Raise ConfigError if the accelerator has `split_batches`, or NotSupportedError if accelerate is too old.

    With `split_batches`, a process's batch size would depend on its machine.
    """
    require_version("accelerate", "1.11", "shared data")
    if accelerator.split_batches:
        raise ConfigError(
            "split_batches divides each batch among the processes of one machine, but share_data divides the data "
            "among those of the whole job: remove split_batches, and give the batch size of one process"
        )
