"""The scheduler and the servers of a job whose workers others start, and start again when they fail, as Ray does.

When a rank enters once more, the worker that had it has ended: the newcomer takes its place, while the others go on. A
job that lost its scheduler or a server is over, and another one begins at the same address. There the old workers hear
that theirs is gone; they fail, and are started again too.
"""

from __future__ import annotations

import logging
import os
import secrets
import threading
from pathlib import Path

from kvstore.checkpoint.periodic import complete, latest_whole, parts_in, resume_text
from kvstore.config import environment_of, read_config
from kvstore.errors import KVStoreError
from kvstore.launchers.beside import Beside, describe_job
from kvstore.launchers.link import SchedulerLink
from kvstore.launchers.machine import free_local_rank
from kvstore.launchers.place import Place
from kvstore.network.messages import Exited
from kvstore.terms import Role

LOOK_EVERY = 0.2  # seconds between two looks at the processes
ANSWER = 1.0  # seconds that the scheduler has to confirm that it knows of the end of a worker
_log = logging.getLogger("kvstore")


class Services:
    """Runs scheduler and servers on this machine, from the first `enter` until all workers have left. Thread-safe."""

    def __init__(self, workers: int, servers: int, address: str) -> None:
        """Read the settings of the job from the environment. `address`: by which workers reach this machine."""
        self._config = read_config(os.environ, (), num_workers=workers, num_servers=servers)
        if self._config.snapshot_dir:
            Path(self._config.snapshot_dir).mkdir(parents=True, exist_ok=True)
        place = Place(0, workers, 0, host=0, hosts=0, root=address)  # number of hosts unknown; 1 would mean loopback
        self._job = describe_job(place, self._config, servers)
        del self._job["job"]  # each restart gets a new job id, by which its leftover processes are found
        self._job["min_workers"] = self._config.min_workers or 1
        self._running: tuple[Beside, SchedulerLink] | None = None
        self._entered: set[int] = set()
        self._places: dict[int, tuple[str, int]] = {}  # machine and local rank, by rank
        self._lock = threading.Lock()
        self._ended = threading.Event()
        threading.Thread(target=self._watch, name="kvstore-services", daemon=True).start()

    def enter(self, rank: int, machine: str = "") -> dict[str, str]:
        """Return the variables for a worker on `machine`. Any earlier worker of this rank is taken to have ended.

        Raises JoinError: the scheduler did not start. CheckpointError: all snapshots of the job are damaged.
        """
        with self._lock:
            if self._running is None:
                self._begin()
            elif rank in self._entered:
                link = self._running[1]
                link.tell(Exited(role=Role.WORKER, rank=rank, code=1, replaced=True))
                link.ask(ANSWER)  # else it might hear of the newcomer first
            self._entered.add(rank)
            self._places.pop(rank, None)
            local_rank = free_local_rank(number for where, number in self._places.values() if where == machine)
            self._places[rank] = machine, local_rank
            return environment_of(**self._job, worker_id=rank, local_rank=local_rank)

    def end(self) -> None:
        """End all, whether or not the job is over."""
        self._ended.set()
        with self._lock:
            self._stop()

    def _watch(self) -> None:
        while not self._ended.wait(LOOK_EVERY):
            with self._lock:
                codes = self._running[0].exit_codes if self._running else []
                if any(codes):
                    try:
                        self._begin()
                    except KVStoreError as error:  # the next call of `enter` tries it once more
                        _log.error("scheduler or servers have failed, and cannot start again: %s", error)
                elif codes and None not in codes:
                    self._stop()

    def _begin(self) -> None:
        """Start a job, which goes on from the last snapshot if there is one."""
        self._stop()
        folder = Path(self._config.snapshot_dir)
        if self._config.snapshot_dir and complete(parts_in(folder)):
            self._job["resume"] = resume_text(latest_whole(folder))
        job, beside = {**self._job, "job": secrets.token_hex(8)}, Beside()
        self._job["root_port"] = job["root_port"] = beside.start_scheduler(job, False, self._config.timeout)
        beside.start_servers(job, range(self._config.num_servers))
        config = read_config(os.environ, (), **job)
        endpoint = f"tcp://{config.root_uri}:{config.root_port}"
        self._running = beside, SchedulerLink(endpoint, config.job, config)

    def _stop(self) -> None:
        if self._running is not None:
            beside, link = self._running
            self._running = None
            self._entered.clear()
            link.close()
            beside.end(failed=True)
