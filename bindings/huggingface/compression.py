"""`CompressionCallback`: the compressed all-reduce of `codec_hook` under the Trainer."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any
from weakref import WeakSet

import torch

from kvstore.bindings.accelerate import checks
from kvstore.bindings.accelerate.compression import prepare_shard, stand_in_for_ddp
from kvstore.bindings.accelerate.internals import unprepared_loader
from kvstore.bindings.accelerate.mesh import choose_mesh
from kvstore.bindings.frameworks.compressor import Compressor
from kvstore.bindings.frameworks.life_cycle import Training
from kvstore.bindings.frameworks.patches import Patches
from kvstore.bindings.huggingface.base import CommunicationCallback
from kvstore.bindings.huggingface.internals import (
    TrainerRun,
    around_batches_of_step,
    around_train_loader,
    callbacks_of,
    optimizers_of,
)
from kvstore.bindings.huggingface.local_steps import LocalStepsCallback
from kvstore.bindings.torch.communication.store import Compression
from kvstore.bindings.torch.ddp.buckets import Patterns
from kvstore.bindings.torch.ddp.job.job import JobChannel, find_job
from kvstore.compression.policy import AUTO
from kvstore.errors import ConfigError

_SHARDING_TRAINERS: WeakSet[Any] = WeakSet()
"""The Trainers whose loader comes from `_loader_of_job`."""


class CompressionCallback(CommunicationCallback[Compressor]):
    """Replaces the Trainer's all-reduce of gradients by a compressed one. In a single process it only logs a warning.

    Add it with `CompressionCallback().attach(trainer)`.

    Args:
        compression_params, exempt: as for `kvstore.bindings.torch.codec_hook`.
        share_data: under `gradkv launch`, shard the training data over the processes of all machines. The Trainer
            shards it only within each machine. It changes nothing without `gradkv launch`.
    """

    def __init__(
        self, compression_params: Compression = AUTO, *, exempt: Patterns = (), share_data: bool = False
    ) -> None:
        super().__init__(Compressor(compression_params, exempt))
        self._share_data = share_data

    def _prepare(self, trainer: Any) -> None:
        super()._prepare(trainer)
        choose_mesh(trainer.accelerator)
        if self._share_data and trainer not in _SHARDING_TRAINERS:
            _SHARDING_TRAINERS.add(trainer)
            around_train_loader(Patches(), trainer, partial(_loader_of_job, trainer))

    def on_train_begin(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Register the hook, and load its state if the Trainer resumes.

        Raises:
            NotSupportedError: the model is under neither DDP nor FSDP2, but for example DeepSpeed or DataParallel; or
                this version of transformers lacks something that the callback needs.
            ConfigError: DDP has a communication hook already, FSDP2 has no replicas, or several processes have no
                process group.
            MismatchError: the machines differ in their steps, or in `average_tokens_across_devices`.
        """
        self._close()
        run = self._new_run(state)
        if run is None:
            raise ConfigError("CompressionCallback needs a Trainer: in a loop of your own, use codec_hook")
        trainer = run.trainer
        if callbacks_of(trainer, LocalStepsCallback):
            raise ConfigError("LocalStepsCallback compresses what it sends: remove CompressionCallback")
        checks.check_compression(trainer.accelerator, trainer.model_wrapped)
        if run.resumed_from is not None:
            checks.check_compression_resumes(trainer.accelerator)
        training = Training(
            trainer.model_wrapped,
            args.device,
            checks.LAUNCH,
            optimizers=partial(optimizers_of, trainer),
            schedulers=[trainer.lr_scheduler],
        )
        if self._cycle.start(training):
            stand_in_for_ddp(run, trainer.accelerator, trainer.model_wrapped, self._cycle)
            self._cycle.expect_run(
                state.global_step, state.max_steps, args.gradient_accumulation_steps, self._share_data
            )
            if run.resumed_from is not None:
                self._cycle.restore(run.resumed_from, state.global_step, strict=True)
            everyone = self._cycle.job_channel()
            if everyone is not None:
                _count_tokens_of_job(run, everyone)
            self._extend(run)

    def on_train_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Leave the Trainer as it was. The hook stays on the model, for the next call of `train`."""
        self._close()


def _count_tokens_of_job(run: TrainerRun, everyone: JobChannel) -> None:
    """Extend `average_tokens_across_devices` from this machine to the job, so that all tokens have the same weight.

    The Trainer divides the loss by its machine's tokens, and multiplies it by its machine's processes. So it is given
    the number of tokens that the machine would have if the job's were spread evenly over all processes.
    """
    trainer = run.trainer
    is_wanted = bool(trainer.args.average_tokens_across_devices)
    everyone.check_settings("CompressionCallback", {"average_tokens_across_devices": is_wanted})
    if not is_wanted:
        return
    processes = trainer.accelerator.num_processes

    def get_batch_samples(method: Callable[..., Any], *args: Any, **kwargs: Any) -> tuple[Any, Any]:
        batches, machine_tokens = method(*args, **kwargs)
        if machine_tokens is None:  # the loss is a mean over the batch
            return batches, None
        shares = everyone.all_gather(float(machine_tokens) / processes, "the tokens of a step", float)
        tokens_per_process = sum(shares.values()) / everyone.size
        return batches, torch.tensor(tokens_per_process * processes, dtype=torch.float32, device=trainer.args.device)

    around_batches_of_step(run, run.trainer, get_batch_samples)


def _loader_of_job(trainer: Any, get_train_dataloader: Callable[[], Any]) -> Any:
    """Return the Trainer's loader, sharded over the job if it has a `CompressionCallback` that asks for that."""
    is_wanted = any(callback._share_data for callback in callbacks_of(trainer, CompressionCallback))
    job = find_job() if is_wanted else None
    if job is None:
        return get_train_dataloader()
    loader = unprepared_loader(trainer.accelerator, get_train_dataloader)
    seed = trainer.args.seed if trainer.args.data_seed is None else trainer.args.data_seed
    return prepare_shard(job, trainer.accelerator, loader, seed)
