"""Makes replicas that are process groups of their own stop at one step. Each Trainer would decide by itself."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from kvstore import joined
from kvstore.bindings.frameworks.patches import Patches
from kvstore.bindings.lightning.packages import is_instance
from kvstore.bindings.lightning.progress import batch_steps, steps_per_epoch
from kvstore.bindings.torch.local_steps import LocalSteps
from kvstore.errors import ConfigError, MismatchError
from kvstore.store import KVStore

Result = TypeVar("Result")


def check_same_end(trainer: Any, local: LocalSteps) -> None:
    """Raise ConfigError unless all replicas, each of which counts its own epochs, have the same last step."""
    limits = []
    if trainer.max_steps >= 0:
        limits.append(math.ceil(trainer.max_steps / batch_steps(trainer)))
    if trainer.max_epochs >= 0 and (length := steps_per_epoch(trainer)) is not None:
        limits.append(trainer.max_epochs * length)
    last_step = min(limits, default=None)
    try:
        _in_worker(local, lambda store: store.group.check_settings("Trainer", {"last step": last_step}))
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

    def __init__(self, trainer: Any, local: LocalSteps, sync_every: int, patches: Patches) -> None:
        self._trainer = trainer
        self._local = local
        self._sync_every = sync_every
        self._min_steps = trainer.min_steps
        patches.set(trainer.fit_loop.epoch_loop, "min_steps", trainer.min_steps)
        self._postpone()

    @staticmethod
    def check(option: str, local: LocalSteps, uneven: Sequence[str], overlapping: Sequence[str]) -> None:
        """Raise ConfigError if a worker might miss a vote.

        Args:
            uneven: the settings in use with which replicas take different numbers of steps.
            overlapping: those with which a round's step does not synchronize the whole model.
        """
        conflicts = list(uneven)
        if _in_worker(local, lambda store: store.checkpoints.workers_replaceable):
            conflicts += [f"{name} in a job that workers can join" for name in overlapping]
        if conflicts:
            raise ConfigError(
                f"{option} decides on each machine, and with {conflicts[0]} the machines cannot agree on a step at "
                "which to stop: remove one of the two"
            )

    def after_step(self) -> None:
        trainer = self._trainer
        if self._local.steps % self._sync_every == 0:
            has_epochs = trainer.current_epoch >= (trainer.min_epochs or 0)
            wants_to_stop = bool(trainer.should_stop and has_epochs and trainer.global_step >= (self._min_steps or 0))
            if _in_worker(self._local, lambda store: _any_worker(store, wants_to_stop)):
                trainer.should_stop = True
                trainer.fit_loop.epoch_loop.min_steps = self._min_steps
                return
        self._postpone()

    def _postpone(self) -> None:
        trainer = self._trainer
        steps_to_round = self._sync_every - self._local.steps % self._sync_every
        next_vote = trainer.global_step + steps_to_round * batch_steps(trainer)
        trainer.fit_loop.epoch_loop.min_steps = max(next_vote, self._min_steps or 0)


def _any_worker(store: KVStore, value: bool) -> bool:
    group = store.group_at_round() if store.checkpoints.workers_replaceable else store.group
    return any(group.all_gather(value, "stopping early", bool).values())


def _in_worker(local: LocalSteps, action: Callable[[KVStore], Result]) -> Result:
    """Call `action` in the process that is the replica's worker. All its processes get the result, or the error."""
    replica = local.replica_group
    store = joined("dist_sync") if replica.position == 0 else None
    result: Result = replica.run_on_all_ranks(lambda: None if store is None else action(store))[0]
    return result
