"""`OptimizerHooks`: the only step hooks that a `LocalSteps` puts on an optimizer, and the order of their actions.

One call of `optimizer.step` runs these from top to bottom:

    EDITS           reports weights that the script has loaded since the last step
    STEP_COUNT      refuses a loop that never calls `LocalSteps.step`
    SCHEDULES       sets the learning rate for the job's step
      the pre-hooks that the script has added since
        LATE_CHANGES    completes a periodic checkpoint, with the script's own learning rate
        scaling         applies the factors of `auto_scale`
          the update
        scaling         restores the script's values
      the post-hooks that the script had added before
    EDITS           records the update as training
    GRADIENTS       samples the gradients, to refuse identical batches

So there are two pairs of hooks. With the inner pair, no hook of the script sees scaled values. With the outer pair, the
script's hooks may change the weights as a part of the step.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, Protocol

import torch
from kvstore.bindings.torch.edits.hooks import StepObserver, unwrap
from kvstore.bindings.torch.internals import make_innermost
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

type StepArguments = tuple[tuple[Any, ...], dict[str, Any]]
"""The positional and keyword arguments of `optimizer.step`. The first is the optimizer."""


class Action(Enum):
    """The purposes for which an optimizer's steps are observed. The module's docstring describes them."""

    EDITS = auto()
    STEP_COUNT = auto()
    SCHEDULES = auto()
    LATE_CHANGES = auto()
    GRADIENTS = auto()


class StepScaler(Protocol):
    """Changes an optimizer's settings for the duration of one update."""

    def before_update(self, optimizer: Optimizer, arguments: StepArguments) -> StepArguments:
        """Apply the changes, and return the arguments with which the step continues."""

    def after_update(self) -> None:
        """Undo the changes."""


@dataclass
class _Hooked:
    """The hooks of one optimizer, and the objects that they call. It keeps no observer alive."""

    observers: weakref.WeakValueDictionary[Action, StepObserver] = field(default_factory=weakref.WeakValueDictionary)
    scaler: StepScaler | None = None

    def outer_pre_hook(self, optimizer: Optimizer, *_: object) -> None:
        """Run the actions that precede the script's later hooks."""
        for action in (Action.EDITS, Action.STEP_COUNT, Action.SCHEDULES):
            if (observer := self.observers.get(action)) is not None:
                observer.before_step(optimizer)

    def inner_pre_hook(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> StepArguments:
        """Run the last actions before the update, and return the step's arguments."""
        if (observer := self.observers.get(Action.LATE_CHANGES)) is not None:
            observer.before_step(optimizer)
        return (args, kwargs) if self.scaler is None else self.scaler.before_update(optimizer, (args, kwargs))

    def inner_post_hook(self, *_: object) -> None:
        """Undo the scaling, before any other hook runs."""
        if self.scaler is not None:
            self.scaler.after_update()

    def outer_post_hook(self, optimizer: Optimizer, *_: object) -> None:
        """Run the actions that follow the script's earlier hooks."""
        for action in (Action.EDITS, Action.GRADIENTS):
            if (observer := self.observers.get(action)) is not None:
                observer.after_step(optimizer)


class OptimizerHooks:
    """Owns the step hooks of all optimizers that one `LocalSteps` observes in one process.

    It keeps neither an optimizer nor an observer alive.

    Attributes:
        close: Removes all hooks. It also runs when this object is freed.
    """

    def __init__(self) -> None:
        """Start without optimizers. Each gets its hooks when it is first passed to `observe` or `scale`."""
        self._hooked: weakref.WeakKeyDictionary[Optimizer, _Hooked] = weakref.WeakKeyDictionary()
        self._inner_pairs: weakref.WeakKeyDictionary[Optimizer, list[RemovableHandle]] = weakref.WeakKeyDictionary()
        self._handles: list[RemovableHandle] = []
        self.close: Callable[[], object] = weakref.finalize(self, _remove_all, self._handles)

    def observe(self, action: Action, observer: StepObserver, optimizer: object) -> None:
        """Call `observer` for `action` in each step of `optimizer`, or of the one inside a wrapper.

        Raises ParameterError if the object neither is nor wraps a `torch.optim.Optimizer`.
        """
        self._hook(unwrap(optimizer)).observers[action] = observer

    def stop(self, action: Action) -> None:
        """Stop calling the observers of `action`, for all optimizers."""
        for hooked in self._hooked.values():
            hooked.observers.pop(action, None)

    def scale(self, optimizer: Optimizer, scaler: StepScaler) -> None:
        """Call `scaler` directly around each update of `optimizer`."""
        self._hook(optimizer).scaler = scaler

    def keep_innermost(self) -> None:
        """Move each inner pair inside the hooks that the script has added since. PyTorch cannot give a hook a place."""
        for optimizer, inner_pair in self._inner_pairs.items():
            make_innermost(optimizer, *inner_pair)

    def _hook(self, optimizer: Optimizer) -> _Hooked:
        """Return the hooks of `optimizer`, and register them if it has none."""
        if optimizer in self._hooked:
            return self._hooked[optimizer]

        # The hooks branch on values, so they run eagerly, also within a compiled optimizer step.
        hooked = self._hooked[optimizer] = _Hooked()
        outer_pair = [
            optimizer.register_step_pre_hook(torch.compiler.disable(hooked.outer_pre_hook)),
            optimizer.register_step_post_hook(torch.compiler.disable(hooked.outer_post_hook)),
        ]
        inner_pair = self._inner_pairs[optimizer] = [
            optimizer.register_step_pre_hook(torch.compiler.disable(hooked.inner_pre_hook)),
            optimizer.register_step_post_hook(torch.compiler.disable(hooked.inner_post_hook)),
        ]
        self._handles += outer_pair + inner_pair
        make_innermost(optimizer, *inner_pair)
        return hooked


def _remove_all(handles: list[RemovableHandle]) -> None:
    """Remove the hooks that `handles` stand for."""
    for handle in handles:
        handle.remove()
