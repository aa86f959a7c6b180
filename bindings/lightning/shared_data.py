"""Shared data: Lightning's training loop reads the job's batches, and not those of its own loader."""

from __future__ import annotations

import contextlib
import fnmatch
import math
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torch.utils.data import DataLoader, DistributedSampler

from kvstore.bindings.frameworks.data_default import shares_by_default
from kvstore.bindings.frameworks.local_run import LocalRun
from kvstore.bindings.frameworks.patches import Patches, counted_from
from kvstore.bindings.lightning import internals
from kvstore.bindings.lightning.packages import is_instance
from kvstore.bindings.torch.checkpoint.registered import is_schedule
from kvstore.bindings.torch.communication.launched import worker_name
from kvstore.bindings.torch.communication.store import Store, open_store
from kvstore.bindings.torch.local_steps.checkpoint.file_names import file_of
from kvstore.bindings.torch.local_steps.data.shared_loader import SharedLoader
from kvstore.errors import ConfigError

if TYPE_CHECKING:
    from lightning.pytorch import Trainer


class Fetcher:
    """A replacement for Lightning's data fetcher, which yields the batches of a `SharedLoader`.

    It reads no batch ahead, and one iterator serves all epochs.
    """

    done = False
    """Always False. Only a step shows whether an epoch has ended, since the job's plan may change in it."""

    def __init__(self, loader: SharedLoader, trainer: Trainer) -> None:
        """Create the one iterator over the loader's batches that all epochs share."""
        # `fetched` counts this epoch's batches, and `_step_ends_at` is the count at which the current step ends.
        self.fetched = self._step_ends_at = 0
        self._loader = loader
        self._trainer = trainer
        self._batches: Iterator[object] = loader.batches()

    def __iter__(self) -> Fetcher:
        """Reset the batch count for a new epoch. The batches continue where the last epoch ended."""
        self.fetched = self._step_ends_at = 0
        return self

    def __next__(self) -> tuple[object, int, int]:
        """Return a batch, its index in the epoch, and the index of its loader, which is 0.

        If the job divides the accumulation, the first batch of a step also sets the Trainer's
        `accumulate_grad_batches`.
        """
        batch = next(self._batches)
        if self._loader.divides_accumulation and self.fetched == self._step_ends_at:
            internals.set_accumulation(self._trainer, counted_from(self.fetched, self._loader.accumulation_steps))
            self._step_ends_at += self._loader.accumulation_steps

        self.fetched += 1
        return batch, self.fetched - 1, 0

    def teardown(self) -> None:
        """Drop the iterator, which ends the loader's worker processes."""
        self._batches = iter(())


def is_default(store: Store, trainer: Trainer, loader: object, saved: Mapping[str, Any] | None) -> bool:
    """Return whether a launched job divides the data of a Trainer with `share_data=None`. All its processes call it.

    It does not if the Trainer spans the job, or if the script shards `loader` over the job itself. Otherwise this joins
    the job's `store` to decide. `saved` is the state of local steps in the checkpoint that Lightning has read, if any.
    """
    strategy = trainer.strategy
    worker = worker_name()
    is_one_worker = strategy.reduce_boolean_decision(strategy.broadcast(worker) == worker and worker is not None)
    if trainer.world_size > 1 and not is_one_worker:
        return False

    shares = False
    if trainer.is_global_zero:
        with _folder_with_first_file(saved) as folder:
            shares = shares_by_default(open_store(store), folder)

    sampler = getattr(loader, "sampler", None)
    has_own_shards = isinstance(sampler, DistributedSampler) and sampler.num_replicas > trainer.world_size
    return bool(strategy.broadcast(shares and not has_own_shards))


@contextlib.contextmanager
def _folder_with_first_file(saved: Mapping[str, Any] | None) -> Iterator[Path]:
    """Yield a temporary folder with one process's file of `saved`, which tells how its job has read the data.

    `saved` is the state of local steps in Lightning's checkpoint. Without one, the folder is empty.
    """
    with tempfile.TemporaryDirectory(prefix="framework_checkpoint.") as folder:
        files = {} if saved is None else saved.get("files", {})
        for name in fnmatch.filter(sorted(files), file_of(Path(), "[0-9]*", 0).name)[:1]:
            files[name].cpu().numpy().tofile(Path(folder, Path(name).name))
        yield Path(folder)


def check(trainer: Trainer) -> None:
    """Raise ConfigError for an option or a callback of the Trainer that conflicts with shared data."""
    internals.check_version(trainer, "2.6", "shared data")

    has_epochs = trainer.max_epochs >= 0
    has_steps = trainer.max_steps >= 0
    if trainer.fast_dev_run:
        raise _refused("fast_dev_run", "try the script without share_data, or with a small max_steps")
    if has_epochs == has_steps:
        raise _refused(f"max_epochs={trainer.max_epochs} with max_steps={trainer.max_steps}", "set exactly one of them")
    if trainer.overfit_batches:
        raise _refused(f"overfit_batches={trainer.overfit_batches}", "train on a torch.utils.data.Subset")
    if isinstance(trainer.limit_train_batches, int) or trainer.limit_train_batches != 1.0:
        remedy = "train on a torch.utils.data.Subset, or use max_steps"
        raise _refused(f"limit_train_batches={trainer.limit_train_batches}", remedy)
    if trainer.reload_dataloaders_every_n_epochs:
        raise _refused("reload_dataloaders_every_n_epochs", "remove it, since the job has one dataset")
    if isinstance(trainer.val_check_interval, float) and trainer.val_check_interval != 1.0:
        remedy = "give a number of batches, since the length of an epoch changes with the job's workers"
        raise _refused(f"val_check_interval={trainer.val_check_interval}", remedy)

    for callback in trainer.callbacks:
        if is_instance(callback, "GradientAccumulationScheduler"):
            raise _refused(type(callback).__name__, "set a constant accumulate_grad_batches")
        if is_instance(callback, "StochasticWeightAveraging"):
            raise _refused(type(callback).__name__, "it replaces the scheduler and adds an epoch; use WeightAveraging")


def share(run: LocalRun, trainer: Trainer, patches: Patches, batch_steps: int) -> None:
    """Hand the Trainer's loader to the job, and make Lightning train on the job's batches.

    Args:
        run: The run that is starting.
        trainer: The Trainer, whose `max_epochs` or `max_steps` ends the job.
        patches: Undoes the changes to the Trainer when it is closed.
        batch_steps: How far `global_step` advances in one step of the job.

    Raises:
        ConfigError: The loader, the `training_step` or a scheduler does not work with shared data.
    """
    loader = trainer.train_dataloader
    if not isinstance(loader, DataLoader):
        remedy = "train on one torch.utils.data.DataLoader; ConcatDataset and StackDataset combine datasets"
        raise _refused(f"a train loader of type {type(loader).__name__}", remedy)

    # With a `DistributedSampler`, `estimated_stepping_batches` would depend on the machine.
    if isinstance(loader.sampler, DistributedSampler):
        raise _refused("a DistributedSampler in the train loader", "remove it, since the job divides the data")
    if run.settings.divide_batch and batch_steps > 1:
        raise _refused("divide_batch=True and several optimizers", "remove divide_batch")
    if internals.steps_take_iterator(trainer):
        raise _refused("training_step(dataloader_iter)", "let it take a batch")
    for config in trainer.lr_scheduler_configs:
        if not config.reduce_on_plateau and not is_schedule(config.scheduler):
            remedy = "use a scheduler of torch.optim.lr_scheduler, which the job can set to its progress"
            raise _refused(type(config.scheduler).__name__, remedy)

    run_length: dict[str, int] = {"epochs": trainer.max_epochs}
    if trainer.max_steps >= 0:
        run_length = {"steps": math.ceil(trainer.max_steps / batch_steps)}
    accumulation = trainer.accumulate_grad_batches
    shared = run.share_data(
        loader,
        accumulation_steps=accumulation,
        divide_batch=bool(run.settings.divide_batch),
        divide_accumulation=run.settings.divide_accumulation,
        **run_length,
    )
    run.report_surplus_machines(shared, trainer.max_steps)

    patches.callback(internals.set_accumulation, trainer, accumulation)  # The fetcher may change it.
    internals.replace_fetcher(patches, trainer, Fetcher(shared, trainer))

    # A float interval can only be 1.0 here, which means after each epoch's last batch.
    if isinstance(trainer.val_check_interval, float):
        internals.validate_every(trainer, math.inf)


def _refused(what: str, remedy: str) -> ConfigError:
    """Return the error that shared data cannot be combined with `what`."""
    return ConfigError(f"shared data (share_data=True) cannot be combined with {what}: {remedy}")
