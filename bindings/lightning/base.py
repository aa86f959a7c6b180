"""The base class of both Lightning callbacks.

It checks the strategy, and keeps the callback's state in checkpoints. During a run, its `TrainerExtension` notices the
optimizer's steps and logs the metrics.
"""

from __future__ import annotations

import copy
import os
import time
import weakref
from functools import partial
from typing import TYPE_CHECKING, Any

from torch import nn

from kvstore.bindings.frameworks.compressor import Compressor
from kvstore.bindings.frameworks.life_cycle import TrainingRunSpec
from kvstore.bindings.frameworks.local_run import LocalRun
from kvstore.bindings.frameworks.local_training import LocalTraining
from kvstore.bindings.frameworks.metrics import IntervalMetrics
from kvstore.bindings.frameworks.wrappers import ddp_around
from kvstore.bindings.lightning import internals
from kvstore.bindings.lightning.packages import Callback, is_instance
from kvstore.bindings.torch.checkpoint.serialize import check_version
from kvstore.errors import ConfigError, NotSupportedError
from kvstore.runtime.interrupts import count_as_uncaught

if TYPE_CHECKING:
    from lightning.pytorch import LightningModule, Trainer

VERSION = 1
"""The format version of a callback's entry in `checkpoint['callbacks']`.

The entry is {'version': 1, 'state': a result of `save_dict`}.
"""
USE_DDP = "use Trainer(strategy='ddp') with several devices or nodes"


class TrainerExtension:
    """gradkv's addition to one call of `fit`: it notices optimizer steps, and logs the communication metrics.

    It outlives `fit`, since a script may save afterwards.

    Attributes:
        communicator: The object whose state and metrics these are.
        module: A weak reference to the LightningModule that the run trains.
    """

    def __init__(self, trainer: Trainer, module: LightningModule, communicator: Compressor | LocalRun) -> None:
        """Begin the first interval of the metrics."""
        self.communicator = communicator
        self.module = weakref.ref(module)
        self._metrics = IntervalMetrics(communicator, time.monotonic())
        self._global_step: int = trainer.global_step
        """The Trainer's step before the current batch."""

    def begin_batch(self, trainer: Trainer, loaded: dict[str, Any] | None) -> None:
        """Restore `loaded`, the entry of a checkpoint that Lightning has read during the run, and note the step."""
        if loaded is not None:
            self.communicator.restore_dict(loaded["state"])
        self._global_step = trainer.global_step

    def has_stepped(self, trainer: Trainer) -> bool:
        """Return whether the batch that is ending has taken an optimizer step."""
        # In manual optimization global_step advances once for each optimizer, and not at all for unwrapped ones.
        return trainer.global_step != self._global_step or not trainer.lightning_module.automatic_optimization

    def end_batch(self, trainer: Trainer, has_stepped: bool) -> None:
        """Log the metrics if the batch has taken an optimizer step, and Lightning logs now."""
        self._global_step = trainer.global_step
        if has_stepped and internals.logs_now(trainer):
            self.log(trainer)

    def log(self, trainer: Trainer, only_if_sent: bool = False) -> None:
        """Send the metrics since the last log to the Trainer's loggers, and begin a new interval.

        `only_if_sent` skips them if no bytes were sent.
        """
        metrics = self._metrics.read(time.monotonic())
        if metrics["gradkv/sent_bytes"] or not only_if_sent:
            # Use the same step as `self.log` and Lightning's own monitors.
            for logger in trainer.loggers:
                logger.log_metrics(metrics, step=internals.logging_step(trainer))


class CommunicationCallback[Cycle: (Compressor, LocalTraining), Extension: TrainerExtension](Callback):  # type: ignore[misc]  # Lightning is not read by mypy
    """A Lightning callback that has a `TrainerExtension` for each run, and adds the run's state to checkpoints.

    Subclasses start the run in `on_train_start`. By then Lightning has wrapped the model and restored its optimizers,
    and the Tuner, which runs the training loop without callbacks, has finished.
    """

    def __init__(self, cycle: Cycle) -> None:
        """Hold `cycle`, which has the settings and starts each run. Nothing is started yet."""
        self._cycle: Cycle = cycle  # Pickled callbacks have it under this name.
        self._reset()

    def _trains_alone(self, trainer: Trainer) -> bool:
        """Return whether the Trainer's `world_size` is 1, so that this process has no others to train with."""
        return bool(trainer.world_size == 1)

    def _own_tensors(self, module: nn.Module) -> set[int]:
        """Return the `id` of each tensor of `module` that Lightning's broadcasts must leave alone. By default, none."""
        return set()

    def _reset(self) -> None:
        """Forget the current run, including any checkpoint entry that has not been applied."""
        self._extension: Extension | None = None
        """The state of the current or last run, or None if that run has only one process."""
        self._loaded: dict[str, Any] | None = None
        """The entry of a checkpoint that Lightning has read, until it is applied."""

    def __getstate__(self) -> dict[str, object]:
        """Return the state for a copy, as `ddp_spawn` makes one. A copy has the settings, but no part in a run."""
        return vars(self) | {"_cycle": copy.copy(self._cycle), "_extension": None}

    def __setstate__(self, state: dict[str, object]) -> None:
        """Restore a copy from the result of `__getstate__`, of this or an earlier release, without a run."""
        self.__dict__.update(state)
        self._reset()

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Replace DDP's initial broadcast. Before `fit`, also reset the callback and check the Trainer.

        Raises:
            ConfigError: The Trainer has two of these callbacks or a DDP communication hook, or would train alone
                although it is one of several workers.
            NotSupportedError: The strategy is neither DDP nor a single device, or this version of Lightning lacks a
                needed member.
        """
        if trainer.world_size > 1:
            internals.replace_initial_broadcast(trainer, partial(_own_tensors, trainer))
        if stage != "fit":
            # A checkpoint during validation or testing has the state of the last run.
            if self._extension is not None:
                internals.watch_slurm_signal(trainer)
            return

        self._reset()
        name = type(self).__name__
        strategy = trainer.strategy
        if sum(isinstance(callback, CommunicationCallback) for callback in trainer.callbacks) > 1:
            raise ConfigError(
                "a Trainer takes one CompressionCallback or one LocalStepsCallback: keep only one. LocalStepsCallback "
                "already compresses what it sends"
            )

        if self._trains_alone(trainer):
            for variable in ("DMLC_NUM_WORKER", "WORLD_SIZE"):
                if (workers := os.environ.get(variable, "1")) != "1":
                    raise ConfigError(
                        f"this process is one of {workers} workers ({variable}), but its Trainer has no other ranks, "
                        f"so each would train alone: {USE_DDP}"
                    )
            return

        # Some unsupported strategies are subclasses of the supported ones.
        is_plain = is_instance(strategy, "DDPStrategy", "SingleDeviceStrategy")
        if not is_plain or is_instance(strategy, "DeepSpeedStrategy", "XLAStrategy", "SingleDeviceXLAStrategy"):
            raise NotSupportedError(
                f"{name} does not support {type(strategy).__name__}: {USE_DDP}. For a model that must be sharded, use "
                f"FSDP2 in a loop of your own, with kvstore.bindings.torch.average_shards or LocalSteps"
            )

        internals.check(trainer)
        internals.watch_slurm_signal(trainer)
        if internals.has_comm_hook(trainer):
            raise ConfigError(f"{name} cannot be combined with DDPStrategy(ddp_comm_hook=...): remove one of them")

    def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, batch: object, batch_idx: int) -> None:
        """Apply any newly loaded checkpoint. A `LearningRateFinder` may restore one in the middle of a run."""
        if self._extension is not None:
            self._extension.begin_batch(trainer, self._loaded)
            self._loaded = None

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Log the metrics once more, if anything was sent since the last log."""
        if self._extension is not None:
            self._extension.log(trainer, only_if_sent=True)

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        """Record a KeyboardInterrupt as the uncaught exception, although Lightning catches it. Ignore others.

        Nothing is raised. A store then reports this worker as failed at exit, instead of waiting for its servers.
        """
        if isinstance(exception, KeyboardInterrupt):
            count_as_uncaught(exception)

    def on_save_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        """Add the run's state to `checkpoint`. A loaded entry that is not applied yet is saved unchanged.

        The entry goes to `checkpoint["callbacks"]`. Nothing is added if the callback has no run with this module.
        Saving is a collective if all ranks save at this step.
        """
        if self._loaded is not None:
            checkpoint["callbacks"][self.state_key] = self._loaded
        elif self._extension is not None and self._extension.module() is pl_module:
            state = self._extension.communicator.save_dict(collective=internals.saves_on_all_ranks(trainer))
            checkpoint["callbacks"][self.state_key] = {"version": VERSION, "state": state}

    def on_load_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        """Take this callback's entry out of `checkpoint`, and keep it until the run applies it.

        Outside `fit`, the entry and the last run are forgotten. A checkpoint after step 0 that has no entry counts as
        an entry without state.
        """
        # Remove the entry, because Lightning would deep-copy it.
        entry = checkpoint["callbacks"].pop(self.state_key, None)
        if trainer.state.fn != "fit":
            # The model now has weights that our state does not belong to.
            self._extension = self._loaded = None
            return

        if entry is not None:
            check_version(entry, VERSION, f"the checkpoint's entry {self.state_key!r}")
        if entry is not None or checkpoint.get("global_step"):
            self._loaded = entry or {"version": VERSION, "state": None}


def spec_of(trainer: Trainer) -> TrainingRunSpec:
    """Return the model and the device of a Trainer whose strategy has wrapped its model."""
    strategy = trainer.strategy
    return TrainingRunSpec(strategy.model, strategy.root_device, USE_DDP, ddp_around(strategy.model))


def _own_tensors(trainer: Trainer, module: nn.Module) -> set[int]:
    """Return the `id` of each tensor of `module` that the Trainer's current callback keeps out of broadcasts."""
    callbacks = [callback for callback in trainer.callbacks if isinstance(callback, CommunicationCallback)]
    return {tensor_id for callback in callbacks for tensor_id in callback._own_tensors(module)}
