"""Lets the Trainer follow the job's step count, which skips values on a straggler.

`StepFlow` decides after which of the job's steps the Trainer logs, evaluates, saves and stops. `SkippedSteps` gives the
Trainer's callbacks the events of the steps that this worker does not train.

Callbacks act when `global_step` is a multiple of their interval, and cannot tell the job about that interval. So each
skipped step gets its `on_step_begin` and `on_step_end`, with nothing in between.

A callback that handles an event between those two cannot be given a skipped step. In that handler it may undo what it
did at the step's beginning, or read the gradients, which a skipped step does not have. So no worker skips steps while a
Trainer has such a callback, or a `training_step` of the script's, unless these are known to miss nothing or the user
has set `balance=True`.
"""

from __future__ import annotations

import copy
import sys
from collections.abc import Callable, Container
from typing import TYPE_CHECKING

from kvstore.bindings.frameworks.local_run import LocalRun
from kvstore.bindings.huggingface.internals import (
    TrainerRun,
    call_callbacks,
    callbacks_of,
    holds_in_any_process,
    repeat_default_flow,
)
from kvstore.bindings.huggingface.shared_data import SharedData
from kvstore.bindings.torch.local_steps.checkpoint.overrides import is_overridden
from kvstore.errors import ConfigError
from kvstore.local_steps.step_result import StepResult
from kvstore.terminal import inform
from kvstore.wording import setting

if TYPE_CHECKING:
    from transformers import TrainerCallback, TrainerControl, TrainerState

_INNER_EVENTS = ("on_substep_end", "on_pre_optimizer_step", "on_optimizer_step")
_MAY_SKIP_STEPS = (
    "transformers.trainer_jit_checkpoint.JITCheckpointCallback",
    "llamafactory.train.callbacks.LogCallback",
)
"""The libraries' callbacks that handle an event within a step, but do nothing that depends on the step count."""


class StepFlow:
    """Makes the Trainer log, evaluate, save and stop by the job's step and progress instead of its own.

    The Trainer's `DefaultFlowCallback` still decides. In a job whose length is given in epochs, an interval that is a
    fraction of the run is not a fixed number of steps. Nor is any interval in a job that divides its steps and ends
    after an amount of data, where the interval counts the steps of one machine.
    """

    def __init__(
        self, trainer_run: TrainerRun, run: LocalRun, data: SharedData | None, callback: TrainerCallback
    ) -> None:
        """Allow skipped steps if the callbacks do, and register the Trainer's intervals with the job.

        Every worker will train the steps at which the Trainer evaluates or saves. The default flow is also made to see
        `_state_before_round` in place of the Trainer's state.
        """
        self._trainer_run = trainer_run
        self._run = run
        self._data = data
        self._skipped = SkippedSteps(trainer_run, data, callback, is_requested=bool(run.settings.balance))
        self._own_step: int = trainer_run.trainer.state.global_step + 1
        """The `global_step` that the current step would reach if no steps were skipped."""

        settings = run.settings
        wants_balance = settings.sync_every == "auto" if settings.balance is None else settings.balance
        run.handle.allow_skipping(self._skipped.are_allowed(wants_balance and run.local.num_slots > 1))
        self._counters: dict[str, Callable[[], int]] = {}
        """For each interval that is a fraction of the run, such as 'eval_steps', a function that counts its ends so
        far.
        """

        args = trainer_run.trainer.args
        state = trainer_run.trainer.state

        # Count the intervals that are no fixed number of steps. For the others, have every worker train the steps at
        # which the Trainer evaluates or saves.
        for kind in ("logging", "eval", "save"):
            name = f"{kind}_steps"
            if getattr(args, f"{kind}_strategy") != "steps" or not getattr(state, name):
                continue
            is_common = kind != "logging"  # A log is not worth making the job wait for a straggler's step.
            if data is not None and data.loader.ends_by_data and 0 < getattr(args, name) < 1:
                self._counters[name] = data.loader.count_intervals(getattr(args, name), is_common)
            elif data is not None and data.loader.ends_by_data and data.loader.divides_accumulation:
                share = data.loader.share_of(int(getattr(state, name)))
                self._counters[name] = data.loader.count_intervals(share, is_common)
            elif is_common:
                run.handle.visit_multiples(int(getattr(state, name)))

        self._counts = {name: count() for name, count in self._counters.items()}
        trainer_run.show_default_flow(self._state_before_round)

    def before_step(self) -> None:
        """Send the callbacks the events of the steps that this worker skips before the one it is about to train."""
        self._own_step = self._trainer_run.trainer.state.global_step + 1
        self._skipped.before_training(until=self._run.handle.next_step - 1)

    def after_step(self, result: StepResult, control: TrainerControl) -> None:
        """Move the Trainer to the job's step, and update `control` with any log, evaluation, save or stop that is due.

        The step count jumps in a worker that has joined, was late or is slow, and a round may move the last step.
        """
        args = self._trainer_run.trainer.args
        state = self._trainer_run.trainer.state

        # A logging step may be among the steps that this worker has skipped.
        expected = self._own_step, state.max_steps
        skipped = range(self._own_step, self._run.local.steps)
        logs_by_steps = args.logging_strategy == "steps" and "logging_steps" not in self._counters
        if logs_by_steps and any(step % state.logging_steps == 0 for step in skipped):
            control.should_log = True

        # Callbacks get the events of skipped steps, except after a join or a late round.
        if not result.has_caught_up:
            self._skipped.within_step_end(until=self._run.local.steps)
        self._skipped.pass_on_requests(control)
        self._trainer_run.skip_to(self._run.local.steps)

        if self._data is not None:
            self._data.update(control)

        # Let the default flow decide again if an interval has ended, or if the step count or the last step has moved.
        due = {name: count() for name, count in self._counters.items() if count() > self._counts[name]}
        self._counts |= due
        if due or (state.global_step, state.max_steps) != expected:
            repeat_default_flow(args, self._state_with(due), control)

    def _state_before_round(self) -> TrainerState:
        """Return a copy of the Trainer's state for the default flow, at the step that it would reach without skipping.

        A straggler may be about to reach the last step, only to learn there that the job ends later.
        """
        state = self._state_with()
        state.global_step = self._own_step
        return state

    def _state_with(self, due: Container[str] = ()) -> TrainerState:
        """Return a copy of the Trainer's state in which, of the fractional intervals, only those in `due` end now.

        The copy is shallow. Those intervals are set to 1, and the other counted ones to `sys.maxsize`.
        """
        state = copy.copy(self._trainer_run.trainer.state)

        # The default flow acts if the step is a multiple of the interval: always for 1, and never for `maxsize`.
        vars(state).update({name: 1 if name in due else sys.maxsize for name in self._counters})
        return state


class SkippedSteps:
    """Sends `on_step_begin` and `on_step_end` to the Trainer's callbacks for steps that this worker skips.

    The callbacks' requests, such as to save, are collected until `pass_on_requests`.

    `own` is gradkv's callback. Neither it nor the Trainer's `DefaultFlowCallback` gets these events. `is_requested`
    says that the user has set `balance=True`, and so accepts that the script sees only the trained steps.
    """

    def __init__(
        self, trainer_run: TrainerRun, data: SharedData | None, own: TrainerCallback, is_requested: bool
    ) -> None:
        self._trainer_run = trainer_run
        self._data = data
        self._own = own
        self._is_requested = is_requested
        self._control: TrainerControl | None = None
        """The `TrainerControl` that collects the callbacks' requests in skipped steps, or None."""

    def are_allowed(self, would_balance: bool) -> bool:
        """Return whether the script can do with skipped steps in all of the Trainer's processes. All of them call it.

        If the job `would_balance`, the user is told what prevents that.
        """
        trainer = self._trainer_run.trainer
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
        while self._trainer_run.trainer.state.global_step < until:
            earlier, later = self._callbacks()
            self._call(earlier + later, "on_step_begin")
            self._count_step()
            self._call(earlier + later, "on_step_end")

    def within_step_end(self, until: int) -> None:
        """Advance `global_step` to `until` after a standby, sending the events from within gradkv's `on_step_end`.

        The callbacks after gradkv's have yet to get the current `on_step_end`, so they get each one an iteration later.
        """
        while self._trainer_run.trainer.state.global_step < until:
            earlier, later = self._callbacks()
            self._call(later, "on_step_end")
            self._call(earlier + later, "on_step_begin")
            self._count_step()
            self._call(earlier, "on_step_end")

    def pass_on_requests(self, control: TrainerControl) -> None:
        """Add the callbacks' requests from skipped steps, such as to save or stop, to `control`, and clear them.

        The Trainer acts on them at the end of the step that is trained.
        """
        requested = self._control
        self._control = None
        if requested is not None:
            vars(control).update({request: True for request, is_set in vars(requested).items() if is_set})

    def _callbacks(self) -> tuple[list[TrainerCallback], list[TrainerCallback]]:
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
            for other in callbacks_of(self._trainer_run.trainer, object)
            if other is self._own or not (isinstance(other, default_flow) or _inner_event(other))
        ]
        place = next((place for place, other in enumerate(callbacks) if other is self._own), len(callbacks))
        return callbacks[:place], callbacks[place + 1 :]

    def _obstacle(self) -> str | None:
        """Return a phrase that names a callback which needs every step to be trained, or None if there is none."""
        if self._is_requested:
            return None

        for callback in callbacks_of(self._trainer_run.trainer, object):
            kind = type(callback)
            may_skip = getattr(callback, "may_skip_steps", f"{kind.__module__}.{kind.__name__}" in _MAY_SKIP_STEPS)
            if callback is not self._own and not may_skip and (event := _inner_event(callback)):
                return f"{kind.__name__} handles {event}, which a skipped step lacks"
        return None

    def _call(self, callbacks: list[TrainerCallback], event: str) -> None:
        """Send `event` to these callbacks, and collect their requests in `_control`."""
        control = self._control or sys.modules["transformers"].TrainerControl()
        self._control = call_callbacks(self._trainer_run.trainer, callbacks, event, control)

    def _count_step(self) -> None:
        """Advance the Trainer's `global_step` by one, and with shared data also its epoch."""
        state = self._trainer_run.trainer.state
        self._trainer_run.skip_to(state.global_step + 1)
        if self._data is not None:
            state.epoch = self._data.loader.epoch_at(state.global_step)


def _remedy() -> str:
    return f"If it does nothing that depends on the step count, use {setting('balance', True)}"


def _inner_event(callback: TrainerCallback) -> str | None:
    """Return an event within a step for which the callback overrides `TrainerCallback`'s method, or None."""
    for event in _INNER_EVENTS:
        default = getattr(sys.modules["transformers"].TrainerCallback, event)
        method = getattr(callback, event, default)
        if getattr(method, "__func__", method) is not default:
            return event
    return None
