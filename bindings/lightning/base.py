"""The base class of both Lightning callbacks.

It checks the strategy, counts steps, logs metrics, and keeps the callback's state in checkpoints.
"""

from __future__ import annotations

import copy
import os
import time
import weakref
from functools import partial
from typing import Any

from kvstore.bindings.frameworks.life_cycle import LifeCycle, TrainingRunSpec
from kvstore.bindings.frameworks.metrics import IntervalMetrics
from kvstore.bindings.frameworks.wrappers import ddp_around
from kvstore.bindings.lightning import internals
from kvstore.bindings.lightning.packages import Callback, is_instance
from kvstore.bindings.torch.checkpoint.serialize import check_version
from kvstore.errors import ConfigError, NotSupportedError
from kvstore.runtime.interrupts import count_as_uncaught

VERSION = 1
"""The format version of a callback's entry in `checkpoint['callbacks']`.

The entry is {'version': 1, 'state': a result of `save_dict`}.
"""
USE_DDP = "use Trainer(strategy='ddp') with several devices or nodes"


class CommunicationCallback[Cycle: LifeCycle](Callback):  # type: ignore[misc]  # Lightning is not read by mypy
    """A Lightning callback that translates the events of `Trainer.fit` into calls of a `LifeCycle`.

    It starts in `on_train_start`. By then Lightning has wrapped the model and restored its optimizers, and the Tuner,
    which runs the training loop without callbacks, has finished.
    """

    def __init__(self, cycle: Cycle) -> None:
        """Hold `cycle`, the object that runs gradient compression or local steps. Nothing is started yet."""
        self._cycle = cycle
        self._reset()

    def _start(self, trainer: Any, training: TrainingRunSpec) -> bool:
        """Start the life cycle for a training run. Return False if it trains in a single process and does nothing."""
        return self._cycle.start(training)

    def _trains_alone(self, trainer: Any) -> bool:
        """Return whether the Trainer's `world_size` is 1, so that this process has no others to train with."""
        return bool(trainer.world_size == 1)

    def _step(self) -> None:
        """Count an optimizer step in the life cycle."""
        self._cycle.step()

    def _after_batch(self, trainer: Any, batch_idx: int) -> None:
        """Do nothing. Subclasses override this hook, which runs after each batch and its `_step`, before logging."""

    def _reset(self) -> None:
        """Forget the current run, including any checkpoint entry that has not been applied.

        The life cycle itself is left as it is.
        """
        self._module: weakref.ref[Any] | None = None
        """The LightningModule of the current or last run, or None if that run has only one process."""
        self._metrics: IntervalMetrics | None = None
        self._loaded: dict[str, Any] | None = None
        """The entry of a checkpoint that Lightning has read, until it is applied."""
        self._global_step = 0

    def __getstate__(self) -> dict[str, Any]:
        """Return the state for a copy, as `ddp_spawn` makes one. A copy has the settings, but no part in a run."""
        return vars(self) | {"_cycle": copy.copy(self._cycle), "_module": None, "_metrics": None}

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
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
            if self._module is not None:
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

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        """Start the life cycle, apply the state of a loaded checkpoint, and begin measuring the metrics.

        If the life cycle does nothing because this process trains alone, the callback is reset instead, and stays
        inactive.
        """
        strategy = trainer.strategy
        training = TrainingRunSpec(
            strategy.model,
            strategy.root_device,
            USE_DDP,
            replica_state=partial(stateful_objects, trainer, per_replica=True),
            optimizers=lambda: trainer.optimizers,
            ddp=ddp_around(strategy.model),
            schedulers=[config.scheduler for config in trainer.lr_scheduler_configs],
        )
        if not self._start(trainer, training):
            self._reset()
            return

        self._module = weakref.ref(pl_module)
        self._apply_loaded(trainer)
        self._metrics = IntervalMetrics(self._cycle, time.monotonic())

    def on_train_batch_start(self, trainer: Any, pl_module: Any, batch: Any, batch_idx: int) -> None:
        """Apply any newly loaded checkpoint."""
        if self._module is not None:
            self._apply_loaded(trainer)  # A LearningRateFinder may restore a checkpoint in the middle of a run.

    def on_train_batch_end(self, trainer: Any, pl_module: Any, outputs: Any, batch: Any, batch_idx: int) -> None:
        """Count a step if the batch ended with an optimizer step, and log the metrics if Lightning logs now."""
        if self._module is None:
            return
        # In manual optimization global_step advances once for each optimizer, and not at all for unwrapped ones.
        stepped = trainer.global_step != self._global_step or not pl_module.automatic_optimization
        if stepped:
            self._step()
        self._after_batch(trainer, batch_idx)

        # The next batch compares `global_step` with this value, to notice an optimizer step.
        self._global_step = trainer.global_step
        if stepped and internals.logs_now(trainer):
            self._log(trainer)

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        """Log the metrics once more, if anything was sent since the last log."""
        self._log(trainer, only_if_sent=True)

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        """Record a KeyboardInterrupt as the uncaught exception, although Lightning catches it. Ignore others.

        Nothing is raised. A store then reports this worker as failed at exit, instead of waiting for its servers.
        """
        if isinstance(exception, KeyboardInterrupt):
            count_as_uncaught(exception)

    def on_save_checkpoint(self, trainer: Any, pl_module: Any, checkpoint: dict[str, Any]) -> None:
        """Add the life cycle's state to `checkpoint`. A loaded entry that is not applied yet is saved unchanged.

        The entry goes to `checkpoint["callbacks"]`. Nothing is added if the callback has no run with this module.
        Saving is a collective if all ranks save at this step.
        """
        if self._loaded is not None:
            checkpoint["callbacks"][self.state_key] = self._loaded
        elif self._module is not None and self._module() is pl_module:
            state = self._cycle.save_dict(collective=internals.saves_on_all_ranks(trainer))
            checkpoint["callbacks"][self.state_key] = {"version": VERSION, "state": state}

    def on_load_checkpoint(self, trainer: Any, pl_module: Any, checkpoint: dict[str, Any]) -> None:
        """Take this callback's entry out of `checkpoint`, and keep it until `_apply_loaded`.

        Outside `fit`, the entry and the last run are forgotten. A checkpoint after step 0 that has no entry counts as
        an entry without state.
        """
        # Remove the entry, because Lightning would deep-copy it.
        entry = checkpoint["callbacks"].pop(self.state_key, None)
        if trainer.state.fn != "fit":
            # The model now has weights that our state does not belong to.
            self._module = self._loaded = None
            return

        if entry is not None:
            check_version(entry, VERSION, f"the checkpoint's entry {self.state_key!r}")
        if entry is not None or checkpoint.get("global_step"):
            self._loaded = entry or {"version": VERSION, "state": None}

    def _apply_loaded(self, trainer: Any) -> None:
        """Restore the life cycle from the loaded checkpoint entry, if there is one, and note `global_step`."""
        if self._loaded is not None:
            self._cycle.restore_dict(self._loaded["state"])
            self._loaded = None
        self._global_step = trainer.global_step

    def _log(self, trainer: Any, only_if_sent: bool = False) -> None:
        """Send the metrics since the last log to the Trainer's loggers.

        This does nothing outside a run. Reading the metrics starts a new interval, even if they are then skipped.

        `only_if_sent` skips them if no bytes were sent.
        """
        if self._metrics is None:
            return
        metrics = self._metrics.read(time.monotonic())
        if metrics["gradkv/sent_bytes"] or not only_if_sent:
            # Use the same step as `self.log` and Lightning's own monitors.
            for logger in trainer.loggers:
                logger.log_metrics(metrics, step=internals.logging_step(trainer))


def _own_tensors(trainer: Any, module: Any) -> set[int]:
    """Return the `id` of each tensor of `module` that the Trainer's current callback keeps out of broadcasts."""
    callbacks = [callback for callback in trainer.callbacks if isinstance(callback, CommunicationCallback)]
    return {tensor_id for callback in callbacks for tensor_id in callback._cycle.own_tensors(module)}


def stateful_objects(trainer: Any, per_replica: bool = False) -> list[Any]:
    """Return the Trainer's optimizers, learning-rate schedulers and gradient scaler.

    With `per_replica`, only the `ReduceLROnPlateau` schedulers are included, so that the result has just the objects
    that differ between replicas. Lightning saves only rank 0's.
    """
    schedulers = [
        config.scheduler for config in trainer.lr_scheduler_configs if config.reduce_on_plateau or not per_replica
    ]
    scaler = getattr(trainer.precision_plugin, "scaler", None)
    return [*trainer.optimizers, *schedulers, *([] if scaler is None else [scaler])]
