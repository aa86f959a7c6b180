"""The adapter for torchrun. Rank 0 publishes the job in the store through which PyTorch's processes find each other."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import timedelta
from typing import Any

from kvstore.config import Config
from kvstore.errors import JoinError
from kvstore.launchers.attempt import attempt_name
from kvstore.launchers.place import Job, read_place, wait_for_scheduler
from kvstore.launchers.secret import decode_job, encode_job, random_job

_VARIABLES = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "GROUP_RANK", "GROUP_WORLD_SIZE", "MASTER_ADDR")
"""torchrun's variables for rank, worker count, local rank, machine index, machine count and rank 0's host."""
_STORE: list[Any] = []  # The store is kept open, since some versions of PyTorch host it in rank 0.


class Torchrun:
    """The `LauncherAdapter` for torchrun's workers, which agree on the job through torchrun's store."""

    MARK = "TORCHELASTIC_RUN_ID"
    """The variable by which a worker of torchrun is recognized."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        """Read this worker's `place` in the job from torchrun's variables, without connecting to the store."""
        self.place = read_place(environment, _VARIABLES)

    def new_job(self, config: Config) -> Job:
        """Return the settings of a new job from `random_job`."""
        return random_job(config)

    def publish(self, job: Job, config: Config, timeout: float) -> None:
        """Write `job` to torchrun's store for the other ranks, without its secret."""
        open_store(timeout).set("job", encode_job(job, config))

    def find_job(self, config: Config, defaults: Job, timeout: float) -> Job:
        """Wait until rank 0 has published the job in the store and its scheduler listens, and return the job.

        Raises `JoinError` if either takes more than `timeout` seconds, and `ConfigError` if this machine cannot
        derive the job's secret.
        """
        store = open_store(timeout)

        def read_job() -> Job:
            """Return the shared settings of the job in the store, blocking until rank 0 has published it."""
            try:
                published = store.get("job")
            except RuntimeError as error:
                raise JoinError(
                    f"rank 0 did not start a scheduler within {timeout:g} s: check its output. KVSTORE_JOIN_TIMEOUT "
                    "allows more time"
                ) from error
            return decode_job(published, config)

        return wait_for_scheduler(read_job, timeout)

    def is_first_on_machine(self, job: Job, timeout: float) -> bool:
        """Return whether this worker has local rank 0, and is the first on its machine to claim that in the store.

        The claim increments a counter in the store, so only one call for each job and machine returns True.
        """
        # Under `torchrun --virtual-local-rank` every worker has local rank 0.
        return self.place.local_rank == 0 and open_store(timeout).add(f"{job['job']}/{self.place.host}", 1) == 1


def open_store(timeout: float) -> Any:
    """Return this attempt's part of torchrun's store, connecting on the first call.

    It is a `PrefixStore` under the name from `attempt_name`, and later calls return the same object.

    Raises `JoinError` if the store or rank 0 does not answer within `timeout` seconds.
    """
    from torch.distributed import PrefixStore, rendezvous

    if not _STORE:
        try:
            store, rank, size = next(rendezvous("env://", timeout=timedelta(seconds=timeout)))
        except RuntimeError as error:
            raise JoinError(
                f"torchrun's store at MASTER_ADDR and MASTER_PORT did not respond within {timeout:g} s "
                f"(KVSTORE_JOIN_TIMEOUT): {error}"
            ) from error

        # The store may outlive a restart of the workers, so each attempt gets a key prefix of its own.
        store = PrefixStore("gradkv/torchrun", store)
        _STORE.append(PrefixStore(attempt_name(store, "kvstore.create", rank, size, timeout), store))
    return _STORE[0]
