"""`StepFlow`: decides after which of the job's steps the Trainer logs, evaluates, saves and stops."""

from __future__ import annotations

import copy
import sys
from collections.abc import Callable, Container
from typing import Any

from kvstore.bindings.frameworks.local_training import LocalTraining
from kvstore.bindings.huggingface.internals import TrainerRun, repeat_default_flow
from kvstore.bindings.huggingface.shared_data import SharedData
from kvstore.bindings.huggingface.skipped_steps import SkippedSteps


class StepFlow:
    """Makes the Trainer log, evaluate, save and stop by the job's step and progress instead of its own.

    The Trainer's `DefaultFlowCallback` still decides. In a job whose length is given in epochs, an interval that is a
    fraction of the run is not a fixed number of steps. Nor is any interval in a job that divides its steps and ends
    after an amount of data, where the interval counts the steps of one machine.
    """

    def __init__(self, run: TrainerRun, cycle: LocalTraining, data: SharedData | None, callback: Any) -> None:
        """Allow skipped steps if the callbacks do, and register the Trainer's intervals with the job.

        Every worker will train the steps at which the Trainer evaluates or saves. The default flow is also made to see
        `_state_before_round` in place of the Trainer's state.
        """
        self._run = run
        self._cycle = cycle
        self._local = cycle.local
        self._data = data
        self._skipped = SkippedSteps(run, data, callback, is_requested=bool(cycle.settings.balance))
        self._own_step: int = run.trainer.state.global_step + 1
        """The `global_step` that the current step would reach if no steps were skipped."""

        settings = cycle.settings
        wants_balance = settings.sync_every == "auto" if settings.balance is None else settings.balance
        cycle.handle.allow_skipping(self._skipped.are_allowed(wants_balance and cycle.local.num_slots > 1))
        self._counters: dict[str, Callable[[], int]] = {}
        """For each interval that is a fraction of the run, such as 'eval_steps', a function that counts its ends so
        far.
        """

        args = run.trainer.args
        state = run.trainer.state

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
                cycle.handle.visit_multiples(int(getattr(state, name)))

        self._counts = {name: count() for name, count in self._counters.items()}
        run.show_default_flow(self._state_before_round)

    def before_step(self) -> None:
        """Send the callbacks the events of the steps that this worker skips before the one it is about to train."""
        self._own_step = self._run.trainer.state.global_step + 1
        self._skipped.before_training(until=self._cycle.handle.next_step - 1)

    def after_step(self, control: Any) -> None:
        """Move the Trainer to the job's step, and update `control` with any log, evaluation, save or stop that is due.

        The step count jumps in a worker that has joined, was late or is slow, and a round may move the last step.
        """
        args = self._run.trainer.args
        state = self._run.trainer.state

        # A logging step may be among the steps that this worker has skipped.
        expected = self._own_step, state.max_steps
        skipped = range(self._own_step, self._local.steps)
        logs_by_steps = args.logging_strategy == "steps" and "logging_steps" not in self._counters
        if logs_by_steps and any(step % state.logging_steps == 0 for step in skipped):
            control.should_log = True

        # Callbacks get the events of skipped steps, except after a join or a late round.
        if not self._cycle.has_caught_up:
            self._skipped.within_step_end(until=self._local.steps)
        self._skipped.pass_on_requests(control)
        self._run.skip_to(self._local.steps)

        if self._data is not None:
            self._data.update(control)

        # Let the default flow decide again if an interval has ended, or if the step count or the last step has moved.
        due = {name: count() for name, count in self._counters.items() if count() > self._counts[name]}
        self._counts |= due
        if due or (state.global_step, state.max_steps) != expected:
            repeat_default_flow(args, self._state_with(due), control)

    def _state_before_round(self) -> Any:
        """Return a copy of the Trainer's state for the default flow, at the step that it would reach without skipping.

        A straggler may be about to reach the last step, only to learn there that the job ends later.
        """
        state = self._state_with()
        state.global_step = self._own_step
        return state

    def _state_with(self, due: Container[str] = ()) -> Any:
        """Return a copy of the Trainer's state in which, of the fractional intervals, only those in `due` end now.

        The copy is shallow. Those intervals are set to 1, and the other counted ones to `sys.maxsize`.
        """
        state = copy.copy(self._run.trainer.state)

        # The default flow acts if the step is a multiple of the interval: always for 1, and never for `maxsize`.
        vars(state).update({name: 1 if name in due else sys.maxsize for name in self._counters})
        return state
