"""Finds out whether the objects that a checkpoint saves include an optimizer's learning-rate schedulers."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from kvstore.bindings.torch.checkpoint.optimizer_kind import optimizer_in
from kvstore.bindings.torch.internals import inner_schedulers
from torch.nn import Module
from torch.optim.lr_scheduler import LRScheduler


def is_scheduler(stateful: Any) -> bool:
    """Return whether the object has `get_last_lr`, as learning-rate schedulers and their wrappers do."""
    return hasattr(stateful, "get_last_lr")


def saves_schedule(saved: Collection[Any], optimizer: Any, stepped: Collection[Any]) -> bool:
    """Return whether the `saved` objects include a scheduler of `optimizer`, and each of the `stepped` schedulers.

    An object of another kind whose state contains a scheduler's is taken to include all of them.
    """
    schedulers = [stateful for stateful in saved if isinstance(stateful, LRScheduler)]
    has_any = any(optimizer_in(scheduler.optimizer) is optimizer_in(optimizer) for scheduler in schedulers)
    if has_any and all(any(_includes(scheduler, part) for scheduler in schedulers) for part in stepped):
        return True

    others = [item for item in saved if not (isinstance(item, LRScheduler | Module) or hasattr(item, "param_groups"))]
    return any(is_scheduler(stateful) or _has_scheduler_state(stateful.state_dict()) for stateful in others)


def _includes(scheduler: Any, part: Any) -> bool:
    """Return whether `part` is this scheduler, or is within it as in a `SequentialLR` or a script's own wrapper."""
    if scheduler is part or any(value is part for value in vars(scheduler).values()):
        return True
    return any(_includes(inner, part) for inner in inner_schedulers(scheduler))


def _has_scheduler_state(state: Any) -> bool:
    """Return whether `state` is or contains a scheduler's state dict, which is recognized by its `last_epoch`."""
    if isinstance(state, Mapping):
        return "last_epoch" in state or any(map(_has_scheduler_state, state.values()))
    return isinstance(state, list | tuple) and any(map(_has_scheduler_state, state))
