"""`CompressionCallback`: the compressed all-reduce of `codec_hook` under the Trainer."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING
from weakref import WeakSet

import torch
from torch.utils.data import DataLoader

from kvstore.bindings.accelerate import checks
from kvstore.bindings.accelerate.compression import prepare_shard, stand_in_for_ddp
from kvstore.bindings.accelerate.internals import unprepared_loader
from kvstore.bindings.accelerate.mesh import choose_mesh
from kvstore.bindings.frameworks.compressor import Compressor
from kvstore.bindings.frameworks.data_default import explain_default
from kvstore.bindings.frameworks.life_cycle import TrainingRunSpec
from kvstore.bindings.frameworks.patches import Patches

# `base` must come first. Under `launch --local-steps`, importing it runs `automatic.install`, which needs the others.
from kvstore.bindings.huggingface.base import CommunicationCallback, TrainerExtension
from kvstore.bindings.huggingface.entry_points import install as install_entry_points
from kvstore.bindings.huggingface.internals import (
    StepBatches,
    TrainerRun,
    around_batches_of_step,
    around_train_loader,
    callbacks_of,
    optimizers_of,
)
from kvstore.bindings.huggingface.local_steps import LocalStepsCallback
from kvstore.bindings.torch.communication.store import Compression
from kvstore.bindings.torch.ddp.buckets import Patterns
from kvstore.bindings.torch.ddp.job.job import JobChannel, find_job, job_to_average_over
from kvstore.compression.policy import AUTO
from kvstore.errors import ConfigError

if TYPE_CHECKING:
    from accelerate.data_loader import DataLoaderShard
    from transformers import Trainer, TrainerControl, TrainerState, TrainingArguments

_SHARDING_TRAINERS: WeakSet[Trainer] = WeakSet()
"""The Trainers whose loader comes from `_loader_of_job`."""


class CompressionCallback(CommunicationCallback[Compressor, TrainerExtension]):
    """A Trainer callback that replaces the all-reduce of gradients by a compressed one.

    Add it with `attach`, or like any other callback. It needs no servers. In a single process it only logs a warning.

    Args:
        compression_params: The codec: its name, or a mapping with its `type` and parameters, such as
            `{"type": "auto", "bits": 4}`. `gradkv codecs` lists the codecs. Default: `{"type": "auto"}`, which sends
            two bits per element.
        exempt: One shell pattern or several, such as `"lm_head.*"`. Parameters whose names match are sent uncompressed.
            Default: ().
        share_data: Under `gradkv launch`, shard the training data over the processes of all machines. The Trainer
            shards it only within each machine. Pass False if the script gives each machine its own data. It changes
            nothing without `gradkv launch`. Default: None, which means True unless the Trainer resumes a training
            that did not shard its data.

    Raises:
        ParameterError: A parameter of the codec is invalid, the codec needs servers, or (from `train`) a pattern
            matches no parameter.
        UnknownNameError: The codec is not registered.
        NotSupportedError: (from `train`) The model is under neither DDP nor FSDP2, but for example DeepSpeed or
            DataParallel. Or this version of transformers lacks something that the callback needs.
        ConfigError: (from `train`) DDP has a communication hook already, FSDP2 has no replicas, or several processes
            have no process group.
        MismatchError: (from `train`) The machines differ in their steps, or in `average_tokens_across_devices`.

    Example:
        # torchrun --standalone --nproc-per-node 2 example.py
        from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments
        from kvstore.bindings.huggingface import CompressionCallback

        model = GPT2LMHeadModel(GPT2Config(n_layer=1, n_head=1, n_embd=16, n_positions=8))
        data = [{"input_ids": [i, i + 1, i + 2], "labels": [i, i + 1, i + 2]} for i in range(64)]
        args = TrainingArguments("output", num_train_epochs=1, use_cpu=True, save_strategy="no", report_to="none")

        trainer = Trainer(model, args, train_dataset=data)
        CompressionCallback().attach(trainer)
        trainer.train()
    """

    def __init__(
        self, compression_params: Compression = AUTO, *, exempt: Patterns = (), share_data: bool | None = None
    ) -> None:
        """Validate the codec and keep the settings. The hook is registered only when training begins."""
        super().__init__(Compressor(compression_params, exempt))
        self._share_data = share_data
        install_entry_points()

    def _prepare(self, trainer: Trainer) -> None:
        """Also choose FSDP2's mesh, and unless `share_data` is False have the Trainer's loader sharded over the job."""
        super()._prepare(trainer)
        choose_mesh(trainer.accelerator)
        if self._share_data is not False and trainer not in _SHARDING_TRAINERS:
            _SHARDING_TRAINERS.add(trainer)
            around_train_loader(Patches(), trainer, partial(_loader_of_job, trainer))

    def _shards_data(self) -> bool:
        """Return whether the data is sharded over a job of `gradkv launch`. Every process calls it."""
        if self._share_data is not None:
            return self._share_data and find_job() is not None

        checkpoint = self._loop and self._loop.arguments.get("resume_from_checkpoint")
        return job_to_average_over() is not None and not (
            checkpoint and self._cycle.was_saved_unshared(Path(checkpoint))
        )

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **others: object
    ) -> None:
        """Check the setup, register the compressing hook, and load its state if the Trainer resumes.

        In a single process, it only warns. Under `gradkv launch`, it also extends `average_tokens_across_devices` to
        the whole job.

        The class's docstring lists the errors.
        """
        self._close()
        run = self._new_run(state)
        trainer = run.trainer
        if callbacks_of(trainer, LocalStepsCallback):
            raise ConfigError("LocalStepsCallback compresses what it sends: remove CompressionCallback")
        checks.check_compression(trainer.accelerator, trainer.model_wrapped)
        if run.resumed_from is not None:
            checks.check_compression_resumes(trainer.accelerator)

        training = TrainingRunSpec(trainer.model_wrapped, args.device, checks.LAUNCH)

        # `attach` returns False in a single process, where the callback then does nothing.
        if self._cycle.attach(training.model, training.remedy):
            # Runs of different lengths also differ in the schedules that `start` compares, so name that cause first.
            self._cycle.expect_run(
                state.global_step, state.max_steps, args.gradient_accumulation_steps, self._shards_data()
            )
            self._cycle.start(training, [*optimizers_of(trainer), trainer.lr_scheduler])
            stand_in_for_ddp(run, trainer.accelerator, trainer.model_wrapped, self._cycle)
            if run.resumed_from is not None:
                self._cycle.restore(run.resumed_from)

            # Only a job of `gradkv launch` has this channel.
            job_channel = self._cycle.job_channel()
            if job_channel is not None:
                _count_tokens_of_job(run, job_channel)
            self._extension = TrainerExtension(run, self._cycle)

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **others: object
    ) -> None:
        """Undo the callback's changes to the Trainer. The hook stays on the model, for the next call of `train`."""
        self._close()


def _count_tokens_of_job(run: TrainerRun, everyone: JobChannel) -> None:
    """Extend `average_tokens_across_devices` from this machine to the job, so that all tokens have the same weight.

    All machines must agree on that setting, which is checked first. If it is off, nothing is patched. Otherwise each
    step gains one all-gather.

    The Trainer divides the loss by its machine's tokens, and multiplies it by its machine's processes. So it is given
    the number of tokens that the machine would have if the job's were spread evenly over all processes.
    """
    trainer = run.trainer
    is_wanted = bool(trainer.args.average_tokens_across_devices)
    everyone.check_settings("CompressionCallback", {"average_tokens_across_devices": is_wanted})
    if not is_wanted:
        return
    processes = trainer.accelerator.num_processes

    def get_batch_samples[**P](method: Callable[P, StepBatches], *args: P.args, **kwargs: P.kwargs) -> StepBatches:
        """Return a step's batches, and this machine's token count as if the job's tokens were spread evenly.

        This takes an all-gather over the job. A count of None is passed on without one.
        """
        batches, machine_tokens = method(*args, **kwargs)

        # Without a token count, the loss is a mean over the batch.
        if machine_tokens is None:
            return batches, None

        # Each process reports an equal part of its machine's tokens.
        shares = everyone.all_gather(float(machine_tokens) / processes, "the tokens of a step", float)
        tokens_per_process = sum(shares.values()) / everyone.size
        return batches, torch.tensor(tokens_per_process * processes, dtype=torch.float32, device=trainer.args.device)

    around_batches_of_step(run, run.trainer, get_batch_samples)


def _loader_of_job(
    trainer: Trainer, get_train_dataloader: Callable[[], DataLoader[object]]
) -> DataLoader[object] | DataLoaderShard:
    """Return the Trainer's loader, sharded over the job if it has a `CompressionCallback` that shards the data.

    Otherwise the result of `get_train_dataloader` is returned unchanged.
    """
    callback = next((each for each in callbacks_of(trainer, CompressionCallback) if each._shards_data()), None)
    if callback is None or (job := find_job()) is None:
        return get_train_dataloader()

    loader = unprepared_loader(trainer.accelerator, get_train_dataloader)
    seed = trainer.args.seed if trainer.args.data_seed is None else trainer.args.data_seed
    with explain_default(callback._share_data is None, loader):
        return prepare_shard(job, trainer.accelerator, loader, seed)
