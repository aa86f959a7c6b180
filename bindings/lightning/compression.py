"""`CompressionCallback`: the compressed all-reduce of `codec_hook` under Lightning's DDP strategy."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any
from weakref import WeakSet

from kvstore.bindings.frameworks.compressor import Compressor
from kvstore.bindings.frameworks.life_cycle import TrainingRunSpec
from kvstore.bindings.lightning import internals
from kvstore.bindings.lightning.base import CommunicationCallback
from kvstore.bindings.torch.ddp.job.data import shard_loader
from kvstore.bindings.torch.ddp.job.job import find_job, has_other_workers
from kvstore.compression.policy import AUTO

_SHARDING_TRAINERS: WeakSet[Any] = WeakSet()
"""The Trainers whose loaders come from `_loader_of_job`."""


class CompressionCallback(CommunicationCallback[Compressor]):
    """A Lightning callback that compresses the gradients which DDP all-reduces in every step.

    It works on any device, and needs no servers.

    Args:
        compression_params: The codec: its name, or a mapping with its `type` and parameters, such as
            `{"type": "auto", "bits": 4}`. `gradkv codecs` lists the codecs. Default: `{"type": "auto"}`, which sends
            two bits per element.
        exempt: One shell pattern or several, such as `"head.*"`. Parameters of the LightningModule whose names match
            are sent uncompressed. Default: ().
        share_data: Under `gradkv launch`, shard the training data over the processes of all machines. Lightning shards
            it only within each machine. It changes nothing without `gradkv launch`. Default: False.

    Raises:
        ParameterError: A parameter of the codec is invalid, the codec needs servers, or (from `fit`) a pattern matches
            no parameter.
        UnknownNameError: The codec is not registered.
        NotSupportedError: (from `fit`) The strategy is not DDP.
        ConfigError: (from `fit`) DDP has another communication hook.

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
        compression_params: Mapping[str, Any] | str = AUTO,
        *,
        exempt: Sequence[str] | str = (),
        share_data: bool = False,
    ) -> None:
        """Validate the codec and keep the settings. The hook is registered only when training starts."""
        super().__init__(Compressor(compression_params, exempt))
        self._share_data = share_data

    @property
    def state_key(self) -> str:
        """The name of this callback's entry in Lightning's checkpoints."""
        return "gradkv.CompressionCallback"

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        """Check the Trainer. With `share_data` under `gradkv launch`, have its train loader sharded over the job."""
        super().setup(trainer, pl_module, stage)
        if stage == "fit" and self._share_data and find_job() is not None and trainer not in _SHARDING_TRAINERS:
            internals.wrap_loader_preparation(trainer, partial(_loader_of_job, trainer))
            _SHARDING_TRAINERS.add(trainer)

    def _trains_alone(self, trainer: Any) -> bool:
        """Return whether the Trainer has one process, and `gradkv launch` has no other workers."""
        return super()._trains_alone(trainer) and not has_other_workers()

    def _start(self, trainer: Any, training: TrainingRunSpec) -> bool:
        """Register the hook. Under `gradkv launch`, also check that all machines will take the same steps.

        Returns False in a single process.
        """
        if not super()._start(trainer, training):
            return False
        if find_job() is not None:
            steps = trainer.estimated_stepping_batches
            accumulation_steps = trainer.accumulate_grad_batches
            self._cycle.expect_run(trainer.global_step, steps, accumulation_steps, self._share_data)
        return True

    def on_train_batch_start(self, trainer: Any, pl_module: Any, batch: Any, batch_idx: int) -> None:
        """On a machine without DDP, also give all machines the same weights before the first forward pass."""
        super().on_train_batch_start(trainer, pl_module, batch, batch_idx)
        if self._stands_in_for_ddp:
            self._cycle.before_forward()

    def on_after_backward(self, trainer: Any, pl_module: Any) -> None:
        """On a machine without DDP, average the gradients over the job after a step's last backward pass."""
        if self._stands_in_for_ddp and not internals.is_accumulating(trainer):
            self._cycle.after_backward()

    @property
    def _stands_in_for_ddp(self) -> bool:
        """Whether this is a machine with one device, on which Lightning does not wrap the model."""
        return self._module is not None and self._cycle.needs_after_backward


def _loader_of_job(trainer: Any, prepare: Callable[..., Any], loader: Any, shuffle: bool, mode: Any) -> Any:
    """Return `loader` as Lightning's `prepare` returns it, or sharded over the job.

    It is sharded only for training under `gradkv launch`, and only if a `CompressionCallback` has `share_data`.
    """
    is_wanted = any(isinstance(each, CompressionCallback) and each._share_data for each in trainer.callbacks)
    job = find_job()
    if job is None or not is_wanted or mode != "train":
        return prepare(loader, shuffle=shuffle, mode=mode)
    # As under DDP, the training data is always shuffled, with the seed of `seed_everything`.
    seed = int(os.environ.get("PL_GLOBAL_SEED", "0"))
    return shard_loader(job, loader, seed, shuffle=not trainer.overfit_batches)
