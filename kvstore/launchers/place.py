"""Describes a worker's place in a job, which is its machine and its ranks, and has helpers for the adapters."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

from kvstore.config import Config
from kvstore.errors import ConfigError, JoinError
from kvstore.network.addresses import is_loopback, outward_host, resolve

type Job = dict[str, Any]
"""The settings that all processes of a job share, by the names of `Config`."""
SHARED = ("root_uri", "root_port", "job", "secret", "num_workers", "num_servers", "checkpoint_dir", "resume")
"""The names of the settings in a `Job`."""
LOOPBACK = "127.0.0.1"
RETRY = 0.1
"""Seconds between two attempts to reach the scheduler."""
_LOCAL_RANKS = ("LOCAL_RANK", "OMPI_COMM_WORLD_LOCAL_RANK", "MPI_LOCALRANKID")


class WorkerPlace(NamedTuple):
    """A worker's rank and machine in a job that another launcher has started.

    Attributes:
        rank: The worker's rank.
        workers: The number of workers.
        local_rank: Its number among the workers of its machine.
        host: The number of its machine.
        hosts: The number of machines.
        root: The name or address of the machine of rank 0.
    """

    rank: int
    workers: int
    local_rank: int
    host: int
    hosts: int
    root: str


def start_timeout(config: Config) -> float:
    """Return the seconds that processes wait for each other to join: the larger of `timeout` and `join_timeout`."""
    return max(config.timeout, config.join_timeout or 0.0)


def read_place(environment: Mapping[str, str], names: tuple[str, ...]) -> WorkerPlace:
    """Return the `WorkerPlace` whose fields are in the environment variables `names`, in the order of the fields.

    Raises `ConfigError` if a variable is missing, or if one other than the last is not an integer.
    """
    if missing := [name for name in names if not environment.get(name)]:
        raise ConfigError(f"this worker's launcher did not set {', '.join(missing)}: start it with torchrun or srun")

    *numbers, root = (environment[name] for name in names)
    if malformed := [f"{name}={text!r}" for name, text in zip(names, numbers, strict=False) if not text.isdecimal()]:
        raise ConfigError(f"{', '.join(malformed)}: expected integers, as torchrun and srun set them")

    rank, workers, local_rank, host, hosts = map(int, numbers)
    return WorkerPlace(rank=rank, workers=workers, local_rank=local_rank, host=host, hosts=hosts, root=root)


def foreign_local_rank(environment: Mapping[str, str]) -> int | None:
    """Return the local rank that torchrun, mpirun or srun has set in `environment`, or None.

    The first variable with a decimal value counts: LOCAL_RANK, OMPI_COMM_WORLD_LOCAL_RANK, MPI_LOCALRANKID, and then
    SLURM_LOCALID, but that only within a job step of srun.

    This serves a worker whose job was set up manually.
    """
    names = (*_LOCAL_RANKS, "SLURM_LOCALID") if "SLURM_STEP_NODELIST" in environment else _LOCAL_RANKS
    return next((int(environment[name]) for name in names if environment.get(name, "").isdecimal()), None)


def scheduler_address(place: WorkerPlace, config: Config) -> str:
    """Return the host at which this worker finds the scheduler: loopback on one machine, else rank 0's host.

    If rank 0's machine resolves its own name to loopback, its workers get `outward_host` instead.

    Raises `AddressError` if that name cannot be resolved.
    """
    if place.hosts == 1:
        return LOOPBACK
    if place.host == 0 and not is_loopback(place.root) and is_loopback(resolve(place.root, config.role)):
        return outward_host(config)  # This machine resolves its own name to loopback, which others cannot reach.
    return place.root


def wait_for_scheduler(read_job: Callable[[], Job], timeout: float) -> Job:
    """Call `read_job` until a scheduler listens at the address in its result, and return that job.

    Each attempt opens and closes a plain TCP connection, so any listener at that address counts.

    Raises `JoinError` after `timeout` seconds.
    """
    deadline = time.monotonic() + timeout
    while True:
        job = read_job()
        address = job["root_uri"], job["root_port"]
        try:
            socket.create_connection(address, 1.0).close()
        except OSError as error:
            if time.monotonic() > deadline:
                raise JoinError(
                    f"the scheduler, which rank 0 starts, cannot be reached at {address[0]}:{address[1]} ({error}). "
                    "Check rank 0's output and the firewall; DMLC_PS_ROOT_PORT selects the port, and "
                    "KVSTORE_JOIN_TIMEOUT allows more time"
                ) from error
            time.sleep(RETRY)
        else:
            return job


def this_machine() -> str:
    """Return an id that all processes of this machine or container share: the host name and the boot id.

    The two are separated by a space. If the boot id cannot be read, the id is only the host name.

    The host name alone is not enough, since cloned machines may share it.
    """
    name = socket.gethostname()
    with suppress(OSError):
        name += " " + Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return name


def free_local_rank(taken: Iterable[int]) -> int:
    """Return the lowest local rank that is not taken, so that a replacement gets the GPU of the worker it replaces."""
    used = set(taken)
    return next(number for number in count() if number not in used)
