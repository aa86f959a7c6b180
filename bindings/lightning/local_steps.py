"""`LocalStepsCallback`: DiLoCo under Lightning's DDP strategy."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

from kvstore.bindings.frameworks.life_cycle import Training
from kvstore.bindings.frameworks.local_training import LocalTraining, warn_of_single_process
from kvstore.bindings.frameworks.patches import Patches
from kvstore.bindings.lightning import internals
from kvstore.bindings.lightning.base import CommunicationCallback
from kvstore.bindings.lightning.packages import is_instance
from kvstore.bindings.torch.checkpoint.gather import equalize
from kvstore.bindings.torch.parameters import refused
from kvstore.compression.policy import AUTO
from kvstore.errors import ConfigError, NotSupportedError
from kvstore.launchers.startup import TRAINING_UNFINISHED
from kvstore.local_steps.outer import Merge

log = logging.getLogger("kvstore")

_COMMUNICATING_OPTIMIZERS = ("ZeroRedundancyOptimizer", "PostLocalSGDOptimizer", "DistributedOptimizer")
_FIXED_SETTINGS = ("kvstore", "balance", "round_deadline", "auto_resume")
"""Lightning runs all ranks in one process group for the same number of steps, and resumes them itself."""


class LocalStepsCallback(CommunicationCallback[LocalTraining]):
    """Trains replicas independently, and synchronizes them every `sync_every` optimizer steps (DiLoCo).

    DDP keeps averaging gradients within a replica. When training ends between two rounds, a last, shorter round gives
    all ranks the same model, before the last validation and checkpoint.

    Args:
        sync_every: optimizer steps between rounds. With manual optimization, each batch counts as one step.
        replica_size: processes per replica. None: those of one machine, or one if the job has a single machine.
        compression_params, outer_lr, outer_momentum, outer_merge, delay, fragments: as for `kvstore.LocalSteps`.
        settings: other keyword arguments of `kvstore.bindings.torch.LocalSteps`, except `kvstore`, `balance`,
            `round_deadline` and `auto_resume`. `optimizer` and `ddp` come from the Trainer.

    Raises:
        NotSupportedError: (from `fit`) the strategy is not DDP, or an optimizer communicates in every step.
        ConfigError: (from `fit`) DDP has a communication hook, or `sync_batchnorm` is set. Else as
            `kvstore.bindings.torch.LocalSteps`.
    """

    def __init__(
        self,
        sync_every: int = 100,
        *,
        replica_size: int | None = None,
        compression_params: Mapping[str, Any] | str | None = AUTO,
        outer_lr: float | None = None,
        outer_momentum: float | None = None,
        outer_merge: Merge | None = None,
        delay: int = 0,
        fragments: int = 1,
        **settings: Any,
    ) -> None:
        for name in settings.keys() & set(_FIXED_SETTINGS):
            raise refused(
                name, repr(settings[name]), "no value under Lightning, which starts and steps all ranks itself"
            )
        settings |= {
            "sync_every": sync_every, "replica_size": replica_size, "compression_params": compression_params,
            "outer_lr": outer_lr, "outer_momentum": outer_momentum, "outer_merge": outer_merge, "delay": delay,
            "fragments": fragments, "auto_resume": False,
        }  # fmt: skip
        super().__init__(LocalTraining(settings))

    @property
    def state_key(self) -> str:
        return "gradkv.LocalStepsCallback"

    def _reset(self) -> None:
        super()._reset()
        self._patches = Patches()

    def __getstate__(self) -> dict[str, Any]:
        return super().__getstate__() | {"_patches": Patches()}

    def _start(self, trainer: Any, training: Training) -> bool:
        cycle = self._cycle
        if trainer.world_size == 1:  # also under a launcher
            warn_of_single_process(training.remedy)
            return False
        _check(trainer)
        TRAINING_UNFINISHED.clear()
        cycle.start(training)
        # No hook of ours runs between EarlyStopping and ModelCheckpoint.
        internals.before_collective_save(self._patches, trainer, lambda: self._finish_if_stopping(trainer))
        internals.broadcast_sigterm_only_if(
            self._patches, trainer, lambda: (cycle.local.steps + 1) % cycle.sync_every == 0
        )
        return True

    def on_before_optimizer_step(self, trainer: Any, pl_module: Any, optimizer: Any) -> None:
        if self._module is not None:  # a callback may have replaced the optimizers, for example to unfreeze layers
            self._cycle.update_optimizers()

    def _after_batch(self, trainer: Any, batch_idx: int) -> None:
        self._cycle.unfinished = True  # buffers change without an optimizer step too
        last_batch = trainer.is_last_batch or batch_idx + 1 == trainer.num_training_batches
        if 0 <= trainer.max_steps <= trainer.global_step or (last_batch and _is_last_epoch(trainer)):
            self._finish()
        self._finish_if_stopping(trainer)

    def on_validation_start(self, trainer: Any, pl_module: Any) -> None:
        if trainer.state.fn == "fit":
            self._finish_if_stopping(trainer)

    def on_train_epoch_end(self, trainer: Any, pl_module: Any) -> None:
        if _is_last_epoch(trainer):  # some iterators do not know in advance which batch is their last
            self._finish()

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        self._finish()
        self._patches.close()
        super().on_train_end(trainer, pl_module)

    def on_fit_end(self, trainer: Any, pl_module: Any) -> None:
        if self._module is not None:  # callbacks for SWA and EMA have just given each replica its own average
            equalize(pl_module, trainer.strategy.root_device, self._cycle.local.excluded.values())

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        TRAINING_UNFINISHED.set()
        self._patches.close()

    def _finish_if_stopping(self, trainer: Any) -> None:
        may_stop = trainer.current_epoch >= (trainer.min_epochs or 0) and trainer.global_step >= (
            trainer.min_steps or 0
        )
        if trainer.should_stop and may_stop:
            self._finish()

    def _finish(self) -> None:
        if self._module is not None and self._cycle.unfinished:
            self._cycle.finish()


def _is_last_epoch(trainer: Any) -> bool:
    return trainer.max_epochs is not None and bool(0 <= trainer.max_epochs <= trainer.current_epoch + 1)


def _check(trainer: Any) -> None:
    """Refuse or report what would make replicas communicate in every step."""
    if internals.syncs_batchnorm(trainer):
        raise ConfigError(
            "Trainer(sync_batchnorm=True) exchanges statistics among all ranks in every step, which defeats local "
            "steps: remove it, or use CompressionCallback"
        )
    for optimizer in trainer.optimizers:
        if is_instance(optimizer, *_COMMUNICATING_OPTIMIZERS):
            raise NotSupportedError(
                f"{type(optimizer).__name__} communicates among all ranks, but LocalStepsCallback needs an "
                f"independent optimizer for each replica: return a plain optimizer from configure_optimizers"
            )
    for callback in trainer.callbacks if trainer.is_global_zero else ():
        if internals.stops_by_clock(callback):
            _warn_of_clock("max_time", "max_steps, or Timer(duration, interval='epoch')")
        if internals.saves_by_clock(callback):
            _warn_of_clock("train_time_interval", "every_n_train_steps")


def _warn_of_clock(option: str, alternative: str) -> None:
    log.warning(
        "with %s, Lightning broadcasts from rank 0 after every step, so each local step waits for the network's "
        "latency: on a slow network use %s", option, alternative,
    )  # fmt: skip
