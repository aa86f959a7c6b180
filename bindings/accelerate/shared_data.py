"""`LocalStepsHandle.share_data`: the loader and the schedulers of an accelerate script follow the job."""

from __future__ import annotations

import copy
import logging
import sys
from collections.abc import Callable, Generator, Iterator
from itertools import islice
from typing import Any

from torch.utils.data import BatchSampler, IterableDataset

from kvstore.bindings.accelerate import internals
from kvstore.bindings.frameworks.local_training import LocalTraining
from kvstore.bindings.frameworks.patches import require_version
from kvstore.bindings.torch.local_steps.data.passes import END_OF_PASS
from kvstore.bindings.torch.local_steps.data.shared_loader import DataSettings, SharedLoader, loader_like, passes_of
from kvstore.errors import ConfigError

log = logging.getLogger("kvstore")

_RATE_CHANGES = 3
"""A learning rate that changes in so many steps in a row follows a schedule of steps, and not one of epochs."""


class JobLoader:
    """A `SharedLoader` whose batches are on the accelerator's device, and whose last pass ends with `finish`."""

    def __init__(
        self,
        accelerator: Any,
        shared: SharedLoader,
        before_pass: Callable[[], None],
        cycle: LocalTraining,
    ) -> None:
        self._accelerator = accelerator
        self._shared = shared
        self._before_pass = before_pass
        self._cycle = cycle
        self._passes = passes_of(shared)
        self._has_finished = self._has_taken_last_step = self._has_backward = False
        self._rates: list[float] = []
        self._of_script: int = accelerator.gradient_accumulation_steps
        self._step: int | None = None

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        if name == "sampler":
            raise AttributeError(
                "a shared loader has no sampler, because the job shuffles the data and restores its position in it: "
                "remove that line, or call skip_first_batches as a method of the accelerator"
            )
        return getattr(self._shared, name)

    def __len__(self) -> int:
        return len(self._shared)

    def __iter__(self) -> Generator[Any, None, str]:
        accelerator = self._accelerator
        self._before_pass()
        if not self._shared.steps_taken:  # `load_state` restores a count of batches that may not fit this accumulation
            internals.set_accumulation(accelerator, accelerator.gradient_accumulation_steps, begins_step=True)
        self._step, is_surplus = None, self._has_taken_last_step
        try:
            for batch in self._shared:
                self._cycle.begin_step()
                self._set_accumulation()
                if accelerator.device_placement:
                    utils = sys.modules["accelerate.utils"]
                    yield utils.send_to_device(batch, accelerator.device, non_blocking=accelerator.non_blocking)
                else:
                    yield batch
        finally:
            if self._shared.divides_accumulation:
                internals.set_accumulation(accelerator, self._of_script, begins_step=False)
        if not is_surplus:  # a joiner makes more passes than the other machines
            self.finish_at_last_step()
        return END_OF_PASS

    def before_backward(self, loss: Any) -> None:
        if not self._has_backward:
            self._has_backward = True
            self._passes.before_first_backward()

    def after_step(self, optimizer: Any) -> None:
        """Finish in the job's last step, since a script that leaves its pass there never gets to the pass's end."""
        cycle = self._cycle
        shared = self._shared
        steps = self._cycle.local.steps
        if len(self._rates) <= _RATE_CHANGES:
            self._check_schedule(optimizer.param_groups[0])
        if steps < shared.total_steps or self._has_finished:
            return
        self._has_taken_last_step = True
        # The script may yet update buffers in this step, so the end of the pass finishes again. That needs all
        # machines to get there or none. It is certain if they have counted the same steps, or none is at a limit.
        cycle.finish(note=[shared.steps_taken == steps, steps < min(self._passes.limits)])
        notes = [note or [False, False] for note in cycle.notes.values()]  # a machine that stopped early has none
        self._has_finished = not (all(same for same, _ in notes) or all(below for _, below in notes))

    def _check_schedule(self, group: dict[str, Any]) -> None:
        """Only a warning: a schedule that does not depend on the run's length is right as it is."""
        self._rates.append(float(group["lr"]) if "initial_lr" in group else 0.0)  # schedulers add that entry
        local = self._cycle.local
        passes = self._passes
        is_right = passes.drives_schedule or passes.has_announced_true_length or not self._shared.ends_by_data
        has_other_machines = local.num_replicas > 1 and not local.group_spans_replicas
        if len(set(self._rates)) > _RATE_CHANGES and has_other_machines and not is_right:
            log.warning(
                "the job does not set this learning-rate schedule, which may therefore not end with the data: create "
                "the scheduler before share_data, and pass it to accelerator.prepare or as share_data(scheduler=...)"
            )

    def _set_accumulation(self) -> None:
        shared = self._shared
        if shared.divides_accumulation:
            internals.set_accumulation(self._accelerator, shared.accumulation_steps, self._step != shared.steps_taken)
            self._step = shared.steps_taken

    def finish_at_last_step(self) -> None:
        """Finish once. A pass that another machine has stopped does not: the script's own `finish` follows there."""
        if self._cycle.local.steps >= self._shared.total_steps and not self._has_finished:
            self._has_finished = True
            self._cycle.finish()


class SingleProcessLoader:
    """Stands in for a `JobLoader` in a process that trains alone, so that the same script runs there."""

    def __init__(self, accelerator: Any, loader: Any, settings: DataSettings, steps: Callable[[], int]) -> None:
        self._loader = accelerator.prepare_data_loader(loader)
        self._settings = settings
        self._steps = steps
        self._to_skip = 0
        self.dataset = loader.dataset

    def skipping(self, batches: int) -> SingleProcessLoader:
        """Return the result of `accelerator.skip_first_batches`. Without a job, only the script knows its position."""
        rest = copy.copy(self)
        rest._to_skip = batches
        return rest

    @property
    def total_steps(self) -> int:
        return self._settings.steps_of(self._loader)

    @property
    def epoch(self) -> float:
        return self._steps() * (self._settings.epochs or 1) / self.total_steps

    @property
    def is_done(self) -> bool:
        return self._steps() >= self.total_steps

    def set_epoch(self, epoch: int) -> None:
        self._loader.set_epoch(epoch)

    def __len__(self) -> int:
        if self._settings.epochs is None:
            return self.total_steps * self._settings.accumulation_steps
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        return islice(self._batches(), self._to_skip, None)

    def _batches(self) -> Iterator[Any]:
        count = 0
        while not self.is_done:
            steps_before = self._steps()
            count_before = count
            for batch in self._loader:
                count += 1
                yield batch
                if self.is_done:
                    return
            is_skipping = count_before < count < len(self)  # a resumed script may skip whole epochs
            if self._settings.epochs is not None or (self._steps() == steps_before and not is_skipping):
                return


def unprepared(accelerator: Any, loader: Any) -> Any:
    """Return a loader over the whole dataset, as it was before `accelerator.prepare`. Raises ConfigError."""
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
        return loader  # `share_data` says what is wrong
    internals.add_generator(batch_sampler)
    if type(batch_sampler) is not BatchSampler:
        return loader_like(loader, batch_sampler=batch_sampler)
    return loader_like(
        loader, batch_size=batch_sampler.batch_size, sampler=batch_sampler.sampler, drop_last=batch_sampler.drop_last
    )


def check_shared_data(accelerator: Any) -> None:
    """Raise ConfigError if a process's batch size depends on its machine, or NotSupportedError for an old version."""
    require_version("accelerate", "1.11", "shared data")
    if accelerator.split_batches:
        raise ConfigError(
            "split_batches divides each batch among the processes of one machine, but share_data divides the data "
            "among those of the whole job: remove split_batches, and give the batch size of one process"
        )
