"""`LateSchedulers`: gets a scheduler's step into a periodic checkpoint, although it follows `LocalSteps.step`."""

from __future__ import annotations

import contextlib

from kvstore.bindings.torch.checkpoint.registered import RegisteredState, is_scheduler
from kvstore.bindings.torch.checkpoint.serialize import serialize
from kvstore.bindings.torch.edits.hooks import unwrap
from kvstore.errors import KVStoreError, ParameterError
from torch.optim import Optimizer


class LateSchedulers:
    """Create it at the end of the step that a checkpoint has copied, and `close` it in the next one.

    accelerate calls `LocalSteps.step` within `optimizer.step`, before the script steps its scheduler. In any order of
    these calls, a scheduler has had its turn when the optimizer begins the next step.
    """

    def __init__(self, state: RegisteredState) -> None:
        self._state = state
        self._schedulers = list(filter(is_scheduler, state.objects))
        self._copied = self._serialize()
        self._hooks = []
        for scheduler in self._schedulers:
            with contextlib.suppress(ParameterError):  # its optimizer has no hooks
                self._hooks.append(unwrap(scheduler).register_step_pre_hook(lambda *_: self.copy_if_changed()))

    def copy_if_changed(self) -> None:
        """Copy the schedulers again, and the optimizers, which hold the learning rate. Only the first call counts."""
        copied, self._copied = self._copied, []
        if copied and copied != self._serialize():
            optimizers = [stateful for stateful in self._state.objects if isinstance(stateful, Optimizer)]
            self._state.copy_again([*self._schedulers, *optimizers])

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()

    def _serialize(self) -> list[bytes]:
        try:
            return [serialize(scheduler).tobytes() for scheduler in self._schedulers]
        except KVStoreError:  # the checkpoint has failed on it too, and has logged that
            return []
