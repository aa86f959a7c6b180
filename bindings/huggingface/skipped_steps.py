"""`SkippedSteps`: gives the Trainer's callbacks the events of the steps that a straggler does not train.

Callbacks act when `global_step` is a multiple of their interval, and cannot tell the job about that interval. So each
skipped step gets its `on_step_begin` and `on_step_end`, with nothing in between.

A callback that handles an event between those two cannot be given a skipped step. In that handler it may undo what it
did at the step's beginning, or read the gradients, which a skipped step does not have. So no worker skips steps while a
Trainer has such a callback, or a `training_step` of the script's, unless these are known to miss nothing or the user
has set `balance=True`.
"""

from __future__ import annotations

import sys
from typing import Any

from kvstore.bindings.huggingface.internals import TrainerRun, call_callbacks, callbacks_of, holds_in_any_process
from kvstore.bindings.huggingface.shared_data import SharedData
from kvstore.bindings.torch.local_steps.checkpoint.overrides import is_overridden
from kvstore.errors import ConfigError
from kvstore.terminal import inform
from kvstore.wording import setting

_INNER_EVENTS = ("on_substep_end", "on_pre_optimizer_step", "on_optimizer_step")
_MAY_SKIP_STEPS = (
    "transformers.trainer_jit_checkpoint.JITCheckpointCallback",
    "llamafactory.train.callbacks.LogCallback",
)
"""The libraries' callbacks that handle an event within a step, but do nothing that depends on the step count."""


class SkippedSteps:
    """Sends `on_step_begin` and `on_step_end` to the Trainer's callbacks for steps that this worker skips.

    The callbacks' requests, such as to save, are collected until `pass_on_requests`.

    `own` is gradkv's callback. Neither it nor the Trainer's `DefaultFlowCallback` gets these events. `is_requested`
    says that the user has set `balance=True`, and so accepts that the script sees only the trained steps.
    """

    def __init__(self, run: TrainerRun, data: SharedData | None, own: Any, is_requested: bool) -> None:
        self._run = run
        self._data = data
        self._own = own
        self._is_requested = is_requested
        self._control: Any = None
        """The `TrainerControl` that collects the callbacks' requests in skipped steps, or None."""

    def are_allowed(self, would_balance: bool) -> bool:
        """Return whether the script can do with skipped steps in all of the Trainer's processes. All of them call it.

        If the job `would_balance`, the user is told what prevents that.
        """
        trainer = self._run.trainer
        obstacle = self._obstacle()

        # Unsloth copies TRL's trainers into modules that are named after them, such as UnslothSFTTrainer.
        may_skip = getattr(trainer, "may_skip_steps", type(trainer).__module__.startswith("Unsloth"))
        if is_overridden(trainer, "training_step") and not (may_skip or self._is_requested):
            obstacle = f"{type(trainer).__name__} has its own training_step, which a skipped step lacks"

        if obstacle is not None and would_balance:
            inform("%s. So slow machines take every step, and the others wait. %s", obstacle, _remedy())
        return not holds_in_any_process(trainer, obstacle is not None)

    def before_training(self, until: int) -> None:
        """Advance `global_step` to `until`, sending both events for each skipped step.

        Call this before the `on_step_begin` of the next step that is trained.
        """
        while self._run.trainer.state.global_step < until:
            earlier, later = self._callbacks()
            self._call(earlier + later, "on_step_begin")
            self._count_step()
            self._call(earlier + later, "on_step_end")

    def within_step_end(self, until: int) -> None:
        """Advance `global_step` to `until` after a standby, sending the events from within gradkv's `on_step_end`.

        The callbacks after gradkv's have yet to get the current `on_step_end`, so they get each one an iteration later.
        """
        while self._run.trainer.state.global_step < until:
            earlier, later = self._callbacks()
            self._call(later, "on_step_end")
            self._call(earlier + later, "on_step_begin")
            self._count_step()
            self._call(earlier, "on_step_end")

    def pass_on_requests(self, control: Any) -> None:
        """Add the callbacks' requests from skipped steps, such as to save or stop, to `control`, and clear them.

        The Trainer acts on them at the end of the step that is trained.
        """
        requested = self._control
        self._control = None
        if requested is not None:
            vars(control).update({request: True for request, is_set in vars(requested).items() if is_set})

    def _callbacks(self) -> tuple[list[Any], list[Any]]:
        """Return the callbacks that get skipped steps, as two lists: those before gradkv's, and those after it.

        These are all but gradkv's own, `DefaultFlowCallback`, and those that handle an event within a step. If gradkv's
        callback is absent, all are in the first list. Raises ConfigError if a callback needs every step to be trained.
        """
        if obstacle := self._obstacle():
            raise ConfigError(
                f"{obstacle}. It was added during training, and this machine skips steps: add it before "
                f"trainer.train(). {_remedy()}"
            )

        default_flow = sys.modules["transformers"].DefaultFlowCallback
        callbacks = [
            other
            for other in callbacks_of(self._run.trainer, object)
            if other is self._own or not (isinstance(other, default_flow) or _inner_event(other))
        ]
        place = next((place for place, other in enumerate(callbacks) if other is self._own), len(callbacks))
        return callbacks[:place], callbacks[place + 1 :]

    def _obstacle(self) -> str | None:
        """Return a phrase that names a callback which needs every step to be trained, or None if there is none."""
        if self._is_requested:
            return None

        for callback in callbacks_of(self._run.trainer, object):
            kind = type(callback)
            may_skip = getattr(callback, "may_skip_steps", f"{kind.__module__}.{kind.__name__}" in _MAY_SKIP_STEPS)
            if callback is not self._own and not may_skip and (event := _inner_event(callback)):
                return f"{kind.__name__} handles {event}, which a skipped step lacks"
        return None

    def _call(self, callbacks: list[Any], event: str) -> None:
        """Send `event` to these callbacks, and collect their requests in `_control`."""
        control = self._control or sys.modules["transformers"].TrainerControl()
        self._control = call_callbacks(self._run.trainer, callbacks, event, control)

    def _count_step(self) -> None:
        """Advance the Trainer's `global_step` by one, and with shared data also its epoch."""
        state = self._run.trainer.state
        self._run.skip_to(state.global_step + 1)
        if self._data is not None:
            state.epoch = self._data.loader.epoch_at(state.global_step)


def _remedy() -> str:
    return f"If it does nothing that depends on the step count, use {setting('balance', True)}"


def _inner_event(callback: Any) -> str | None:
    """Return an event within a step for which the callback overrides `TrainerCallback`'s method, or None."""
    for event in _INNER_EVENTS:
        default = getattr(sys.modules["transformers"].TrainerCallback, event)
        method = getattr(callback, event, default)
        if getattr(method, "__func__", method) is not default:
            return event
    return None
