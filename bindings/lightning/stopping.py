"""Checks that replicas which are process groups of their own plan to stop at one step."""

from __future__ import annotations

import math
from typing import Any

from kvstore.bindings.frameworks.local_training import LocalTraining
from kvstore.bindings.lightning.progress import batch_steps, steps_per_epoch
from kvstore.errors import ConfigError, MismatchError


def last_step_of(trainer: Any) -> int | None:
    """Return the step of the job at which `max_steps` or `max_epochs` stops this Trainer, or None if unknown.

    It is the earlier of `max_steps`, divided by the optimizer steps of a batch and rounded up, and `max_epochs` times
    the steps of an epoch.
    """
    limits = []
    if trainer.max_steps >= 0:
        limits.append(math.ceil(trainer.max_steps / batch_steps(trainer)))
    if trainer.max_epochs >= 0 and (length := steps_per_epoch(trainer)) is not None:
        limits.append(trainer.max_epochs * length)
    return min(limits, default=None)


def check_same_end(trainer: Any, cycle: LocalTraining) -> None:
    """Raise ConfigError unless all replicas, each of which counts its own epochs, have the same last step.

    This is a collective, which compares `last_step_of`.
    """
    last_step = last_step_of(trainer)
    try:
        cycle.handle.in_leader(lambda store: store.group.check_settings("Trainer", {"last step": last_step}))
    except MismatchError as error:
        raise ConfigError(
            f"this machine's Trainer would stop at step {last_step}, but another machine's at a different step. Epochs "
            "differ in length on machines of different sizes: pass share_data=True, or set the same max_steps on all "
            f"({error})"
        ) from error
