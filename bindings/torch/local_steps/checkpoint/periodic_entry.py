"""`PeriodicEntry`: an entry of the periodic checkpoints that all processes of a replica help to collect."""

from __future__ import annotations

from collections.abc import Callable

from kvstore.bindings.torch.local_steps.link import WorkerLink
from kvstore.bindings.torch.local_steps.replica.group import Replica
from kvstore.values.dtypes import NDArray


class PeriodicEntry:
    """A named entry of the periodic checkpoints, whose bytes all processes of a replica help to collect.

    Each checkpoint calls `collect` in every process, and stores the leader's result. All processes must make the same
    calls.
    """

    def __init__(self, link: WorkerLink, replica: Replica, name: str, collect: Callable[[], NDArray | None]) -> None:
        """Keep the arguments. The entry is in no checkpoint until `register` is called."""
        self._link = link
        self._replica = replica
        self._name = name
        self._collect = collect
        self._collected: NDArray | None = None

    def register(self, source: str) -> NDArray | None:
        """Add the entry to future checkpoints, and return its bytes in the checkpoint that the replica resumes from.

        The leader reads those bytes, and broadcasts them to all processes of the replica.

        The result is None if there are none. `source` names the entry in errors.
        """
        self._link.requests.add(self._name, self._run_collect)
        data = self._link.run(lambda worker: worker.checkpoints.registered.add_to_periodic(self._name, self._serialize))
        return self._replica.broadcast_bytes(data, source)

    def collect_again(self) -> None:
        """Collect the entry again for the periodic checkpoint that waits to be written, if the job has checkpoints."""
        if self._link.has_periodic_checkpoints:
            self._link.run(lambda worker: worker.checkpoints.registered.copy_entry_again(self._name))

    def _run_collect(self) -> None:
        """Call `collect` and keep its result. This is the request that runs in every process."""
        self._collected = self._collect()

    def _serialize(self) -> NDArray | None:
        """Run `collect` in all processes and return the leader's result, or None if the followers cannot be asked."""
        if self._link.is_closed or not self._link.requests.are_served:
            return None
        self._link.requests.run(self._name)
        collected = self._collected
        self._collected = None
        return collected
