"""Local steps (DiLoCo) for the Trainer of Hugging Face, of whole models and of LoRA's adapters::

from transformers import Trainer, TrainingArguments
from kvstore.bindings.huggingface import LocalStepsCallback

kv = kvstore.create("dist_sync")                        # kvstore-server launch -n 2 -- python train.py, or srun
trainer = Trainer(
    model, TrainingArguments(output_dir=f"out/{kv.rank}", max_steps=1000),
    train_dataset=data.shard(kv.num_workers, kv.rank),  # each worker learns from a part of its own
    callbacks=[LocalStepsCallback(sync_every=100)],
)
trainer.train()
"""

from __future__ import annotations

import contextlib
import logging
from typing import Any

from kvstore.bindings.torch.local_steps import LocalSteps
from kvstore.bindings.torch.parameters import Source
from kvstore.errors import ConfigError
from kvstore.optimizer.outer import sync_interval

try:
    from transformers import TrainerCallback
except ImportError as error:
    raise ImportError(
        f"kvstore.bindings.huggingface needs transformers ({error}): pip install '.[huggingface]' in a clone",
        name="transformers",
    ) from error

_log = logging.getLogger("kvstore")


class _TrainedOnly(LocalSteps):
    """Leaves the frozen base model alone at the start: every worker has loaded it."""

    def _share_fixed(self, model: Source) -> None:
        pass


class LocalStepsCallback(TrainerCallback):  # type: ignore[misc]  # transformers is not read by mypy
    """Lets each worker train with its own Trainer, and synchronises their models every `sync_every` optimizer steps.

    Only parameters that are trained travel: with peft's LoRA the adapters, a few megabytes. These begin with rank 0's
    values. Frozen ones are not compared: load the same model on all workers.
    """

    def __init__(self, every: int | None = None, *, sync_every: int | None = None, **settings: Any) -> None:
        """`settings`: as of `kvstore.bindings.torch.LocalSteps`, such as `kvstore` and `compression_params`."""
        self._every, self._settings = sync_interval(sync_every, every), settings
        self._local: Any = None

    def on_train_begin(self, args: Any, state: Any, control: Any, model: Any = None, **others: Any) -> None:
        """Join the job.

        Raises:
            ConfigError: the Trainer runs in a process group, which exchanges gradients in every step already. Else as
                `kvstore.bindings.torch.LocalSteps`.
        """
        if args.world_size > 1:
            raise ConfigError(
                f"this Trainer shares each step with {args.world_size - 1} other processes already: start workers that "
                "train by themselves, by kvstore-server launch or srun in place of torchrun or accelerate"
            )
        if state.max_steps % self._every:
            _log.warning(
                "each worker ends with %d steps of its own after the last round: let max_steps, now %d, be a multiple "
                "of sync_every, %d", state.max_steps % self._every, state.max_steps, self._every,
            )  # fmt: skip
        if self._local is not None:  # a second call of train(), perhaps of another Trainer
            self._local.rebind(model)
            return
        self._local = _TrainedOnly(model, self._every, **self._settings)
        with contextlib.suppress(ConfigError):  # workers that were started by hand have no local rank
            if getattr(args, "n_gpu", 0) > 1 and self._local.kvstore.local_rank > 0:
                _log.warning(
                    "several workers on this machine each use all %d GPUs: launch them with --gpus-per-worker 1",
                    args.n_gpu,
                )
        self._local.register_state(*filter(None, (others.get("optimizer"), others.get("lr_scheduler"))))
        if self._local.steps:  # the job resumed from a snapshot, or this worker replaces a lost one
            state.global_step = self._local.steps

    def on_step_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Count the step; every `every`th is a round, which waits for the other workers."""
        self._local.step()
