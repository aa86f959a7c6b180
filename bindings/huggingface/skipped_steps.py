"""`SkippedSteps`: gives the Trainer's callbacks the steps that a straggler does not train.

Callbacks act when `global_step` is a multiple of their interval, and cannot tell the job of it. So each skipped step
has its `on_step_begin` and `on_step_end`, with nothing in between.

A callback that handles an event in between gets no event of a skipped step. It may undo there what it did at the
step's beginning, or it may read the gradients, which a skipped step does not have.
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
    """`own` is gradkv's callback. Neither it nor the Trainer's own flow gets these events."""

    def __init__(self, run: TrainerRun, data: SharedData | None, own: Any) -> None:
        self._run = run
        self._data = data
        self._own = own
        self._control: Any = None
        """What the callbacks have asked for in skipped steps."""
        self._reported: set[type] = set()

    def before_training(self, until: int) -> None:
        """Pass the steps up to this count, before the `on_step_begin` of the one that is trained."""
        while self._run.trainer.state.global_step < until:
            earlier, later = self._callbacks()
            self._call(earlier + later, "on_step_begin")
            self._count_step()
            self._call(earlier + later, "on_step_end")

    def within_step_end(self, until: int) -> None:
        """Pass the steps of a standby, within gradkv's `on_step_end`. Later callbacks have yet to get that event."""
        while self._run.trainer.state.global_step < until:
            earlier, later = self._callbacks()
            self._call(later, "on_step_end")
            self._call(earlier + later, "on_step_begin")
            self._count_step()
            self._call(earlier, "on_step_end")

    def pass_on_requests(self, control: Any) -> None:
        """The Trainer follows them at the end of the step that is trained."""
        requested = self._control
        self._control = None
        if requested is not None:
            control.should_log |= requested.should_log
            control.should_evaluate |= requested.should_evaluate
            control.should_save |= requested.should_save
            control.should_epoch_stop |= requested.should_epoch_stop
            control.should_training_stop |= requested.should_training_stop

    def _callbacks(self) -> tuple[list[Any], list[Any]]:
        """Return those before and after gradkv's."""
        callbacks = [one for one in callbacks_of(self._run.trainer, object) if one is self._own or self._includes(one)]
        place = next((place for place, one in enumerate(callbacks) if one is self._own), len(callbacks))
        return callbacks[:place], callbacks[place + 1 :]

    def _includes(self, callback: Any) -> bool:
        if isinstance(callback, sys.modules["transformers"].DefaultFlowCallback):
            return False
        event = next((event for event in _INNER_EVENTS if _handles(callback, event)), None)
        if event is not None and type(callback) not in self._reported:
            self._reported.add(type(callback))
            log.warning(
                "this machine is slower and skips steps. %s gets no events for those, because its %s needs a step "
                "that is trained. If it has to see every value of global_step, set %s",
                type(callback).__name__,
                event,
                setting("balance", False),
            )
        return event is None

    def _call(self, callbacks: list[Any], event: str) -> None:
        control = self._control or sys.modules["transformers"].TrainerControl()
        self._control = call_callbacks(self._run.trainer, callbacks, event, control)

    def _count_step(self) -> None:
        state = self._run.trainer.state
        self._run.skip_to(state.global_step + 1)
        if self._data is not None:
            state.epoch = self._data.loader.epoch_at(state.global_step)


def _handles(callback: Any, event: str) -> bool:
    default = getattr(sys.modules["transformers"].TrainerCallback, event)
    method = getattr(callback, event, default)
    return getattr(method, "__func__", method) is not default
