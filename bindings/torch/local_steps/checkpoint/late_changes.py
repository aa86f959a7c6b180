"""`LateChanges`: completes a periodic checkpoint with the part of its step that follows `LocalSteps.step`.

A script may step its scheduler or update a teacher after that call; under accelerate it has no other choice. In any
order of these calls, both have had their turn when the optimizer begins the next step.
"""

from __future__ import annotations

import contextlib

from kvstore.bindings.torch.checkpoint.frozen_state import FrozenState
from kvstore.bindings.torch.checkpoint.registered import RegisteredState
from kvstore.bindings.torch.checkpoint.schedulers import is_scheduler
from kvstore.bindings.torch.checkpoint.serialize import represented, serialize
from kvstore.bindings.torch.edits import checksums
from kvstore.bindings.torch.edits.hooks import StepObserver
from kvstore.bindings.torch.local_steps.optim.hooks import Action, OptimizerHooks
from kvstore.bindings.torch.model.parameters import as_stored, has_elements
from kvstore.errors import KVStoreError, ParameterError
from torch import Tensor
from torch.optim import Optimizer


class LateChanges(StepObserver):
    """Detects changes to schedulers and teachers after a checkpoint's copy was made, and copies them again.

    Call `watch` at the end of the step that a checkpoint has copied, and `close` in the next step. A *teacher* is a
    modified frozen parameter, or a registered module that no optimizer trains.
    """

    def __init__(self, state: RegisteredState, frozen: FrozenState, hooks: OptimizerHooks) -> None:
        """Start without watching. No optimizer is observed until `watch`."""
        self._state = state
        self._frozen = frozen
        self.is_watching = False
        self._hooks = hooks
        self._has_compared = False  # Whether `before_step` has run since `watch`.
        self._copied_schedulers: list[bytes] = []
        self._copied_teachers: list[int] = []
        self._are_teachers_late = False  # Whether teachers have changed, and still have to be copied again.
        self._were_teachers_late: bool | None = None
        """Whether the teachers changed late at the previous checkpoint, or None before the first."""

    def watch(self) -> None:
        """Record the state of the schedulers and teachers, and compare it at the optimizers' next step.

        It keeps the schedulers' serialized states and the teachers' checksums. Without either, it observes no step.
        """
        self._has_compared = self._are_teachers_late = False
        self._copied_schedulers = self._schedulers()
        self._copied_teachers = self._teacher_checksums()
        self.is_watching = True

        if self._copied_schedulers or self._copied_teachers:
            for stateful in map(represented, self._state.objects):
                with contextlib.suppress(ParameterError):  # The object has no optimizer with hooks.
                    self._hooks.observe(Action.LATE_CHANGES, self, stateful)

    def are_expected(self, steps: int) -> bool:
        """Return whether the script may still change the state that belongs to the checkpoint at step count `steps`.

        It may if a scheduler has not reached `steps`. While watching, it also may if the teachers changed late at the
        previous checkpoint or, at the first, if there are any.
        """
        schedulers = filter(is_scheduler, map(represented, self._state.objects))
        if any(getattr(scheduler, "last_epoch", None) != steps for scheduler in schedulers):
            return True

        if not self.is_watching:
            return False
        if self._were_teachers_late is None:
            return bool(self._frozen.modified.known or self._state.untrained_modules())
        return self._were_teachers_late

    def before_step(self, optimizer: Optimizer | None = None) -> None:
        """Compare the schedulers and teachers with their copies, once after each `watch`.

        Changed schedulers are copied again at once, with the optimizers. Changed teachers are only noted, for `close`
        to copy.
        """
        if not self.is_watching or self._has_compared:
            return

        self._has_compared = True
        self._are_teachers_late = self._teacher_checksums() != self._copied_teachers
        if self._copied_schedulers and self._schedulers() != self._copied_schedulers:
            # The optimizers hold the learning rate.
            changed = [
                stateful
                for stateful in self._state.objects
                if is_scheduler(stateful) or isinstance(stateful, Optimizer)
            ]
            self._state.copy_again(changed)

    def after_equalize(self) -> None:
        """Copy the frozen parameters again after the workers have made them equal, if a checkpoint is being watched.

        That change also belongs to the step of the checkpoint.
        """
        if self.is_watching:
            self._copy_late_teachers()
            self._state.copy_again([self._frozen])
            self._copied_teachers = self._teacher_checksums()

    def close(self) -> None:
        """Stop watching, and copy any teachers that have changed late into the checkpoint."""
        if self.is_watching:
            self._hooks.stop(Action.LATE_CHANGES)
            self.is_watching = False
            self._were_teachers_late = self._are_teachers_late
            self._copy_late_teachers()

    def _copy_late_teachers(self) -> None:
        """Copy teachers that the script updated after `LocalSteps.step`, or a resumed job would miss that update.

        The optimizer's hook cannot do it, since only a call of the worker can gather shards. The next call is early
        enough, because such a script updates its teachers again only after that call.
        """
        if self._are_teachers_late:
            self._are_teachers_late = False
            if not self._frozen.modified.known:  # This was the first update.
                self._frozen.modified.find()
            self._state.copy_again([self._frozen, *self._state.untrained_modules().values()])

    def _schedulers(self) -> list[bytes]:
        """Return the serialized state of each registered scheduler, or an empty list if serializing fails."""
        try:
            return [serialize(scheduler).tobytes() for scheduler in filter(is_scheduler, self._state.objects)]
        except KVStoreError:  # The checkpoint has failed on it too, and has logged that.
            return []

    def _teacher_checksums(self) -> list[int]:
        """Return checksums of the modified frozen parameters, and of the parameters of untrained registered modules."""
        modules = map(represented, self._state.untrained_modules().values())
        parameters = [tensor for module in modules for tensor in module.parameters()]

        # Only plain tensors that hold their elements can be summed.
        readable = [tensor for tensor in parameters if has_elements(tensor) and type(as_stored(tensor)) is Tensor]
        return [*self._frozen.modified.summary(), *checksums(readable)]
