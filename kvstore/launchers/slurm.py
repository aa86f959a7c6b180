"""The adapter for Slurm's srun, which offers no channel between its tasks.

Each worker derives the job's id and the scheduler's port from the id of the job step, and the job's secret from the
user's, which is kept in the shared home directory. It reads what to resume from in the checkpoint directory.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from kvstore.config import Config
from kvstore.errors import ConfigError
from kvstore.launchers.place import Job, read_place, wait_for_scheduler
from kvstore.launchers.secret import derived_secret, digest
from kvstore.launchers.shared_directory import read_marker

FIRST_PORT = 20_000
PORTS = 10_000
"""Schedulers listen on one of this many ports from `FIRST_PORT` on, below those of outgoing connections."""
_VARIABLES = (
    *("SLURM_PROCID", "SLURM_STEP_NUM_TASKS", "SLURM_LOCALID", "SLURM_NODEID", "SLURM_STEP_NUM_NODES"),
    "SLURM_STEP_NODELIST",
)
"""Slurm's variables for rank, worker count, local rank, machine index, machine count and host list."""


class Slurm:
    """The `LauncherAdapter` for the tasks of srun, each of which derives the job's settings from its job step.

    `step` identifies this attempt of the job on the cluster.
    """

    MARK = "SLURM_STEP_NODELIST"
    """The variable by which a task of srun is recognized. sbatch sets others too, but no SLURM_STEP_*."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        """Read this task's place and job step from Slurm's variables.

        Raises `ConfigError` if a variable is missing, or if rank 0 is not on the first machine.
        """
        place = read_place(environment, _VARIABLES)
        self.place = place._replace(root=first_host(place.root))
        if place.rank == 0 and place.host != 0:
            raise ConfigError(
                f"Slurm runs task 0 on machine {place.host} of the job, but the other tasks look for it on the first "
                f"machine, {self.place.root}: omit --distribution=arbitrary"
            )

        self.step = ".".join(environment.get(f"SLURM_{name}", "0") for name in ("JOB_ID", "STEP_ID", "RESTART_COUNT"))

    def new_job(self, config: Config) -> Job:
        """Derive the job's id, secret and port from the job step, so that every task gets the same ones.

        A port in `config` is kept. Otherwise the port is one of the `PORTS` from `FIRST_PORT`, chosen by the job's id.
        """
        job_id = digest(self.step)
        port = config.root_port or FIRST_PORT + int(job_id, 16) % PORTS
        return {"job": job_id, "secret": derived_secret(self.step, config), "root_port": port}

    def publish(self, job: Job, config: Config, timeout: float) -> None:
        """Do nothing, since the other ranks derive the job's settings themselves."""

    def find_job(self, config: Config, defaults: Job, timeout: float) -> Job:
        """Return `defaults` plus the settings that `new_job` derives.

        With a checkpoint directory, first wait for the scheduler, and read the checkpoint to resume from rank 0's
        marker.
        """
        job = defaults | self.new_job(config)
        if job["checkpoint_dir"]:
            wait_for_scheduler(lambda: job, timeout)
            job["resume"] = read_marker(job, timeout)
        return job

    def is_first_on_machine(self, job: Job, timeout: float) -> bool:
        """Return whether this task has local rank 0."""
        return self.place.local_rank == 0


def first_host(hosts: str) -> str:
    """Return the first host of a Slurm host list: 'rack[2-4,7]-gpu[01-16],login' gives 'rack2-gpu01'."""
    # Replace each bracketed list of ranges by its first number, so that only the commas between hosts remain.
    return re.sub(r"\[(\d+)[^]]*]", r"\1", hosts).partition(",")[0]
