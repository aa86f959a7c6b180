"""`Closing`: closes a `LocalSteps`, also one that the garbage collector has freed."""

from __future__ import annotations

import weakref
from collections.abc import Iterable
from typing import Protocol

from kvstore.bindings.torch.local_steps.replica.layout import Layout
from kvstore.bindings.torch.local_steps.worker.worker import Worker


class _Part(Protocol):
    def close(self) -> object: ...


class Closing:
    """Has what `LocalSteps.close` needs, but keeps neither the model nor the optimizer alive.

    A framework closes a run only when its next run begins, since the script may save or finish in between. By then the
    script may have dropped the model. Closing is a collective, so no finalizer can do it: each process would run that
    at another time, or never. Instead the framework keeps this object, whose collectives are the same in both cases.
    """

    def __init__(self, layout: Layout, worker: Worker | None, parts: Iterable[_Part]) -> None:
        """`parts` are closed in this order if they still exist. They must not communicate for that."""
        self._layout = layout
        self._leave_store = (lambda: None) if worker is None else worker.leave_store
        self._parts = [weakref.ref(part) for part in parts]
        self._is_closed = False

    def close(self) -> None:
        """Leave the store to the next binding, and remove the hooks. Every process calls it."""
        if self._is_closed:
            return
        self._layout.replica.run_on_all_ranks(self._leave_store, "closing LocalSteps")
        self._is_closed = True

        for reference in self._parts:
            if (part := reference()) is not None:
                part.close()
        self._layout.close()
