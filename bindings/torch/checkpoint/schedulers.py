"""Finds out whether the objects that a checkpoint saves include an optimizer's learning-rate schedulers."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any
from weakref import WeakKeyDictionary

from kvstore.bindings.torch.checkpoint.optimizer_kind import optimizer_in
from kvstore.bindings.torch.internals import has_scheduler, inner_schedulers, note_schedulers, stepped_schedulers
from kvstore.errors import ConfigError
from torch.nn import Module
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau
from torch.optim.swa_utils import SWALR

# A script may create its scheduler before the binding, but usually after its imports.
note_schedulers(LRScheduler)
note_schedulers(ReduceLROnPlateau)  # It does not call the constructor of its base class.


class SchedulerCheck:
    """Refuses a learning-rate scheduler that checkpoints would lack.

    Rates that the script sets itself are accepted, since it can compute them from the step count.

    Attributes:
        in_framework: Whether checkpoints hold a framework's state, where Lightning saves its `SWALR`.
    """

    def __init__(self) -> None:
        self.in_framework = False
        self._passed: WeakKeyDictionary[Any, list[int]] = WeakKeyDictionary()
        """For each optimizer that has passed the check, the `id` of each scheduler that had stepped by then."""

    def run(self, optimizer: Any, saved_objects: Callable[[], list[Any]]) -> None:
        """Raise ConfigError unless the saved objects include the optimizer's schedulers. A repetition is cheap."""
        inner = optimizer_in(optimizer) or optimizer
        stepped = stepped_schedulers(optimizer) + stepped_schedulers(inner)
        is_scheduled = has_scheduler(optimizer) or has_scheduler(inner)
        if not is_scheduled or self._passed.get(optimizer) == list(map(id, stepped)):
            return

        in_framework = [scheduler for scheduler in stepped if self.in_framework and isinstance(scheduler, SWALR)]
        if not _saves_schedule(saved_objects() + in_framework, optimizer, stepped):
            raise ConfigError(
                f"the {type(inner).__name__} optimizer has a learning-rate scheduler that this job's checkpoints would "
                "lack, so a resumed job would restart the schedule: call register_state(scheduler) as soon as it is "
                "created"
            )
        self._passed[optimizer] = list(map(id, stepped))


def is_scheduler(stateful: Any) -> bool:
    """Return whether the object has `get_last_lr`, as learning-rate schedulers and their wrappers do."""
    return hasattr(stateful, "get_last_lr")


def _saves_schedule(saved: Collection[Any], optimizer: Any, stepped: Collection[Any]) -> bool:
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
