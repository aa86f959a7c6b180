"""`SkippedSteps`: gives the Trainer's callbacks the events of the steps that a straggler does not train.

Callbacks act when `global_step` is a multiple of their interval, and cannot tell the job about that interval. So each
skipped step gets its `on_step_begin` and `on_step_end`, with nothing in between.

A callback that handles an event between those two gets no events for a skipped step. In that handler it may undo what
it did at the step's beginning, or read the gradients, which a skipped step does not have.
"""

from __future__ import annotations

import logging
import sys
from typing import Any

from kvstore.bindings.huggingface.internals import TrainerRun, call_callbacks, callbacks_of
from kvstore.bindings.huggingface.shared_data import SharedData
from kvstore.wording import setting

log = logging.getLogger("kvstore")

_INNER_EVENTS = ("on_substep_end", "on_pre_optimizer_step", "on_optimizer_step")


class SkippedSteps:
    """Sends `on_step_begin` and `on_step_end` to the Trainer's callbacks for steps that this worker skips.

    Nor does a callback that handles an event within a step. The callbacks' requests, such as to save, are collected
    until `pass_on_requests`.

    `own` is gradkv's callback. Neither it nor the Trainer's `DefaultFlowCallback` gets these events.
    """

    def __init__(self, run: TrainerRun, data: SharedData | None, own: Any) -> None:
        self._run = run
        self._data = data
        self._own = own
        self._control: Any = None
        """The `TrainerControl` that collects the callbacks' requests in skipped steps, or None."""
        self._reported: set[type] = set()
        """The callback classes of which the user has been warned."""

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
            control.should_log |= requested.should_log
            control.should_evaluate |= requested.should_evaluate
            control.should_save |= requested.should_save
            control.should_epoch_stop |= requested.should_epoch_stop
            control.should_training_stop |= requested.should_training_stop

    def _callbacks(self) -> tuple[list[Any], list[Any]]:
        """Return the callbacks that get skipped steps, as two lists: those before gradkv's, and those after it.

        These are all but gradkv's own, `DefaultFlowCallback`, and those that handle an event within a step. Each class
        of the last kind causes one warning. If gradkv's callback is absent, all are in the first list.
        """
        callbacks = [
            other for other in callbacks_of(self._run.trainer, object) if other is self._own or self._includes(other)
        ]
        place = next((place for place, other in enumerate(callbacks) if other is self._own), len(callbacks))
        return callbacks[:place], callbacks[place + 1 :]

    def _includes(self, callback: Any) -> bool:
        """Return whether a callback gets the events of skipped steps.

        `DefaultFlowCallback` does not. Nor does one that handles an event within a step, which causes one warning per
        class.
        """
        if isinstance(callback, sys.modules["transformers"].DefaultFlowCallback):
            return False

        event = next((event for event in _INNER_EVENTS if _handles(callback, event)), None)
        if event is not None and type(callback) not in self._reported:
            self._reported.add(type(callback))
            log.warning(
                "this machine is slower and skips steps. %s gets no events for skipped steps, because its %s needs a "
                "real training step. If it has to see every value of global_step, set %s",
                type(callback).__name__,
                event,
                setting("balance", False),
            )
        return event is None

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


def _handles(callback: Any, event: str) -> bool:
    """Return whether the callback overrides `TrainerCallback`'s method for `event`."""
    default = getattr(sys.modules["transformers"].TrainerCallback, event)
    method = getattr(callback, event, default)
    return getattr(method, "__func__", method) is not default
