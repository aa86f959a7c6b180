"""Makes Trainers that are process groups of their own stop early at one step. Each would decide by itself."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

from kvstore.bindings.frameworks.local_training import LocalTraining
from kvstore.bindings.huggingface.internals import TrainerRun, callbacks_of


def vote_on_early_stop(run: TrainerRun, cycle: LocalTraining) -> None:
    """Every replica calls it before its first step. Raises as `LocalTraining.check_vote`."""
    stoppers = callbacks_of(run.trainer, sys.modules["transformers"].EarlyStoppingCallback)
    cycle.check_vote("EarlyStoppingCallback", is_used=bool(stoppers))
    if not stoppers:
        return
    vote = _StopVote(cycle)
    for stopper in stoppers:
        run.wrap(stopper, "on_evaluate", vote.record_wish)
    # A callback's own events would depend on its place among the others.
    run.around_event("on_step_end", vote.after_step)
    run.around_event("on_evaluate", vote.after_evaluation)


class _StopVote:
    """Postpones an early stop until a round. There all replicas stop, if one wants to.

    If the round's step has an evaluation, the vote follows it, so that the training can stop at that very step.
    """

    def __init__(self, cycle: LocalTraining) -> None:
        self._cycle = cycle
        self._wants_to_stop = False
        self._is_due = False

    def record_wish(self, method: Callable[..., Any], args: Any, state: Any, control: Any, **others: Any) -> None:
        stops_anyway, control.should_training_stop = control.should_training_stop, False
        method(args, state, control, **others)
        self._wants_to_stop |= control.should_training_stop
        control.should_training_stop = stops_anyway

    def after_step(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        control = method(*args, **kwargs)
        self._is_due = self._cycle.is_at_round and not control.should_training_stop
        if not control.should_evaluate:
            self._vote_if_due(control)
        return control

    def after_evaluation(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        control = method(*args, **kwargs)
        self._vote_if_due(control)
        return control

    def _vote_if_due(self, control: Any) -> None:
        if self._is_due:
            self._is_due = False
            control.should_training_stop |= self._cycle.any_replica(self._wants_to_stop, "stopping early")
