"""`LocalStepsCloser`: closes a `LocalSteps`, even after the garbage collector has freed it."""

from __future__ import annotations

import weakref
from typing import Protocol

from kvstore.bindings.torch.local_steps.steps import ReplicaSteps


class _Part(Protocol):
    """A component of a `LocalSteps` that has to be closed with it."""

    def close(self) -> object: ...


class LocalStepsCloser:
    """Closes a `LocalSteps`, without keeping its model or its optimizer alive until then.

    A framework closes a run only when its next run begins, since the script may save or finish in between. By then the
    script may have dropped the model. Closing is a collective, so a finalizer cannot do it: each process would run the
    finalizer at a different time, or never. Instead the framework keeps this object, whose collectives are the same
    whether or not the `LocalSteps` still exists.
    """

    def __init__(self, steps: ReplicaSteps) -> None:
        """Keep what the collectives of `close` need, and weak references to the components that it closes in order."""
        worker = steps.link.worker
        self._layout = steps.link.layout
        self._leave_store = (lambda: None) if worker is None else worker.leave_store
        self._participation = None if worker is None else worker.kvstore.participation

        # None of these communicates when it is closed.
        of_optimizers = steps.adoption, steps.model.optimizers, steps.optimization.scaling
        of_export = steps.final_model.weights, steps.final_model
        parts: list[_Part] = [*of_export, steps.link, *of_optimizers, steps.model.wrapper_check]
        self._parts = [weakref.ref(part) for part in parts]
        self._is_closed = False

    def close(self, excuses_unmerged: bool = True) -> None:
        """Release the store for the next binding, and close the remaining parts and the layout.

        Every process must call this. Further calls do nothing. With `excuses_unmerged`, the process may exit although
        the run was not finished, as when a framework gives up a trial.
        """
        if self._is_closed:
            return
        self._layout.replica.run_on_all_ranks(self._leave_store, "closing LocalSteps")
        self._is_closed = True
        if excuses_unmerged and self._participation is not None:
            self._participation.is_unmerged = False

        # A part that the garbage collector has freed needs no closing.
        for reference in self._parts:
            if (part := reference()) is not None:
                part.close()
        self._layout.close()
