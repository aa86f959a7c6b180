"""`CompressionCallback`: the compressed all-reduce of `codec_hook` under Lightning's DDP strategy."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING
from weakref import WeakSet

from torch import nn
from torch.utils.data import DataLoader

from kvstore.bindings.frameworks.compressor import Compressor
from kvstore.bindings.frameworks.data_default import explain_default
from kvstore.bindings.lightning import internals
from kvstore.bindings.lightning.base import CommunicationCallback, TrainerExtension, spec_of
from kvstore.bindings.lightning.packages import is_instance
from kvstore.bindings.torch.ddp.job.data import shard_loader
from kvstore.bindings.torch.ddp.job.job import find_job, has_other_workers, job_to_average_over
from kvstore.compression.policy import AUTO
from kvstore.errors import ConfigError

if TYPE_CHECKING:
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.trainer.states import RunningStage

_SHARDING_TRAINERS: WeakSet[Trainer] = WeakSet()
"""The Trainers whose loaders come from `_loader_of_job`."""


class CompressionCallback(CommunicationCallback[Compressor, TrainerExtension]):
    """A Lightning callback that compresses the gradients which DDP all-reduces in every step.

    It works on any device, and needs no servers.

    Args:
        compression_params: The codec: its name, or a mapping with its `type` and parameters, such as
            `{"type": "auto", "bits": 4}`. `gradkv codecs` lists the codecs. Default: `{"type": "auto"}`, which sends
            two bits per element.
        exempt: One shell pattern or several, such as `"head.*"`. Parameters of the LightningModule whose names match
            are sent uncompressed. Default: ().
        share_data: Under `gradkv launch`, shard the training data over the processes of all machines. Lightning shards
            it only within each machine. Pass False if the script gives each machine its own data. It changes nothing
            without `gradkv launch`. Default: None, which means True unless the Trainer resumes a training that did
            not shard its data.

    Raises:
        ParameterError: A parameter of the codec is invalid, the codec needs servers, or (from `fit`) a pattern matches
            no parameter.
        UnknownNameError: The codec is not registered.
        NotSupportedError: (from `fit`) The strategy is not DDP.
        ConfigError: (from `fit`) DDP has another communication hook, or a parameter is unfrozen after DDP has
            wrapped the model.

    Example:
        import lightning.pytorch as pl
        import torch
        from kvstore.bindings.lightning import CompressionCallback

        class Model(pl.LightningModule):
            def __init__(self):
                super().__init__()
                self.net = torch.nn.Linear(8, 1)

            def training_step(self, inputs):
                return self.net(inputs).square().mean()

            def configure_optimizers(self):
                return torch.optim.AdamW(self.parameters())

        trainer = pl.Trainer(accelerator="cpu", devices=2, max_epochs=1, callbacks=[CompressionCallback()])
        trainer.fit(Model(), torch.utils.data.DataLoader(torch.randn(128, 8), batch_size=8))
    """

    def __init__(
        self,
        compression_params: Mapping[str, object] | str = AUTO,
        *,
        exempt: Sequence[str] | str = (),
        share_data: bool | None = None,
    ) -> None:
        """Validate the codec and keep the settings. The hook is registered only when training starts."""
        super().__init__(Compressor(compression_params, exempt))
        self._share_data = share_data

    @property
    def state_key(self) -> str:
        """The name of this callback's entry in Lightning's checkpoints."""
        return "gradkv.CompressionCallback"

    def _reset(self) -> None:
        """Forget the current run, including how its data was sharded and which parameters were frozen."""
        super()._reset()
        self._has_sharded = False
        self._frozen: list[tuple[str, nn.Parameter]] = []
        """The parameters that were frozen when Lightning wrapped the model in DDP, with their names."""

    def __getstate__(self) -> dict[str, object]:
        """Return the state for a copy, which has the settings but no parameters."""
        return super().__getstate__() | {"_frozen": []}

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Check the Trainer. Under `gradkv launch`, have its train loader sharded over the job, unless that is off."""
        super().setup(trainer, pl_module, stage)
        may_shard = stage == "fit" and self._share_data is not False
        if may_shard and find_job() is not None and trainer not in _SHARDING_TRAINERS:
            internals.wrap_loader_preparation(trainer, partial(_loader_of_job, trainer))
            _SHARDING_TRAINERS.add(trainer)

    def _shards_data(self) -> bool:
        """Return whether the train loader is to be sharded over the job. Every process calls it."""
        if self._share_data is not None or self._has_sharded:
            return self._share_data is not False
        saved = None if self._loaded is None else self._loaded["state"]
        return job_to_average_over() is not None and not self._cycle.was_saved_unshared(saved)

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Record the parameters that DDP leaves out, and refuse a `BackboneFinetuning` that would unfreeze them."""
        if trainer.world_size == 1:
            return

        self._frozen = [(name, tensor) for name, tensor in pl_module.named_parameters() if not tensor.requires_grad]
        for callback in trainer.callbacks if self._frozen else ():
            is_finetuning = is_instance(callback, "BackboneFinetuning")
            if is_finetuning and not 0 <= trainer.max_epochs <= callback.unfreeze_backbone_at_epoch:
                raise _unfrozen_error("the backbone of BackboneFinetuning")

    def _trains_alone(self, trainer: Trainer) -> bool:
        """Return whether the Trainer has one process, and `gradkv launch` has no other workers."""
        return super()._trains_alone(trainer) and not has_other_workers()

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Register the hook, and load its state if Lightning has read a checkpoint. In a single process, only warn.

        Under `gradkv launch`, it also checks that all machines will take the same steps.
        """
        schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
        if not self._cycle.start(spec_of(trainer), [*trainer.optimizers, *schedulers]):
            self._reset()
            return

        if find_job() is not None:
            steps = trainer.estimated_stepping_batches
            accumulation_steps = trainer.accumulate_grad_batches
            self._cycle.expect_run(trainer.global_step, steps, accumulation_steps, self._has_sharded)
        if self._loaded is not None:
            self._cycle.restore_dict(self._loaded["state"])
            self._loaded = None
        self._extension = TrainerExtension(trainer, pl_module, self._cycle)

    def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, batch: object, batch_idx: int) -> None:
        """Refuse a newly unfrozen parameter. On a machine without DDP, first give all machines the same weights."""
        super().on_train_batch_start(trainer, pl_module, batch, batch_idx)
        for name, tensor in self._frozen:
            if tensor.requires_grad:
                raise _unfrozen_error(f"parameter {name!r}")

        if self._stands_in_for_ddp:
            self._cycle.before_forward()

    def on_after_backward(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """On a machine without DDP, average the gradients over the job after a step's last backward pass."""
        if self._stands_in_for_ddp and not internals.is_accumulating(trainer):
            self._cycle.after_backward()

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: object, batch: object, batch_idx: int
    ) -> None:
        """Log the metrics if the batch has ended with an optimizer step, and Lightning logs now."""
        if self._extension is not None:
            self._extension.end_batch(trainer, self._extension.has_stepped(trainer))

    @property
    def _stands_in_for_ddp(self) -> bool:
        """Whether this is a machine with one device, on which Lightning does not wrap the model."""
        return self._extension is not None and self._cycle.needs_after_backward


def _loader_of_job(
    trainer: Trainer, prepare: Callable[..., object], loader: DataLoader[object], shuffle: bool, mode: RunningStage
) -> object:
    """Return `loader` as Lightning's `prepare` returns it, or sharded over the job.

    It is sharded only for training under `gradkv launch`, and only if a `CompressionCallback` shards the data.
    """
    callback = next((each for each in trainer.callbacks if isinstance(each, CompressionCallback)), None)
    job = find_job()
    if job is None or callback is None or mode != "train" or not callback._shards_data():
        return prepare(loader, shuffle=shuffle, mode=mode)

    # As under DDP, the training data is always shuffled, with the seed of `seed_everything`.
    seed = int(os.environ.get("PL_GLOBAL_SEED", "0"))
    callback._has_sharded = True
    with explain_default(callback._share_data is None, loader):
        return shard_loader(job, loader, seed, shuffle=not trainer.overfit_batches)


def _unfrozen_error(what: str) -> ConfigError:
    """Return the error that DDP would not average the gradients of `what`, which is unfrozen too late."""
    return ConfigError(
        f"{what} was frozen when Lightning wrapped the model, so DDP would not average its gradient, and the ranks' "
        "models would diverge: unfreeze it before a new call of fit(), or freeze it only in on_train_start and use "
        "strategy='ddp_find_unused_parameters_true'"
    )
