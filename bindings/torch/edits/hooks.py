"""Calls an observer before and after each step of the optimizers that a binding was given."""

from __future__ import annotations

import weakref
from typing import Any, Protocol

import torch
from kvstore.bindings.torch.internals import takes_hooks
from kvstore.bindings.torch.model.parameters import refused
from torch.optim import Optimizer


class StepObserver(Protocol):
    """An object that `StepHooks` calls before and after each optimizer step."""

    def before_step(self, optimizer: Optimizer) -> None: ...

    def after_step(self, optimizer: Optimizer) -> None:
        """Act just after `optimizer` has stepped. By default, this does nothing."""
        return  # Most subclasses act only before the step.


class StepHooks:
    """Step hooks that forward to one observer, until `close` is called or the observer is freed.

    The hooks keep neither the observer nor any optimizer alive.
    """

    def __init__(self, observer: StepObserver) -> None:
        """Create `pre_hook` and `post_hook`, which hold `observer` weakly. No optimizer is hooked until `add`."""
        reference = weakref.ref(observer)

        def before_step(optimizer: Optimizer, *_: Any) -> None:
            """Call the observer's `before_step`, if the observer is still alive."""
            observer = reference()
            if observer is not None:
                observer.before_step(optimizer)

        def after_step(optimizer: Optimizer, *_: Any) -> None:
            """Call the observer's `after_step`, if the observer is still alive."""
            observer = reference()
            if observer is not None:
                observer.after_step(optimizer)

        # The hooks branch on values, so they run eagerly, also within a compiled optimizer step.
        self.pre_hook = torch.compiler.disable(before_step)
        self.post_hook = torch.compiler.disable(after_step)
        self._hooked: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        self._handles: list[Any] = []

    def add(self, optimizer: Optimizer) -> None:
        """Register the hooks on an optimizer, unless it has them already. Its existing hooks run before them.

        Raises the error of `unwrap`.
        """
        optimizer = unwrap(optimizer)
        if optimizer in self._hooked:
            return

        self._hooked.add(optimizer)
        self._handles.append(optimizer.register_step_pre_hook(self.pre_hook))
        self._handles.append(optimizer.register_step_post_hook(self.post_hook))

    def close(self) -> None:
        """Remove the hooks from all optimizers."""
        for handle in self._handles:
            handle.remove()
        self._handles.clear()
        self._hooked.clear()


def unwrap(optimizer: object) -> Optimizer:
    """Return the innermost optimizer, which updates the weights. A wrapper's own `step` runs no hooks.

    It follows the attributes `wrapped` and `optimizer`, as long as they hold an optimizer.

    Raises ParameterError if the object neither is nor wraps a `torch.optim.Optimizer`.
    """
    # `DistributedOptimizer` has `wrapped`. The wrappers of accelerate, Lightning and Fabric have `optimizer`.
    for attribute in ("wrapped", "optimizer"):
        inner = getattr(optimizer, attribute, None)
        if isinstance(inner, Optimizer) and inner is not optimizer:
            return unwrap(inner)

    if not isinstance(optimizer, Optimizer) or not takes_hooks(optimizer):
        allowed = "a torch.optim.Optimizer, or a sequence of them. For a wrapper, pass the optimizer inside it"
        raise refused("optimizer", type(optimizer).__name__, allowed)
    return optimizer
