"""Calls an observer before and after each step of the optimizers that a binding was given."""

from __future__ import annotations

import weakref
from typing import Any, Protocol

import torch
from kvstore.bindings.torch.internals import takes_hooks
from kvstore.bindings.torch.model.parameters import refused
from torch.optim import Optimizer


class StepObserver(Protocol):
    def before_step(self, optimizer: Optimizer) -> None: ...

    def after_step(self, optimizer: Optimizer) -> None:
        return  # most subclasses act only before the step


class StepHooks:
    """The hooks work until `close`, or until the observer is freed. They keep neither it nor an optimizer alive."""

    def __init__(self, observer: StepObserver) -> None:
        reference = weakref.ref(observer)

        def before_step(optimizer: Optimizer, *_: Any) -> None:
            observer = reference()
            if observer is not None:
                observer.before_step(optimizer)

        def after_step(optimizer: Optimizer, *_: Any) -> None:
            observer = reference()
            if observer is not None:
                observer.after_step(optimizer)

        # The hooks branch on values, so they run eagerly, also within a compiled optimizer step.
        self.pre_hook = torch.compiler.disable(before_step)
        self.post_hook = torch.compiler.disable(after_step)
        self._hooked: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        self._handles: list[Any] = []

    def add(self, optimizer: Optimizer) -> None:
        """Hook an optimizer, unless it is hooked already. Hooks that it has by now run earlier. Raises as `unwrap`."""
        optimizer = unwrap(optimizer)
        if optimizer in self._hooked:
            return
        self._hooked.add(optimizer)
        self._handles.append(optimizer.register_step_pre_hook(self.pre_hook))
        self._handles.append(optimizer.register_step_post_hook(self.post_hook))

    def close(self) -> None:
        for handle in self._handles:
            handle.remove()
        self._handles.clear()
        self._hooked.clear()


def unwrap(optimizer: object) -> Optimizer:
    """Return the optimizer that updates the weights. A wrapper's own `step` runs no hooks.

    Raises ParameterError: it is no optimizer of torch.optim, and wraps none.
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
