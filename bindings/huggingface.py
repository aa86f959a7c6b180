"""Gradient compression and local steps (DiLoCo) for the Trainer of Hugging Face::

    trainer = Trainer(model, args, train_dataset=data, callbacks=[CompressionCallback()])
    trainer = Trainer(model, args, train_dataset=data, callbacks=[LocalStepsCallback(sync_every=100)])

Start the script with `torchrun` or `accelerate launch`. The Trainer's checkpoints include the callback's state, and
its logs include the callback's metrics.
"""

from __future__ import annotations

import contextlib
import copy
import inspect
import logging
import math
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch

from kvstore.bindings.frameworks import accelerated
from kvstore.bindings.frameworks.compressor import Compressor
from kvstore.bindings.frameworks.patches import Patches
from kvstore.bindings.frameworks.trainer_run import LocalRun, Run, find_caller
from kvstore.bindings.torch.ddp.buckets import Patterns
from kvstore.bindings.torch.local_steps import LocalSteps
from kvstore.bindings.torch.store import Compression
from kvstore.compression.policy import AUTO
from kvstore.errors import ConfigError
from kvstore.launchers.startup import TRAINING_UNFINISHED
from kvstore.local_steps.outer import sync_interval

try:
    from transformers import TrainerCallback
except ImportError as error:
    raise ImportError(
        f"kvstore.bindings.huggingface needs transformers ({error}): pip install '.[huggingface]' in a clone",
        name="transformers",
    ) from error

__all__ = ["CompressionCallback", "LocalStepsCallback"]

_log = logging.getLogger("kvstore")


class CompressionCallback(TrainerCallback):  # type: ignore[misc]  # transformers is not read by mypy
    """Replaces the Trainer's all-reduce of gradients by a compressed one. In a single process it only logs a warning.

    Args:
        compression_params, exempt: as for `kvstore.bindings.torch.codec_hook`.
    """

    def __init__(self, compression_params: Compression = AUTO, *, exempt: Patterns = ()) -> None:
        self._compressor = Compressor(compression_params, exempt)
        self._unused = copy.copy(self._compressor)
        """What copies of the callback start from: they may train another model."""
        self._run: Run | None = None

    def on_train_begin(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Register the hook, and load its state if the Trainer resumes.

        Raises:
            NotSupportedError: the model is not wrapped in DDP, for example under DeepSpeed, FSDP or DataParallel.
            ConfigError: DDP has a communication hook already, or several processes have no process group.
        """
        self._end()
        run = Run.find(state)
        if run is None:
            raise ConfigError("CompressionCallback needs a Trainer: in a loop of your own, use codec_hook")
        trainer = run.trainer
        if _uses_local_steps(trainer):
            raise ConfigError("LocalStepsCallback compresses what it sends: remove CompressionCallback")
        if accelerated.attach(self._compressor, trainer.accelerator, trainer.model_wrapped):
            if run.checkpoint is not None:
                accelerated.load_compressor(self._compressor, run.checkpoint)
            run.before_save(self._save)
            run.log_metrics(self._compressor)
            self._run = run

    def on_train_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Leave the Trainer as it was. The hook stays on the model, for the next call of `train`."""
        self._end()

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_compressor": copy.copy(self._unused), "_run": None}

    def _save(self, directory: Path) -> None:
        assert self._run is not None
        if not self._run.trainer.args.save_only_model:
            accelerated.save_compressor(self._compressor, directory)

    def _end(self) -> None:
        if self._run is not None:
            self._run.close()
        self._run = None


class LocalStepsCallback(TrainerCallback):  # type: ignore[misc]
    """Lets replicas train independently, and synchronizes their models every `sync_every` optimizer steps.

    Under `torchrun` or `accelerate launch`, a replica is one machine, or one process if the job has a single machine.
    Under `gradkv launch`, it is one worker with its own Trainer; frozen parameters are not compared then, so
    load the same model on all workers. In a single process the callback only logs a warning.

    Only trainable parameters are sent, such as LoRA adapters. Training always ends with one model on all processes.

    Args:
        sync_every, settings: as for `kvstore.bindings.torch.LocalSteps`. `every` is an alias of `sync_every`.
    """

    def __init__(self, every: int | None = None, *, sync_every: int | None = None, **settings: Any) -> None:
        accelerated.check_settings(settings)
        self._settings = settings | {"sync_every": sync_interval(sync_every, every)}
        self._local: LocalSteps | None = None
        self._run: LocalRun | None = None

    def on_init_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Keep DDP from broadcasting the whole model at the start: `LocalSteps` sends only what differs."""
        trainer = find_caller(state).get("self")
        if (
            trainer is not None
            and "init_sync" in inspect.signature(torch.nn.parallel.DistributedDataParallel).parameters
        ):
            trainer.accelerator.prepare_model = partial(_prepare_without_broadcast, trainer)

    def on_train_begin(self, args: Any, state: Any, control: Any, model: Any = None, **others: Any) -> None:
        """Join the job, and load this replica's state if the Trainer resumes.

        Raises:
            NotSupportedError: DeepSpeed, FSDP or model parallelism is enabled.
            KVStoreError: as `kvstore.bindings.torch.LocalSteps`.
        """
        self._end()
        run = Run.find(state)
        if run is not None:
            accelerated.check_data_parallel(run.trainer.accelerator, model, "local steps")
        model, first = accelerated.unwrapped(model), self._local is None
        local = self._local = accelerated.start_local_steps(model, self._settings, self._local, args.world_size > 1)
        if local is None:
            return
        if args.world_size > 1:
            TRAINING_UNFINISHED.set()  # no event tells a callback of an exception
        if first and args.world_size == 1:
            _warn_of_shared_gpus(args, local)
        local.register_state(*filter(None, (others.get("optimizer"), others.get("lr_scheduler"))))
        if run is not None:
            self._run = LocalRun(run, local, self._settings["sync_every"])
        if local.steps:  # the job resumed from a periodic checkpoint, or this worker replaces a lost one
            state.global_step = local.steps

    def on_step_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Count the step, also one that the gradient scaler skipped. A round waits for the other replicas."""
        if self._local is not None:
            self._local.step()
        if self._run is not None:
            self._run.step_ended(control)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Synchronize after the last epoch, before the Trainer evaluates and saves."""
        if self._run is not None and (control.should_training_stop or math.ceil(state.epoch) >= state.num_train_epochs):
            self._run.finish()

    def on_train_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Make sure that all processes have one model, and leave the Trainer as it was."""
        if self._local is not None:
            self._local.finish()
        if self._run is not None:
            self._run.share_best_model()
        TRAINING_UNFINISHED.clear()
        self._end()

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_local": None, "_run": None}

    def _end(self) -> None:
        if self._run is not None:
            self._run.close()
        self._run = None


def _uses_local_steps(trainer: Any) -> bool:
    return any(isinstance(callback, LocalStepsCallback) for callback in trainer.callback_handler.callbacks)


def _prepare_without_broadcast(trainer: Any, *args: Any, **kwargs: Any) -> Any:
    accelerator, handler = trainer.accelerator, trainer.accelerator.ddp_handler
    with Patches() as patches:
        if handler is not None and _uses_local_steps(trainer):
            options = handler.to_kwargs() | {"init_sync": False}
            stand_in = SimpleNamespace(to_kwargs=lambda: options, register_comm_hook=handler.register_comm_hook)
            patches.set(accelerator, "ddp_handler", stand_in)
        return type(accelerator).prepare_model(accelerator, *args, **kwargs)


def _warn_of_shared_gpus(args: Any, local: LocalSteps) -> None:
    with contextlib.suppress(ConfigError):  # workers that were started by hand have no local rank
        if getattr(args, "n_gpu", 0) > 1 and local.kvstore.local_rank > 0:
            _log.warning(
                "several workers on this machine each use all %d GPUs: launch them with --gpus-per-worker 1", args.n_gpu
            )
