"""Run a job on the workers of a Ray Train trainer, or on Ray tasks and actors.

An actor on the driver's node runs the scheduler and the servers, so no values are lost when another node fails. Ray
restarts a failed worker, and the replacement continues from the job's current values and round.

Ray Train:

    DataParallelTrainer(
        train, backend_config=KVStoreConfig(), scaling_config=ScalingConfig(num_workers=4),
        run_config=RunConfig(failure_config=FailureConfig(max_failures=10)),
    ).fit()

Tasks:

    job = Job(workers=4)

    @ray.remote(max_retries=10, retry_exceptions=True)
    def train(rank):
        job.enter(rank)
        with kvstore.create("dist_sync") as kv:
            ...

    ray.get([train.remote(rank) for rank in range(4)])
"""

from __future__ import annotations

import os
from dataclasses import dataclass
from typing import Any

from kvstore.config import read_config
from kvstore.errors import JoinError
from kvstore.launchers.machine import this_machine
from kvstore.launchers.place import start_timeout
from kvstore.launchers.ray import Services

try:
    import ray
    from ray.exceptions import GetTimeoutError
    from ray.train import get_context
    from ray.train.backend import Backend, BackendConfig
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    _ = Backend.has_replica_groups  # older versions lack this attribute
except (ImportError, AttributeError) as error:
    text = f"kvstore.bindings.ray needs Ray Train 2.56 or later ({error}): pip install 'ray[train]>=2.56'"
    raise ImportError(text) from error

PATIENCE = 180.0
"""The least timeout, in seconds, for Ray to start the actor and for the actor to start the scheduler."""


class Job:
    """A job for Ray tasks and actors. Its scheduler and servers run as long as this object is referenced."""

    def __init__(self, workers: int, servers: int = 1) -> None:
        """Start the actor that runs the scheduler and servers on this node. It reserves no Ray resources."""
        here = NodeAffinitySchedulingStrategy(ray.get_runtime_context().get_node_id(), soft=False)
        actor = ray.remote(Services).options(num_cpus=0, scheduling_strategy=here)
        self._services = actor.remote(workers, servers, ray.util.get_node_ip_address())
        self.workers = workers

    def enter(self, rank: int) -> None:
        """Make `kvstore.create` join as worker `rank`. Any process that had this rank before must have exited.

        Raises:
            JoinError: the scheduler did not start.
        """
        timeout = max(PATIENCE, start_timeout(read_config(os.environ, ())))
        try:
            os.environ.update(ray.get(self._services.enter.remote(rank, this_machine()), timeout=timeout))
        except GetTimeoutError as error:
            raise JoinError(
                f"Ray did not start the scheduler's actor within {timeout:g} s (KVSTORE_JOIN_TIMEOUT allows more time)",
                rank=rank,
            ) from error


@dataclass
class KVStoreConfig(BackendConfig):  # type: ignore[misc]  # ray is not read by mypy
    """The backend of a `DataParallelTrainer` whose workers use a store. `servers` servers run on the driver's node."""

    servers: int = 1

    @property
    def backend_cls(self) -> type[Backend]:
        """The backend class that Ray instantiates to start the workers."""
        return KVStoreBackend


class KVStoreBackend(Backend):  # type: ignore[misc]
    """Joins all workers of a trainer to one job, including those that Ray starts later."""

    has_replica_groups = True  # each worker is a group of its own, so Ray restarts only the one that died

    def __init__(self) -> None:
        self._job: Job | None = None

    def on_training_start(self, worker_group: Any, backend_config: KVStoreConfig) -> None:
        """Join `worker_group` to the job. It holds all workers, or a single replacement worker.

        When the number of workers changes, Ray restarts all of them, and they start a new job.
        """
        workers = worker_group.execute_single(0, _count_workers)
        if self._job is None or self._job.workers != workers:
            self._job = Job(workers, backend_config.servers)
        worker_group.execute(_enter, self._job)


def _count_workers() -> int:
    return int(get_context().get_world_size())


def _enter(job: Job) -> None:
    job.enter(get_context().get_world_rank())
