"""`OptimizerAdoption`: adds an optimizer to a `LocalSteps` when it first steps the model."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cache
from weakref import WeakMethod, WeakValueDictionary

import torch
from kvstore.bindings.torch.checkpoint.optimizer_kind import optimizer_in
from kvstore.bindings.torch.internals import takes_hooks
from kvstore.bindings.torch.local_steps.optim.optimizers import InnerOptimizers
from kvstore.bindings.torch.model.parameters import Parameters
from kvstore.errors import ConfigError
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

_OPEN: WeakValueDictionary[int, OptimizerAdoption] = WeakValueDictionary()
"""The open instances by their `id`, in the order of creation."""


class OptimizerAdoption:
    """Passes an optimizer that `LocalSteps` was not given to `add`, just before its first step on the model.

    It uses a hook on the steps of all optimizers of the process. PyTorch runs that hook before an optimizer's own
    ones, so the hooks that `add` registers already act in that step.
    """

    def __init__(self, parameters: Parameters, optimizers: InnerOptimizers, add: Callable[[Optimizer], None]) -> None:
        """Start observing. `add` is a bound method, which is held weakly."""
        self._parameters = parameters
        self._optimizers = optimizers
        self._add = WeakMethod(add)
        _register_hook()
        _OPEN[id(self)] = self

    def claim(self, optimizer: Optimizer) -> bool:
        """Return whether `optimizer` belongs to this object's model, and add it if it is new.

        Raises ConfigError if checkpoints lack it, because a later optimizer was taken for its replacement.
        """
        if optimizer in self._optimizers.displaced:
            raise ConfigError(
                f"two {type(optimizer).__name__} optimizers train the same parameters in turn, but this job's "
                "checkpoints would have only the later one: give them together, as optimizer=[first, second]"
            )

        given = self._optimizers.given
        if optimizer in given:
            return True
        if not self._parameters.names_in(optimizer):
            return False

        # A wrapper such as Lookahead leaves the update to the optimizer inside it.
        wraps_given = any(optimizer_in(value) in given for value in vars(optimizer).values() if optimizer_in(value))
        if not wraps_given and takes_hooks(optimizer) and (add := self._add()) is not None:
            # The script has prepared this step, so a checkpoint must not replace a rate that it has just assigned.
            assigned = [_assigned_settings(group, optimizer.defaults) for group in optimizer.param_groups]
            add(optimizer)
            for group, settings in zip(optimizer.param_groups, assigned, strict=True):
                group.update(settings)
        return True

    def close(self) -> None:
        """Stop observing."""
        _OPEN.pop(id(self), None)


def _assigned_settings(group: Mapping[str, object], defaults: Mapping[str, object]) -> dict[str, object]:
    """Return the entries of a parameter group that are not the very objects which the constructor was given."""
    return {name: value for name, value in group.items() if name in defaults and value is not defaults[name]}


@cache
def _register_hook() -> None:
    """Register `_before_step` for all optimizers. It runs eagerly in a compiled step."""
    register_optimizer_step_pre_hook(torch.compiler.disable(_before_step))


def _before_step(optimizer: Optimizer, *_: object) -> None:
    """Offer the optimizer to the newest instance first, since an earlier run of the same model may still be alive."""
    for reference in reversed(_OPEN.valuerefs()):
        if (adoption := reference()) is not None and adoption.claim(optimizer):
            return
