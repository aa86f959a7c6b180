"""The adapter for Ray, which restarts failed workers one by one. `kvstore.bindings.ray` runs it in an actor.

When a rank enters again, the worker that had it has ended, and the new one replaces it while the others continue. A job
that lost a server is over: its workers fail, and the first that Ray restarts begins a new job from the checkpoint.
"""

from __future__ import annotations

import os
import secrets
import threading

from kvstore.config import environment_of, read_config
from kvstore.launchers.place import Job, WorkerPlace, free_local_rank, scheduler_address, start_timeout
from kvstore.launchers.supervised import SupervisorHandle, SupervisorShare

MAX_RESTARTS = 10
"""The default of KVSTORE_MAX_RESTARTS. It limits replacements of the scheduler only; Ray counts those of workers."""


class RayJobServices:
    """Runs a Ray job's scheduler and servers under a supervisor on this machine, and admits its workers.

    The supervisor runs from the first `enter` until all workers have left. The methods are thread-safe.
    """

    def __init__(self, workers: int, servers: int, address: str) -> None:
        """Prepare the job's settings from the environment, with a random secret unless one is set or disabled.

        Nothing is started until the first `enter`. `address` is the one at which workers reach this machine.
        """
        config = self._config = read_config(os.environ, (), num_workers=workers, num_servers=servers)

        # The number of hosts is unknown. It must not be 1, which would mean loopback.
        place = WorkerPlace(0, workers, 0, host=0, hosts=0, root=address)
        self._job: Job = {
            "root_uri": scheduler_address(place, config),
            "root_port": config.root_port,
            "num_workers": workers,
            "num_servers": servers,
            "min_workers": config.min_workers or 1,
            "secret": config.secret or ("" if config.insecure else secrets.token_hex(16)),
        }

        self._supervised: SupervisorHandle | None = None
        self._entered: set[int] = set()  # The ranks that have entered the current job.
        self._places: dict[int, tuple[str, int]] = {}  # The machine and the local rank of each rank.
        self._lock = threading.Lock()

    def enter(self, rank: int, machine: str = "") -> dict[str, str]:
        """Admit the worker `rank` on `machine`, and return the environment variables with which it joins the job.

        Any earlier worker of this rank is taken to have ended. If no job is running, or it cannot take the replacement,
        a new job is started, which may raise as `SupervisorHandle` does. The worker gets the lowest free local rank on
        its machine.
        """
        with self._lock:
            supervised = self._supervised
            if supervised is None or not self._may_join(supervised, rank):
                supervised = self._start_job()

            self._entered.add(rank)

            # A replacement may run on another machine, so it first gives up its predecessor's local rank.
            self._places.pop(rank, None)
            taken = (taken_rank for host, taken_rank in self._places.values() if host == machine)
            local_rank = free_local_rank(taken)
            self._places[rank] = machine, local_rank
            return environment_of(**self._job | supervised.settings, worker_id=rank, local_rank=local_rank)

    def end(self) -> None:
        """Stop the supervisor and its job, whether or not the job is over.

        It blocks until the supervisor has exited, and does nothing if none was started.
        """
        with self._lock:
            if self._supervised is not None:
                self._supervised.stop()

    def _may_join(self, supervised: SupervisorHandle, rank: int) -> bool:
        """Return whether the worker `rank` can join the running job.

        It can if the supervisor is alive, and the rank is new or the supervisor accepts its replacement.

        If that rank has entered before, this reports its earlier worker to the supervisor as replaced.
        """
        return supervised.running and (rank not in self._entered or supervised.replace_worker(rank))

    def _start_job(self) -> SupervisorHandle:
        """Stop any earlier job, start a supervisor with the scheduler and all servers of a new one, and return it.

        It blocks until they have started. The job gets a new id, `_entered` is cleared, and the scheduler's port is
        kept for later jobs.
        """
        if self._supervised is not None:
            self._supervised.stop()
        self._entered.clear()

        config = self._config
        max_restarts = MAX_RESTARTS if config.max_restarts is None else config.max_restarts
        self._supervised = SupervisorHandle(
            {**self._job, "job": secrets.token_hex(8), "max_restarts": max_restarts},
            SupervisorShare(scheduler=True, servers=tuple(range(config.num_servers))),
            start_timeout(config),
        )
        # The next scheduler takes the same port, where remaining workers of this job learn that it is over.
        self._job["root_port"] = self._supervised.settings["root_port"]
        return self._supervised
