"""Makes replicas that are process groups of their own stop at one step. Each Trainer would decide by itself."""

from __future__ import annotations

import math
from typing import Any

from kvstore.bindings.frameworks.local_training import LocalTraining
from kvstore.bindings.frameworks.patches import Patches
from kvstore.bindings.lightning.packages import is_instance
from kvstore.bindings.lightning.progress import batch_steps, steps_per_epoch
from kvstore.errors import ConfigError, MismatchError


def check_same_end(trainer: Any, cycle: LocalTraining) -> None:
    """Raise ConfigError unless all replicas, each of which counts its own epochs, have the same last step."""
    limits = []
    if trainer.max_steps >= 0:
        limits.append(math.ceil(trainer.max_steps / batch_steps(trainer)))
    if trainer.max_epochs >= 0 and (length := steps_per_epoch(trainer)) is not None:
        limits.append(trainer.max_epochs * length)
    last_step = min(limits, default=None)
    try:
        cycle.check_settings({"last step": last_step})
    except MismatchError as error:
        raise ConfigError(
            f"this machine's Trainer would stop at step {last_step}, and another's at another step. Epochs differ in "
            f"length on machines of different sizes: pass share_data=True, or set the same max_steps on all ({error})"
        ) from error


def early_stopper(trainer: Any) -> str | None:
    """Return the name of an option by which this Trainer may stop earlier than those of other machines."""
    for callback in trainer.callbacks:
        if is_instance(callback, "EarlyStopping"):
            return type(callback).__name__
        if is_instance(callback, "Timer") and callback.time_remaining() is not None:
            return "max_time"
    return None


class StopVote:
    """Postpones an early stop until the next round. There all replicas stop, if one wants to.

    Lightning ignores `should_stop` before `min_steps`, so that is kept ahead of the step.
    """

    def __init__(self, trainer: Any, cycle: LocalTraining, patches: Patches) -> None:
        self._trainer = trainer
        self._cycle = cycle
        self._local = cycle.local
        self._min_steps = trainer.min_steps
        patches.set(trainer.fit_loop.epoch_loop, "min_steps", trainer.min_steps)
        self._postpone()

    def after_step(self) -> None:
        trainer = self._trainer
        if self._cycle.is_at_round:
            has_epochs = trainer.current_epoch >= (trainer.min_epochs or 0)
            wants_to_stop = bool(trainer.should_stop and has_epochs and trainer.global_step >= (self._min_steps or 0))
            if self._cycle.any_replica(wants_to_stop, "stopping early"):
                trainer.should_stop = True
                trainer.fit_loop.epoch_loop.min_steps = self._min_steps
                return
        self._postpone()

    def _postpone(self) -> None:
        trainer = self._trainer
        steps_to_round = self._local.next_round - self._local.steps
        next_vote = trainer.global_step + steps_to_round * batch_steps(trainer)
        trainer.fit_loop.epoch_loop.min_steps = max(next_vote, self._min_steps or 0)
