"""`PeriodicEntry`: an entry of the periodic checkpoints that all processes of a replica help to collect."""

from __future__ import annotations

from collections.abc import Callable

from kvstore.bindings.torch.local_steps.link import WorkerLink
from kvstore.bindings.torch.local_steps.replica.group import Replica
from kvstore.values.dtypes import NDArray


class PeriodicEntry:
    """All processes make the same calls. Each checkpoint calls `collect` in all, and stores the leader's result."""

    def __init__(self, link: WorkerLink, replica: Replica, name: str, collect: Callable[[], NDArray | None]) -> None:
        self._link = link
        self._replica = replica
        self._name = name
        self._collect = collect
        self._collected: NDArray | None = None

    def register(self, source: str) -> NDArray | None:
        """Return the entry in the checkpoint from which this replica continues, if any. `source` names it in errors."""
        self._link.requests.add(self._name, self._run_collect)
        data = self._link.run(lambda worker: worker.checkpoints.registered.add_to_periodic(self._name, self._serialize))
        return self._replica.broadcast_bytes(data, source)

    def collect_again(self) -> None:
        """Replace the entry in the checkpoint that waits to be written."""
        if self._link.has_periodic_checkpoints:
            self._link.run(lambda worker: worker.checkpoints.registered.copy_entry_again(self._name))

    def _run_collect(self) -> None:
        self._collected = self._collect()

    def _serialize(self) -> NDArray | None:
        if self._link.is_closed or not self._link.requests.are_served:
            return None
        self._link.requests.run(self._name)
        collected = self._collected
        self._collected = None
        return collected
