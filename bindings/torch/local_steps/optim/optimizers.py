"""The inner optimizers of `LocalSteps`, in every process."""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from contextlib import ExitStack, suppress
from typing import Any
from weakref import WeakKeyDictionary

from kvstore.bindings.torch.edits.hooks import StepHooks, StepObserver, unwrap
from kvstore.bindings.torch.model.parameters import Parameters
from kvstore.bindings.torch.weight_copies.copies import WeightCopies
from kvstore.compat import discovery
from kvstore.errors import ParameterError
from torch import Tensor
from torch.optim import Optimizer


class InnerOptimizers:
    """The optimizers that train the model in one process, with the hooks that observe their steps.

    The given optimizers are held weakly, so that one which the script has replaced frees its state.

    Attributes:
        are_given: False if the script has passed no optimizer. All optimizers of the process then count.
        copies: Tracks the weight copies of the given or registered optimizers, or else of those that step the model.
    """

    def __init__(self, given: Optimizer | Iterable[Optimizer] | None, copies: WeightCopies) -> None:
        """Add the `given` optimizers, or hook all optimizers of the process if that is None.

        Raises `ParameterError` if an object is not an optimizer.
        """
        self.are_given = False
        self.copies = copies
        self.given: WeakKeyDictionary[Optimizer, None] = WeakKeyDictionary()  # Unlike a set, it keeps their order.
        self._hooks: StepHooks | None = None
        self._global_hooks = ExitStack()
        """The hooks on all optimizers of the process, which last until one is given."""

        if given is None:
            self._hook_all(StepHooks(copies))
        elif isinstance(given, Iterable):
            self.add(given)
        else:
            self.add([given])

    def add(self, optimizers: Iterable[Optimizer]) -> bool:
        """Add optimizers to the given ones, stop observing all others, and return whether one is new to `copies`.

        If an object is not an optimizer, this raises `ParameterError` and changes nothing.
        """
        optimizers = list(optimizers)

        # `unwrap` raises for an object that is not an optimizer, so it must run before anything changes.
        self.given.update(dict.fromkeys(map(unwrap, optimizers)))
        self.are_given = True
        self._global_hooks.close()
        self._update_hooks()
        return self.follow_copies(optimizers)

    def follow_copies(self, stateful_objects: Iterable[Any]) -> bool:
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

    def observe(self, observer: StepObserver) -> None:
        """Call the observer around each step of these optimizers, and of those that are added later."""
        self._hooks = StepHooks(observer)
        self._update_hooks()

    def with_state(self, parameters: Parameters) -> list[tuple[Optimizer, Tensor]]:
        """Return (optimizer, tensor) for each parameter of the model, or master copy, that an optimizer has state for.

        If no optimizers were given, all optimizers of the process are searched.
        """
        # Master copies are the optimizer's own copies of weights, such as float32 ones, and may hold the state instead.
        tensor_ids = {id(tensor) for tensor in (parameters.tensors | parameters.excluded).values()}
        optimizers = list(self.given) if self.are_given else discovery.find_optimizers()
        tensor_ids.update(id(master) for optimizer in optimizers for master in self.copies.masters_of(optimizer))
        return [
            (optimizer, tensor) for optimizer in optimizers for tensor in optimizer.state if id(tensor) in tensor_ids
        ]

    def close(self) -> None:
        """Remove all hooks, and close `copies`."""
        self.copies.close()
        self._global_hooks.close()
        if self._hooks is not None:
            self._hooks.close()
            self._hooks = None

    def _update_hooks(self) -> None:
        """Attach the observer, if there is one, to the given optimizers, or to all optimizers if none were given."""
        if self._hooks is None:
            return
        if not self.are_given:
            self._hook_all(self._hooks)
        for optimizer in self.given:
            self._hooks.add(optimizer)

    def _hook_all(self, hooks: StepHooks) -> None:
        """Run `hooks` around the step of every optimizer in the process, until one is given or `close` is called."""
        self._global_hooks.callback(discovery.AllOptimizerHooks(hooks).close)
