"""Everything that the callbacks read privately from Lightning, or patch in it. `check` runs when `fit` starts.

| member | use | why no public hook serves |
|---|---|---|
| `strategy._ddp_comm_hook`, `_layer_sync` | read | the strategy does not show its arguments |
| `_logger_connector.should_update_logs` | read | no hook says when Lightning logs |
| `epoch_loop._batches_that_stepped` | read | it is the step of `self.log`, which `global_step` is not |
| `Timer._interval`, `ModelCheckpoint._train_time_interval` | read | they do not show their arguments |
| `_slurm_sigusr_handler_fn` | wrapped | nothing else says that a signal has caused a save |
| `save_checkpoint` | wrapped | no hook runs before the weights are copied, nor for a save of weights only |
| `epoch_loop._broadcast_sigterm_tensor` | wrapped | it broadcasts before every batch, and has no switch |
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from weakref import WeakKeyDictionary

from kvstore.bindings.frameworks.patches import Patches, require
from kvstore.bindings.lightning.packages import is_instance

_SLURM_HANDLER = "_slurm_sigusr_handler_fn"
_OF_TRAINER = (
    "strategy._ddp_comm_hook",
    "strategy._layer_sync",
    "_logger_connector.should_update_logs",
    "fit_loop.epoch_loop._batches_that_stepped",
    "fit_loop.epoch_loop._broadcast_sigterm_tensor",
    f"_signal_connector.{_SLURM_HANDLER}",
)
_OF_CALLBACKS = {"Timer": "_interval", "ModelCheckpoint": "_train_time_interval"}

_in_slurm_handler: WeakKeyDictionary[Any, bool] = WeakKeyDictionary()
"""For each Trainer that `watch_slurm_signal` has patched: whether its handler is running."""


def check(trainer: Any) -> None:
    """Raise NotSupportedError if this version of Lightning lacks one of the members. The strategy has to be DDP."""
    package = type(trainer.fit_loop).__module__.partition(".")[0]
    require(package, trainer, *_OF_TRAINER)
    for callback in trainer.callbacks:
        require(package, callback, *(member for name, member in _OF_CALLBACKS.items() if is_instance(callback, name)))


def has_comm_hook(trainer: Any) -> bool:
    return trainer.strategy._ddp_comm_hook is not None


def syncs_batchnorm(trainer: Any) -> bool:
    return trainer.strategy._layer_sync is not None


def logs_now(trainer: Any) -> bool:
    return bool(trainer._logger_connector.should_update_logs)


def logging_step(trainer: Any) -> int:
    return int(trainer.fit_loop.epoch_loop._batches_that_stepped)


def stops_by_clock(callback: Any) -> bool:
    """Whether this is a `Timer` that broadcasts its decision after every step."""
    return is_instance(callback, "Timer") and callback.time_remaining() is not None and callback._interval == "step"


def saves_by_clock(callback: Any) -> bool:
    """Whether this is a `ModelCheckpoint` that broadcasts its decision after every step."""
    return is_instance(callback, "ModelCheckpoint") and callback._train_time_interval is not None


def watch_slurm_signal(trainer: Any) -> None:
    """Record when the handler of Slurm's requeue signal runs, for as long as the Trainer lives.

    Call it in `setup`, which is before Lightning registers its handlers.
    """

    def handler(method: Callable[..., None], *args: Any) -> None:
        was_running = _in_slurm_handler[trainer]  # a second signal may interrupt the handler
        _in_slurm_handler[trainer] = True
        try:
            method(*args)
        finally:
            _in_slurm_handler[trainer] = was_running

    if trainer not in _in_slurm_handler:
        _in_slurm_handler[trainer] = False
        Patches().wrap(trainer._signal_connector, _SLURM_HANDLER, handler)


def saves_on_all_ranks(trainer: Any) -> bool:
    """Whether all ranks save this checkpoint at the same step: not so after an exception, or on Slurm's signal."""
    return not trainer.interrupted and not _in_slurm_handler.get(trainer, False)


def before_collective_save(patches: Patches, trainer: Any, callback: Callable[[], None]) -> None:
    """Call `callback` before each checkpoint that all ranks save at the same step."""

    def save_checkpoint(method: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        if saves_on_all_ranks(trainer):
            callback()
        method(*args, **kwargs)

    patches.wrap(trainer, "save_checkpoint", save_checkpoint)


def broadcast_sigterm_only_if(patches: Patches, trainer: Any, condition: Callable[[], bool]) -> None:
    """Skip the broadcast that checks for SIGTERM before a batch, unless `condition` holds."""
    patches.wrap(trainer.fit_loop.epoch_loop, "_broadcast_sigterm_tensor", lambda method: condition() and method())
