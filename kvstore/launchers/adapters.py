"""Defines the interface of a launcher's adapter, and chooses a process's adapter. Start here to add a launcher.

A launcher that starts all workers together and gives each its rank needs a class like `Slurm`, in a file of its own,
and an entry in `ADAPTERS`. `startup` does the rest, and the supervisor needs no change.

A launcher that restarts workers one by one keeps a `SupervisorHandle` in a long-lived process instead, as `ray` does.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Protocol

from kvstore.config import Config
from kvstore.launchers.place import Job, WorkerPlace
from kvstore.launchers.slurm import Slurm
from kvstore.launchers.torchrun import Torchrun


class LauncherAdapter(Protocol):
    """The interface through which workers agree on a job, under a launcher that starts all of them together.

    Each `timeout` is in seconds.
    """

    place: WorkerPlace

    def new_job(self, config: Config) -> Job:
        """Return the new job's id, its secret and the scheduler's port (0 for any). Called on rank 0."""

    def publish(self, job: Job, config: Config, timeout: float) -> None:
        """Make `job`, whose scheduler is listening, known to the other ranks. Called on rank 0."""

    def find_job(self, config: Config, defaults: Job, timeout: float) -> Job:
        """Wait for the job that rank 0 has published, and return its settings. Called on the other ranks.

        `defaults` are the job's settings according to this worker's own configuration.
        """

    def is_first_on_machine(self, job: Job, timeout: float) -> bool:
        """Return whether this worker starts its machine's supervisor. Rank 0 asks before it publishes the job."""


ADAPTERS: dict[str, Callable[[Mapping[str, str]], LauncherAdapter]] = {
    Torchrun.MARK: Torchrun,  # first, because it may run under srun
    Slurm.MARK: Slurm,
}
"""Each adapter, by the environment variable that only the workers of its launcher have. The first match counts."""


def find_adapter(environment: Mapping[str, str]) -> LauncherAdapter | None:
    """Return the adapter of the launcher that has set `environment`, or None if no known launcher has.

    It creates a new adapter for the first variable of `ADAPTERS` that is set, so torchrun comes before Slurm.

    Raises `ConfigError` if some of that launcher's variables are missing.
    """
    for variable, make_adapter in ADAPTERS.items():
        if variable in environment:
            return make_adapter(environment)
    return None
