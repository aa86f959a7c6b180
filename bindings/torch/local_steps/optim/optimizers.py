"""The inner optimizers of `LocalSteps`, in every process."""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from contextlib import suppress
from weakref import WeakKeyDictionary, WeakSet, WeakValueDictionary

from kvstore.bindings.torch.edits.hooks import StepObserver, unwrap
from kvstore.bindings.torch.local_steps.optim.hooks import Action, OptimizerHooks
from kvstore.bindings.torch.model.parameters import Parameters
from kvstore.bindings.torch.weight_copies.copies import WeightCopies
from kvstore.errors import ParameterError
from torch import Tensor
from torch.optim import Optimizer


class InnerOptimizers:
    """The optimizers that train the model in one process, with the hooks that observe their steps.

    The given optimizers are held weakly, so that one which the script has replaced frees its state.

    Attributes:
        given: The optimizers of the argument `optimizer` and of `add_optimizer`, without their wrappers.
        displaced: The given optimizers whose place in the periodic checkpoints a later one has taken.
        copies: Tracks the weight copies of the given or registered optimizers.
        hooks: Runs all actions around the steps of these optimizers, and of those that are only registered.
    """

    def __init__(self, given: Iterable[Optimizer], copies: WeightCopies) -> None:
        """Add the `given` optimizers. Raises `ParameterError` if an object is not an optimizer."""
        self.copies = copies
        self.given: WeakKeyDictionary[Optimizer, None] = WeakKeyDictionary()  # Unlike a set, it keeps their order.
        self.displaced: WeakSet[Optimizer] = WeakSet()
        self.hooks = OptimizerHooks()
        self._observers: WeakValueDictionary[Action, StepObserver] = WeakValueDictionary()
        self.add(given)

    def add(self, optimizers: Iterable[Optimizer]) -> bool:
        """Add optimizers to the given ones, and return whether one is new to `copies`.

        If an object is not an optimizer, this raises `ParameterError` and changes nothing.
        """
        optimizers = list(optimizers)

        # `unwrap` raises for an object that is not an optimizer, so it must run before anything changes.
        self.given.update(dict.fromkeys(map(unwrap, optimizers)))
        self._update_hooks()
        return self.follow_copies(optimizers)

    def follow_copies(self, stateful_objects: Iterable[object]) -> bool:
        """Pass the optimizers among these objects to `copies`, and return whether one is new to it.

        Wrappers are unwrapped, and one with state of its own, such as Lookahead, is passed too. Other objects are
        ignored.
        """
        added = False
        for stateful in stateful_objects:
            inner = None
            with suppress(ParameterError):
                inner = unwrap(getattr(stateful, "base", stateful))  # That attribute is `ScheduleFreeWrapper`'s.
                added |= self.copies.add(inner)

            # A wrapper may have state of its own, as Lookahead's has.
            state = getattr(stateful, "state", None) if hasattr(stateful, "param_groups") else None
            has_own_state = isinstance(state, dict) and (inner is None or state is not inner.state)
            if has_own_state and isinstance(stateful, Hashable):
                added |= self.copies.add(stateful)
        return added

    def observe(self, action: Action, observer: StepObserver) -> None:
        """Call the observer for `action` in each step of the given optimizers, and of those that are added later."""
        self._observers[action] = observer
        self._update_hooks()

    def with_state(self, parameters: Parameters) -> list[tuple[Optimizer, Tensor]]:
        """Return (optimizer, tensor) for each parameter, or master copy, that a given optimizer has state for."""
        # Master copies are the optimizer's own copies of weights, such as float32 ones, and may hold the state instead.
        tensor_ids = {id(tensor) for tensor in (parameters.tensors | parameters.excluded).values()}
        optimizers = list(self.given)
        tensor_ids.update(id(master) for optimizer in optimizers for master in self.copies.masters_of(optimizer))
        return [
            (optimizer, tensor) for optimizer in optimizers for tensor in optimizer.state if id(tensor) in tensor_ids
        ]

    def close(self) -> None:
        """Remove all hooks, and close `copies`."""
        self.copies.close()
        self.hooks.close()

    def _update_hooks(self) -> None:
        """Attach the observers to the given optimizers."""
        for action, observer in self._observers.items():
            for optimizer in self.given:
                self.hooks.observe(action, observer, optimizer)
