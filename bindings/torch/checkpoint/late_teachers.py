"""`LateTeachers`: gets the update of a teacher into a periodic checkpoint, although it follows `LocalSteps.step`."""

from __future__ import annotations

import contextlib

from kvstore.bindings.torch.checkpoint.frozen_state import FrozenState
from kvstore.bindings.torch.checkpoint.registered import RegisteredState, represented
from kvstore.bindings.torch.edits import StepHooks, checksum
from kvstore.bindings.torch.parameters import as_stored, has_elements
from kvstore.errors import ParameterError
from torch import Tensor
from torch.optim import Optimizer


class LateTeachers:
    """Create it at the end of the step that a checkpoint has copied, and `close` it in the next one.

    A teacher that has changed when the optimizer begins the next step is updated after `LocalSteps.step`. So it still
    has those values in the next call of the worker, in which the other processes can send their shards.
    """

    def __init__(self, state: RegisteredState, frozen: FrozenState) -> None:
        self._state = state
        self._frozen = frozen
        self._modules = list(state.untrained_modules().values())
        self._copied = self._summary()
        self._has_changed: bool | None = None
        self._hooks = StepHooks(self)
        if any(self._copied):
            for stateful in map(represented, state.objects):
                with contextlib.suppress(ParameterError):  # it is no optimizer, or has no hooks
                    self._hooks.add(stateful)

    @property
    def were_late(self) -> bool:
        return bool(self._has_changed)

    def before_step(self, optimizer: Optimizer | None = None) -> None:
        """Compare. Only the first call counts."""
        if self._has_changed is None:
            self._has_changed = self._summary() != self._copied

    def after_step(self, optimizer: Optimizer) -> None:
        pass

    def close(self) -> None:
        """Copy the teachers again if they were late."""
        self._hooks.close()
        if self._has_changed:
            if not self._frozen.modified.known:  # this was the first update
                self._frozen.modified.find()
            self._state.copy_again([self._frozen, *self._modules])

    def _summary(self) -> tuple[list[int], list[int]]:
        parameters = [tensor for module in self._modules for tensor in represented(module).parameters()]
        readable = [tensor for tensor in parameters if has_elements(tensor) and type(as_stored(tensor)) is Tensor]
        return self._frozen.modified.summary(), list(map(checksum, readable))
