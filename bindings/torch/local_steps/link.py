"""Connects every process of a replica to the worker that acts for it: itself, or the leader."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress

import msgspec

from kvstore.bindings.torch.local_steps.edit_observer import EditObserver
from kvstore.bindings.torch.local_steps.layout import Layout
from kvstore.bindings.torch.local_steps.worker import Worker, WorkerStatus
from kvstore.bindings.torch.parameters import Parameters
from kvstore.errors import ClosedError
from kvstore.shared_types import Failure


class _Outcome(msgspec.Struct):
    """What one process reports at the end of a call. A follower has no status, and writes no tensors."""

    status: WorkerStatus = WorkerStatus()
    written: list[str] = []
    failure: Failure | None = None


class WorkerLink:
    """All processes of a replica enter `call` together, and those that are workers act::

        with link.call() as worker:
            if worker is not None:
                worker.step()

    Afterwards all processes have their worker's `status` and the tensors that it wrote. An error is raised in all.
    """

    edits: EditObserver
    """Exists whenever `worker` does."""

    def __init__(self, layout: Layout, parameters: Parameters) -> None:
        self.worker: Worker | None = None
        """None in a follower, and after `close`."""
        self.status = WorkerStatus()
        self.is_closed = False
        self._layout = layout
        self._parameters = parameters

    def connect(self, worker: Worker, edits: EditObserver) -> None:
        self.worker = worker
        self.edits = edits

    @property
    def steps(self) -> int:
        if self.worker is None:
            return self.status.steps
        return self.worker.steps

    @property
    def syncs_next(self) -> bool:
        """Whether the next step begins or ends a round. All processes of the replica get the same answer."""
        if self.worker is not None and self._layout.replica.size == 1:
            return self.worker.syncs_next  # `status` is stale after the store's own `load`, and after Ctrl-C
        return self.status.syncs_next

    @contextmanager
    def call(self) -> Iterator[Worker | None]:
        self.check_open()
        try:
            yield self.worker
        except Exception as error:
            self._share_outcome(error)  # a failed round counts as a step too
            raise
        failure = self._share_outcome(None)
        if failure is not None:
            raise failure.to_error()

    def check_open(self) -> None:
        if self.is_closed:
            raise ClosedError("this LocalSteps is closed: create a new one")

    def close(self) -> None:
        if self.worker is not None:
            del self.edits  # it would keep the worker and its copy of the model alive
        self.worker = None
        self.is_closed = True

    def _share_outcome(self, error: Exception | None) -> Failure | None:
        """Return another process's failure, if there is one."""
        own = _Outcome()
        if self.worker is not None:
            # The error may be that the store is closed, which then has no counters. It must not be hidden.
            with suppress(ClosedError):
                self.status = self.worker.status()
            own.status = self.status
            own.written = self.worker.take_written()
        replica = self._layout.replica
        if replica.size == 1:
            return None

        if error is not None:
            own.failure = Failure.of(error)
        outcomes: list[_Outcome] = list(replica.all_gather(own, "a call of LocalSteps", _Outcome).values())
        of_worker = outcomes[self._layout.worker_position]
        self.status = of_worker.status
        if of_worker.written and self._layout.has_followers:
            tensors = self._parameters.frozen | self._parameters.tensors
            replica.broadcast(tensors[name] for name in of_worker.written if name in tensors)
        for outcome in outcomes:
            if outcome.failure is not None:
                return outcome.failure
        return None
