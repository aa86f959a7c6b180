"""The inner optimizers of `LocalSteps`, in every process."""

from __future__ import annotations

from collections.abc import Iterable
from weakref import WeakSet

from kvstore.bindings.torch.edits.hooks import StepHooks, StepObserver, unwrap
from kvstore.bindings.torch.parameters import Parameters
from kvstore.compat import discovery
from torch import Tensor
from torch.optim import Optimizer


class InnerOptimizers:
    """Holds the given optimizers weakly, so that one which the script has replaced frees its state.

    `are_given` is False for a script that has passed none. All optimizers of the process then count.
    """

    def __init__(self, given: Optimizer | Iterable[Optimizer] | None) -> None:
        """Raises ParameterError if one is not an optimizer."""
        self.are_given = False
        self._given: WeakSet[Optimizer] = WeakSet()
        self._hooks: StepHooks | None = None
        self._global_hooks: discovery.AllOptimizerHooks | None = None
        if isinstance(given, Iterable):
            self.add(given)
        elif given is not None:
            self.add([given])

    def add(self, optimizers: Iterable[Optimizer]) -> None:
        """Raises as the constructor, and then nothing has changed."""
        self._given.update([unwrap(optimizer) for optimizer in optimizers])
        self.are_given = True
        self._update_hooks()

    def observe(self, observer: StepObserver) -> None:
        """Call the observer around each step of these optimizers, and of those that are added later."""
        self._hooks = StepHooks(observer)
        self._update_hooks()

    def with_state(self, parameters: Parameters) -> list[tuple[Optimizer, Tensor]]:
        """Return each optimizer with each of the model's parameters for which it has state."""
        trained = {id(tensor) for tensor in (parameters.tensors | parameters.excluded).values()}
        return [(optimizer, tensor) for optimizer in self._all() for tensor in optimizer.state if id(tensor) in trained]

    def close(self) -> None:
        """Remove the hooks."""
        self._remove_global_hooks()
        if self._hooks is not None:
            self._hooks.close()
            self._hooks = None

    def _all(self) -> list[Optimizer]:
        if self.are_given:
            return list(self._given)
        return discovery.find_optimizers()

    def _update_hooks(self) -> None:
        if self._hooks is None:
            return
        if not self.are_given:
            self._global_hooks = discovery.AllOptimizerHooks(self._hooks)
            return
        self._remove_global_hooks()
        for optimizer in self._given:
            self._hooks.add(optimizer)

    def _remove_global_hooks(self) -> None:
        if self._global_hooks is not None:
            self._global_hooks.close()
            self._global_hooks = None
