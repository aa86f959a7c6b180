"""Run a job on the workers of a Ray Train trainer, or on Ray tasks and actors.

Use `KVStoreConfig` with Ray Train, and `Job` with tasks and actors. An actor on the driver's node runs the scheduler
and the servers, so no values are lost when another node fails. Ray restarts a failed worker, and the replacement
continues from the job's current values and round.
"""

from __future__ import annotations

import os
from dataclasses import dataclass
from typing import Any

from kvstore.config import read_config
from kvstore.errors import JoinError
from kvstore.launchers.place import start_timeout, this_machine
from kvstore.launchers.ray import RayJobServices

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

MIN_START_TIMEOUT_SECONDS = 180.0
"""The minimum timeout, in seconds, for Ray to start the actor and for the actor to start the scheduler."""


class Job:
    """A job whose workers are Ray tasks or actors.

    Creating it starts an actor on this node, which runs the scheduler and the servers as long as this object is
    referenced. The actor reserves no Ray resources.

    Args:
        workers: The number of workers.
        servers: The number of servers. Default: 1.

    Example:
        import numpy as np
        import ray
        import kvstore
        from kvstore.bindings.ray import Job

        ray.init(num_cpus=2, include_dashboard=False)
        job = Job(workers=2)

        @ray.remote(max_retries=10, retry_exceptions=True)
        def train(rank):
            job.enter(rank)
            with kvstore.create("dist_sync") as kv:
                kv.init("w", np.zeros(3, np.float32))
                return kv.pushpull("w", np.ones(3, np.float32))

        print(ray.get([train.remote(rank) for rank in range(2)]))
    """

    def __init__(self, workers: int, servers: int = 1) -> None:
        """Start the job's actor on this node, without waiting for it.

        The actor starts the scheduler and the servers only at the first `enter`.
        """
        on_this_node = NodeAffinitySchedulingStrategy(ray.get_runtime_context().get_node_id(), soft=False)
        actor = ray.remote(RayJobServices).options(num_cpus=0, scheduling_strategy=on_this_node)
        self._services = actor.remote(workers, servers, ray.util.get_node_ip_address())
        self.workers = workers

    def enter(self, rank: int) -> None:
        """Set this process's environment, so that the next `kvstore.create` joins the job as worker `rank`.

        It blocks until the actor has admitted the worker. The first call starts the scheduler and the servers. A rank
        that enters again replaces its earlier worker, or starts a new job if the running one cannot take it.

        Args:
            rank: The worker's rank, from 0 to `workers - 1`. Any process that had this rank before must have exited.

        Raises:
            JoinError: The scheduler did not start in time.
        """
        timeout = max(MIN_START_TIMEOUT_SECONDS, start_timeout(read_config(os.environ, ())))
        try:
            os.environ.update(ray.get(self._services.enter.remote(rank, this_machine()), timeout=timeout))
        except GetTimeoutError as error:
            raise JoinError(
                f"Ray did not start the scheduler's actor within {timeout:g} s (KVSTORE_JOIN_TIMEOUT allows more time)",
                rank=rank,
            ) from error


@dataclass
class KVStoreConfig(BackendConfig):  # type: ignore[misc]  # ray is not read by mypy
    """The backend configuration of a Ray Train `DataParallelTrainer` whose workers use a store.

    Each worker can then call `kvstore.create("dist_sync")`. With a `FailureConfig`, Ray replaces only the worker that
    failed.

    Args:
        servers: The number of servers, which run on the driver's node. Default: 1.

    Example:
        import tempfile
        import numpy as np
        import ray
        import kvstore
        from kvstore.bindings.ray import KVStoreConfig
        from ray.train import FailureConfig, RunConfig, ScalingConfig
        from ray.train.v2.api.data_parallel_trainer import DataParallelTrainer

        def train():
            with kvstore.create("dist_sync") as kv:
                kv.init("w", np.zeros(3, np.float32))
                print(kv.pushpull("w", np.ones(3, np.float32)))

        ray.init(num_cpus=2, include_dashboard=False)
        with tempfile.TemporaryDirectory() as folder:
            DataParallelTrainer(
                train,
                backend_config=KVStoreConfig(),
                scaling_config=ScalingConfig(num_workers=2),
                run_config=RunConfig(storage_path=folder, failure_config=FailureConfig(max_failures=3)),
            ).fit()
    """

    servers: int = 1

    @property
    def backend_cls(self) -> type[Backend]:
        """The backend class that Ray instantiates to start the workers."""
        return KVStoreBackend


class KVStoreBackend(Backend):  # type: ignore[misc]
    """Joins all workers of a trainer to one job, including those that Ray starts later."""

    has_replica_groups = True  # Each worker is a group of its own, so Ray restarts only the worker that died.

    def __init__(self) -> None:
        """Start without a job. `on_training_start` creates it."""
        self._job: Job | None = None

    def on_training_start(self, worker_group: Any, backend_config: KVStoreConfig) -> None:
        """Have each worker of `worker_group` enter the job, which is created on the first call.

        The group holds all workers, or a single replacement worker. When the number of workers changes, Ray restarts
        all of them, and they start a new job.
        """
        workers = worker_group.execute_single(0, _count_workers)
        if self._job is None or self._job.workers != workers:
            self._job = Job(workers, backend_config.servers)
        worker_group.execute(_enter, self._job)


def _count_workers() -> int:
    """Return the trainer's world size. It runs in a Ray Train worker."""
    return int(get_context().get_world_size())


def _enter(job: Job) -> None:
    """Set this Ray Train worker's environment, so that `kvstore.create` joins `job` with the worker's world rank."""
    job.enter(get_context().get_world_rank())
