"""`LocalStepsCallback`: DiLoCo under Lightning's DDP strategy."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

from kvstore.bindings.frameworks.gather import equalize
from kvstore.bindings.frameworks.reuse import is_open, open_local_steps
from kvstore.bindings.lightning.base import USE_DDP, CommunicationCallback, saves_on_all_ranks
from kvstore.bindings.lightning.packages import is_instance
from kvstore.bindings.torch.local_steps import LocalSteps
from kvstore.compression.policy import AUTO
from kvstore.errors import ConfigError, NotSupportedError
from kvstore.launchers.startup import TRAINING_UNFINISHED
from kvstore.local_steps.outer import sync_interval
from kvstore.optimizer.rules import Merge

log = logging.getLogger("kvstore")

_COMMUNICATING_OPTIMIZERS = ("ZeroRedundancyOptimizer", "PostLocalSGDOptimizer", "DistributedOptimizer")


class LocalStepsCallback(CommunicationCallback):
    """Trains replicas independently, and synchronizes them every `sync_every` optimizer steps (DiLoCo).

    DDP keeps averaging gradients within a replica. When training ends between two rounds, a last, shorter round gives
    all ranks the same model, before the last validation and checkpoint.

    Args:
        sync_every: optimizer steps between rounds. With manual optimization, each batch counts as one step.
        replica_size: processes per replica. None: those of one machine, or one if the job has a single machine.
        compression_params, outer_lr, outer_momentum, outer_merge, delay, fragments: as for `kvstore.LocalSteps`.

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
    ) -> None:
        super().__init__()
        self._sync_every = sync_interval(sync_every, None)
        codec = dict(compression_params) if isinstance(compression_params, Mapping) else compression_params
        self._settings: dict[str, Any] = {
            "sync_every": self._sync_every, "replica_size": replica_size, "compression_params": codec,
            "outer_lr": outer_lr, "outer_momentum": outer_momentum, "outer_merge": outer_merge, "delay": delay,
            "fragments": fragments,
        }  # fmt: skip

    @property
    def state_key(self) -> str:
        return "gradkv.LocalStepsCallback"

    def _reset(self) -> None:
        super()._reset()
        self._local: LocalSteps | None = None
        self._finished = False
        self._overridden: list[tuple[Any, str]] = []

    def __getstate__(self) -> dict[str, Any]:
        return super().__getstate__() | {"_local": None, "_overridden": []}

    def _start(self, trainer: Any) -> LocalSteps | None:
        if trainer.world_size == 1:
            log.warning(
                "training runs in a single process, so nothing is exchanged and no outer step is taken: %s", USE_DDP
            )
            return None
        _check(trainer)
        TRAINING_UNFINISHED.clear()
        self._local = open_local_steps(trainer.lightning_module, auto_resume=False, **self._settings)
        self._override_methods(trainer, self._local)
        return self._local

    def _after_batch(self, trainer: Any, stepped: bool) -> None:
        assert self._local is not None
        self._finished = False
        if stepped:
            self._local.step()
        last_batch = trainer.is_last_batch or trainer.fit_loop.epoch_loop._num_ready_batches_reached()
        if 0 <= trainer.max_steps <= trainer.global_step or (last_batch and _is_last_epoch(trainer)):
            self._finish()
        self._finish_if_stopping(trainer)

    def on_validation_start(self, trainer: Any, pl_module: Any) -> None:
        if trainer.state.fn == "fit":
            self._finish_if_stopping(trainer)

    def on_train_epoch_end(self, trainer: Any, pl_module: Any) -> None:
        if _is_last_epoch(trainer):  # some iterators do not tell in advance which batch is their last
            self._finish()

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        self._finish()
        self._restore_methods()
        super().on_train_end(trainer, pl_module)

    def on_fit_end(self, trainer: Any, pl_module: Any) -> None:
        if self._local is not None:  # callbacks for SWA and EMA have just given each replica its own average
            equalize(pl_module, trainer.strategy.root_device)

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        TRAINING_UNFINISHED.set()
        self._restore_methods()

    def _finish_if_stopping(self, trainer: Any) -> None:
        if trainer.should_stop and trainer.fit_loop._can_stop_early:
            self._finish()

    def _finish(self) -> None:
        if self._local is not None and not self._finished:
            self._local.finish()
            self._finished = True

    def _save(self, trainer: Any, collective: bool) -> dict[str, Any] | None:
        assert self._local is not None
        if not collective or not is_open(self._local):
            return None
        return self._local.checkpoint_dict(*_replica_states(trainer))

    def _load(self, trainer: Any, state: dict[str, Any] | None) -> None:
        assert self._local is not None
        if state is not None:
            self._local.load_checkpoint_dict(state, *_replica_states(trainer))
            return
        self._local.restart()
        if trainer.is_global_zero:
            log.warning(
                "the checkpoint has no state of LocalStepsCallback, because it was written without the callback, after "
                "an exception or on a signal: all replicas resume from rank 0's model with a new outer optimizer"
            )

    def _override_methods(self, trainer: Any, local: LocalSteps) -> None:
        """Change two things for which Lightning has no hook, until training ends."""
        loop, save = trainer.fit_loop.epoch_loop, trainer.save_checkpoint
        check_sigterm = getattr(loop, "_broadcast_sigterm_tensor", None)

        def save_checkpoint(*args: Any, **kwargs: Any) -> None:
            """No hook of ours runs between EarlyStopping and ModelCheckpoint, nor for a save of weights only."""
            if saves_on_all_ranks(trainer):
                self._finish_if_stopping(trainer)
            save(*args, **kwargs)

        def check_sigterm_once_a_round() -> None:
            """Lightning's broadcast before every batch would make each step wait for the slow network."""
            if check_sigterm is not None and (local.steps + 1) % self._sync_every == 0:
                check_sigterm()

        trainer.save_checkpoint, loop._broadcast_sigterm_tensor = save_checkpoint, check_sigterm_once_a_round
        self._overridden = [(trainer, "save_checkpoint"), (loop, "_broadcast_sigterm_tensor")]

    def _restore_methods(self) -> None:
        while self._overridden:
            delattr(*self._overridden.pop())


def _is_last_epoch(trainer: Any) -> bool:
    return trainer.max_epochs is not None and bool(0 <= trainer.max_epochs <= trainer.current_epoch + 1)


def _replica_states(trainer: Any) -> list[Any]:
    """Return what differs between replicas, besides the model. Lightning saves only rank 0's."""
    schedulers = [config.scheduler for config in trainer.lr_scheduler_configs if config.reduce_on_plateau]
    scaler = getattr(trainer.precision_plugin, "scaler", None)
    return [*trainer.optimizers, *schedulers, *([] if scaler is None else [scaler])]


def _check(trainer: Any) -> None:
    """Refuse or report what would make replicas communicate in every step."""
    if trainer.strategy._layer_sync is not None:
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
        if is_instance(callback, "Timer") and callback._duration is not None and callback._interval == "step":
            _warn_of_clock("max_time", "max_steps, or Timer(duration, interval='epoch')")
        if is_instance(callback, "ModelCheckpoint") and callback._train_time_interval is not None:
            _warn_of_clock("train_time_interval", "every_n_train_steps")


def _warn_of_clock(option: str, alternative: str) -> None:
    log.warning(
        "with %s, Lightning broadcasts from rank 0 after every step, so each local step waits for the network's "
        "latency: on a slow network use %s", option, alternative,
    )  # fmt: skip
