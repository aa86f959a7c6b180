"""Where a worker stands in a job that torchrun or Slurm started, as their variables tell it. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import NamedTuple

from kvstore.errors import ConfigError

_OF_TORCHRUN = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "GROUP_RANK", "GROUP_WORLD_SIZE", "MASTER_ADDR")
_OF_SRUN = (
    *("SLURM_PROCID", "SLURM_STEP_NUM_TASKS", "SLURM_LOCALID", "SLURM_NODEID", "SLURM_STEP_NUM_NODES"),
    "SLURM_STEP_NODELIST",
)
"""The same facts in the same order. `sbatch` sets some of them too, but only `srun` sets SLURM_STEP_*."""
_LOCAL_RANKS = ("LOCAL_RANK", "OMPI_COMM_WORLD_LOCAL_RANK", "MPI_LOCALRANKID")


class Place(NamedTuple):
    """A worker's place in its job.

    rank, workers: its number, and how many workers there are; local_rank: its number among those of its machine.
    host, hosts: the number of its machine, and how many machines there are.
    root: name or address of the machine of rank 0.
    step: what names this run of the job on a Slurm cluster; '' under torchrun.
    """

    rank: int
    workers: int
    local_rank: int
    host: int
    hosts: int
    root: str
    step: str = ""


def find_place(environment: Mapping[str, str]) -> Place | None:
    """Return the place that torchrun gave to the process with these variables, or else Slurm; None if neither did.

    Raises ConfigError: a variable is missing or no number, or Slurm put rank 0 elsewhere than on its first machine.
    """
    if "TORCHELASTIC_RUN_ID" in environment:
        return _read(environment, _OF_TORCHRUN)
    if "SLURM_STEP_NODELIST" not in environment:
        return None
    place = _read(environment, _OF_SRUN)
    if place.rank == 0 and place.host != 0:
        raise ConfigError(
            f"Slurm runs task 0 on machine {place.host} of the job, but the others look for it on the first, "
            f"{first_host(place.root)}: leave --distribution=arbitrary out"
        )
    run = (environment.get(f"SLURM_{name}", "0") for name in ("JOB_ID", "STEP_ID", "RESTART_COUNT"))
    return place._replace(root=first_host(place.root), step=".".join(run))


def foreign_local_rank(environment: Mapping[str, str]) -> int | None:
    """Return the local rank that torchrun, mpirun or srun gave to a worker whose job was set up by hand, if any."""
    names = (*_LOCAL_RANKS, "SLURM_LOCALID") if "SLURM_STEP_NODELIST" in environment else _LOCAL_RANKS
    return next((int(environment[name]) for name in names if environment.get(name, "").isdecimal()), None)


def first_host(hosts: str) -> str:
    """Return the first of Slurm's list of hosts: 'rack[2-4,7]-gpu[01-16],login' -> 'rack2-gpu01'."""
    return re.sub(r"\[(\d+)[^]]*]", r"\1", hosts).partition(",")[0]


def _read(environment: Mapping[str, str], names: tuple[str, ...]) -> Place:
    if missing := [name for name in names if not environment.get(name)]:
        raise ConfigError(f"this worker's launcher did not set {', '.join(missing)}: start it by torchrun or srun")
    *numbers, root = (environment[name] for name in names)
    if wrong := [f"{name}={text!r}" for name, text in zip(names, numbers, strict=False) if not text.isdecimal()]:
        raise ConfigError(f"{', '.join(wrong)}: torchrun and srun set whole numbers there")
    rank, workers, local_rank, host, hosts = map(int, numbers)
    return Place(rank, workers, local_rank, host, hosts, root)
