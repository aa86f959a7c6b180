"""Describes the processes that a supervisor starts: the program of each role, and each process's environment.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import os
import secrets
import shlex
import shutil
import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from kvstore.config import ENVIRONMENT, Config, environment_of
from kvstore.errors import ConfigError
from kvstore.launchers.supervised import SupervisorShare
from kvstore.runtime.member import silence_limit
from kvstore.server.launch.command import hint_for
from kvstore.server.launch.processes.gpus import Gpus
from kvstore.server.launch.processes.output import ProcessSlot, counted
from kvstore.server.launch.remote.address import PublicAddress
from kvstore.server.launch.remote.token import write_token
from kvstore.server.observe.web import DASHBOARD_VARIABLE, LOOPBACK, DashboardAddress
from kvstore.server.process import MALLOC_ENVIRONMENT
from kvstore.shared_types import Role

MIN_START_TIMEOUT = 30.0
"""The minimum time in seconds that the scheduler gets to report its address."""
JOIN_TIMEOUT = "900"
"""The default KVSTORE_JOIN_TIMEOUT with remote workers: the seconds that users have to start them."""

# The `Config` fields that the launcher sets for a whole job, for an elastic job, and for each process.
_OF_JOB = ("root_uri", "root_port", "num_workers", "num_servers", "min_workers", "job", "gateway", "local_steps")
_OF_ELASTIC_JOB = ("max_workers", "initial_workers")
_OF_PROCESS = ("role", "worker_id", "server_id", "local_rank")
SET_BY_LAUNCHER = (DASHBOARD_VARIABLE, *(ENVIRONMENT[name] for name in (*_OF_JOB, *_OF_ELASTIC_JOB, *_OF_PROCESS)))
"""Variables that the launcher sets itself."""
_EXTERNAL_LISTEN_VARIABLES = tuple(
    ENVIRONMENT[name] for name in ("node_host", "interface", "bind_host", "gateway_port")
)
"""The environment variables with which a process would listen on an address other than loopback."""
THREADS = ("OMP_NUM_THREADS", "NUMBA_NUM_THREADS")
"""The variables that limit a process's compute threads. PyTorch, OpenBLAS and MKL read the first.

Without them, each library starts a thread for every core, and several workers on one machine compete for the cores. The
servers compute with one thread.
"""
_SPIN_COUNT = "1000"
"""Times that an idle thread of GNU OpenMP, which PyTorch uses on Linux, polls for work before it sleeps.

This lasts some tens of microseconds, which bridges the gap between two operations. The default is 300,000. libgomp
itself chooses 1,000 under `OMP_WAIT_POLICY=ACTIVE`, if one process has more threads than there are cores."""


def new_job() -> str:
    """Return a new random job id of 16 hexadecimal digits."""
    return secrets.token_hex(8)


@dataclass(frozen=True, kw_only=True)
class LaunchPlan:
    """The settings of one launch on this machine: which processes to start, their environment, and the timeouts.

    The options of `gradkv launch` explain `workers`, `servers`, `remote_workers`, `gossip`, `min_workers`, `restarts`
    and `imports`.

    Attributes:
        command: The program and arguments of every worker.
        initial: The number of workers that an elastic job starts with, else 0. `workers` and `remote_workers` then
            count slots.
        local_steps: The encoded options of `--local-steps`, as in `Config`, or '' without it.
        host: The address at which the scheduler listens.
        port: The scheduler's port. With 0, the system chooses one.
        public: The address to which remote workers connect. Its gateway leads to the scheduler and the servers.
        env: Environment variables for all processes.
        worker_env: Environment variables for workers only.
        server_env: Environment variables for servers only.
        gpus: This machine's GPUs, and how many each worker gets.
        grace: Seconds that workers get to save and exit after a failure.
        signal_grace: The same after a signal, or None to use `grace`.
        notice: Seconds added to `grace` when the scheduler dies, since the other processes need that long to notice.
        drain: Seconds that the servers and the scheduler get to exit on their own after the last worker. This is longer
            than the scheduler waits for servers to leave.
        kill_after: Seconds between SIGTERM and SIGKILL.
        start_timeout: Seconds that the scheduler gets to report its address.
        prefixed: Whether each output line is prefixed with its process's name. If not, the processes write directly to
            the launcher's output.
        hides_token: Whether the printed `join` command has the address in place of the token.
        keeps_checkpoints: False if the checkpoint directory is a temporary one.
        dashboard: The dashboard's port, 0 for any, or None for no dashboard.
        page: The dashboard's address, once the supervisor listens there.
        resume: The user's `--resume`. The checkpoint from which the job resumes at its current start is in `env`.
        may_be_relaunched: Whether the same command would resume the job at the same address, so a `join` may wait for
            it.
        share: The processes that run here if another launcher runs the workers. None if the supervisor runs the whole
            job.
        scheduler: The scheduler's program. `--ready-fd N` is appended where the supervisor needs the port.
        server: The servers' program, to which `--ready-fd N` is appended likewise.
        job: The job's id.

    Raises:
        ConfigError: The numbers contradict each other, a variable is one that the launcher sets, or the command is
            missing.
    """

    command: tuple[str, ...]
    workers: int
    servers: int
    remote_workers: int = 0
    initial: int = 0
    gossip: bool = False
    local_steps: str = ""
    min_workers: int = 0
    restarts: int = 0
    host: str = LOOPBACK
    port: int = 0
    public: PublicAddress = field(default_factory=PublicAddress)
    imports: tuple[str, ...] = ()
    env: Mapping[str, str] = field(default_factory=dict)
    worker_env: Mapping[str, str] = field(default_factory=dict)
    server_env: Mapping[str, str] = field(default_factory=dict)
    gpus: Gpus = field(default_factory=Gpus)
    grace: float = Config().timeout
    signal_grace: float | None = None
    notice: float = 0.0
    drain: float = 8.0
    kill_after: float = 5.0
    start_timeout: float = MIN_START_TIMEOUT
    prefixed: bool = True
    hides_token: bool = False
    keeps_checkpoints: bool = True
    dashboard: int | None = None
    page: DashboardAddress | None = None
    resume: str = ""
    may_be_relaunched: bool = False
    share: SupervisorShare | None = None
    scheduler: tuple[str, ...] = (sys.executable, "-m", "kvstore.server", "scheduler")
    server: tuple[str, ...] = (sys.executable, "-m", "kvstore.server", "server")
    job: str = field(default_factory=new_job)

    def __post_init__(self) -> None:
        """Raise `ConfigError` for inconsistent process counts, reserved variables or a missing worker command.

        If there are local workers, the command must also be an executable on their PATH.
        """
        workers = counted(self.workers, "worker")
        for name, is_wrong, text in (
            ("workers", self.workers < 1, "must be at least 1"),
            ("servers", self.servers < 1 and not self.gossip, "must be at least 1"),
            ("servers", self.servers and self.gossip, "but a gossip job has no servers: omit the number of servers"),
            (
                "min_workers",
                self.min_workers and self.gossip,
                "but a gossip job always continues without failed workers",
            ),
            ("min_workers", self.min_workers > self.workers, f"but the job has {workers}"),
            ("remote_workers", self.remote_workers > self.workers, f"but the job has {workers}"),
        ):
            if is_wrong:
                raise ConfigError(f"{name} is {getattr(self, name)}, {text}")

        for variable in (*self.env, *self.worker_env, *self.server_env):
            if variable in SET_BY_LAUNCHER:
                raise ConfigError(f"{variable} is set by the launcher for each process")

        # The command is checked only if this supervisor runs the workers.
        if self.share is not None:
            return
        if not self.command:
            raise ConfigError("no worker command was given. Example: gradkv launch -n 2 -s 1 -- python train.py")
        path = {**self.env, **self.worker_env}.get("PATH", os.environ.get("PATH"))
        if self.local_workers and shutil.which(self.command[0], path=path) is None:
            hint = hint_for(self.command)
            raise ConfigError(f"command {self.command[0]!r} was not found, or is not executable{hint}")

    @property
    def others(self) -> list[ProcessSlot]:
        """This machine's servers and workers, that is, all its processes but the scheduler, in their starting order."""
        servers = [
            ProcessSlot(Role.SERVER, rank) for rank in (self.share.servers if self.share else range(self.servers))
        ]
        return servers + [ProcessSlot(Role.WORKER, rank) for rank in range(self.local_workers)]

    @property
    def local_workers(self) -> int:
        """How many workers the supervisor starts on this machine. They have the lowest ranks.

        That is `workers` minus `remote_workers`, or 0 if another launcher runs the workers.
        """
        if self.share is not None:
            return 0
        return self.workers - self.remote_workers

    @property
    def has_scheduler(self) -> bool:
        """Whether the scheduler runs on this machine."""
        return self.share is None or self.share.scheduler

    @property
    def is_elastic(self) -> bool:
        """Whether workers may join and leave while the job runs."""
        return self.initial > 0

    @property
    def awaited(self) -> int:
        """The number of remote workers that must join before the job can start.

        That is all `remote_workers` or, in an elastic job, the `initial` workers that are not local.
        """
        return self.initial - self.local_workers if self.is_elastic else self.remote_workers

    @property
    def tolerates_lost_workers(self) -> bool:
        """Whether the job continues without workers that failed.

        That holds for a gossip or an elastic job, and whenever `min_workers` or `restarts` is set.
        """
        return self.gossip or self.is_elastic or self.min_workers > 0 or self.restarts > 0

    @property
    def checkpoint_dir(self) -> str:
        """The directory in which servers write checkpoints; '' if they do not."""
        return self.env.get(ENVIRONMENT["checkpoint_dir"], "")

    @property
    def summary(self) -> str:
        """The start message, such as "starting 2 workers and 1 server". It counts only this machine's processes."""
        counts = ((self.local_workers, "worker"), (len(self.others) - self.local_workers, "server"))
        return f"starting {' and '.join(counted(number, noun) for number, noun in counts if number) or 'the job'}"

    def argv(self, process: ProcessSlot) -> list[str]:
        """Return the command line of `process`, which depends only on its role.

        The scheduler's gets `--gossip` in a gossip job, and a server's gets `--import` for each of `imports`. A
        worker's is `command`.
        """
        match process.role:
            case Role.SCHEDULER:
                return [*self.scheduler, *(["--gossip"] if self.gossip else [])]
            case Role.SERVER:
                return [*self.server, *(part for module in self.imports for part in ("--import", module))]
            case Role.WORKER:
                return list(self.command)

    def environment(self, process: ProcessSlot, root_port: int, inherited: Mapping[str, str]) -> dict[str, str]:
        """Return the complete environment of `process`, in a job whose scheduler listens at `root_port`.

        From lowest to highest precedence, it has: defaults for malloc and threads, `inherited` without the launcher's
        variables of an enclosing job, the plan's `env`, the variables and GPUs of the role, and the variables that
        identify the job and the process.
        """
        passed_on = {name: value for name, value in inherited.items() if name not in SET_BY_LAUNCHER}
        if process.role is Role.WORKER:
            role_variables = {**self.worker_env, **environment_of(local_rank=process.rank)}
            role_variables |= self.gpus.of_worker(process.rank) if self.local_workers else {}
        else:
            role_variables = {**self.gpus.of_server(), **(self.server_env if process.role is Role.SERVER else {})}

        # These variables identify the job and the process, and override all others.
        job_variables = environment_of(
            role=process.role,
            root_uri=self.host,
            root_port=root_port,
            num_workers=self.workers,
            num_servers=self.servers,
            job=self.job,
            remote_workers=self.remote_workers or None,
        )
        if self.tolerates_lost_workers and not self.gossip:
            job_variables |= environment_of(min_workers=max(self.min_workers, 1))
        if self.is_elastic:
            job_variables |= environment_of(max_workers=self.workers, initial_workers=self.initial)
        if process.role is not Role.SCHEDULER:
            job_variables |= environment_of(**{f"{process.role}_id": process.rank})
        else:
            job_variables |= {DASHBOARD_VARIABLE: self.page.text} if self.page else environment_of(dashboard="off")

        # The user's environment may override these defaults.
        defaults = {**MALLOC_ENVIRONMENT, "PYTHONUNBUFFERED": "1"}
        if process.role is Role.WORKER:
            defaults.update(thread_limits(self.local_workers))
        if self.remote_workers:
            defaults[ENVIRONMENT["join_timeout"]] = JOIN_TIMEOUT

        merged = {**defaults, **passed_on, **self.env, **role_variables}

        # Only the launcher's own count of remote workers, in `job_variables`, may reach the process.
        merged.pop(ENVIRONMENT["remote_workers"], None)
        if self.remote_workers:
            merged = _with_short_spins(self._behind_gateway(process, merged))
        if self.local_steps:  # The scheduler and the servers adapt their messages to it.
            job_variables |= environment_of(local_steps=self.local_steps)
        return _with_sitecustomize(merged | job_variables) if process.role is Role.WORKER else merged | job_variables

    def _behind_gateway(self, process: ProcessSlot, given: dict[str, str]) -> dict[str, str]:
        """Return the environment `given`, adjusted for a local process of a job that has remote workers.

        The process uses no proxy and listens only on loopback. Gossip workers are the exception, since their peers
        connect directly: they advertise the public host, unless the user has chosen a host or an interface.
        """
        given.pop(ENVIRONMENT["proxy"], None)
        if not (self.gossip and process.role is Role.WORKER):
            return {name: value for name, value in given.items() if name not in _EXTERNAL_LISTEN_VARIABLES}

        # This is a gossip worker. The user's `bind_host` overrides the default, which is all addresses.
        if any(given.get(ENVIRONMENT[name]) for name in ("node_host", "interface")):
            return given
        anywhere = "::" if ":" in self.public.host else "0.0.0.0"
        return (
            environment_of(bind_host=self.public.listen_host or anywhere)
            | given
            | environment_of(node_host=self.public.host)
        )

    def remote_environment(self, inherited: Mapping[str, str]) -> dict[str, str]:
        """Return a worker's environment with the job's public address, from which the join token is made.

        It is the complete `environment` of worker 0, with the public host and the dialed port as the scheduler's
        address.
        """
        worker = self.environment(ProcessSlot(Role.WORKER, 0), self.public.dialed_port, inherited)
        return worker | environment_of(root_uri=self.public.host)

    def invitation(self, inherited: Mapping[str, str], over_ssh: bool = False) -> str:
        """Return the message that tells the user how to add a worker on another machine.

        Its last line is the `gradkv join` command, and nothing else. `over_ssh` means that the launcher itself starts
        the workers that the job waits for, so the message does not mention waiting.
        """
        worker_env = self.remote_environment(inherited)
        token = self.public if self.hides_token else write_token(worker_env)
        join_timeout = worker_env[ENVIRONMENT["join_timeout"]]
        awaited_workers = counted(self.awaited, "worker")

        text = ""
        if self.awaited and not over_ssh:
            # The timeout is the user's text, which may end in a unit already.
            unit = "" if join_timeout[-1:].isalpha() else " s"
            text = f"waiting up to {join_timeout}{unit} for {awaited_workers} from other machines. "
        if self.is_elastic:
            text += f"Workers may join and leave at any time; the job holds up to {self.workers}. "

        gpu_option = f"--gpus-per-worker {self.gpus.per_worker} " if self.gpus.per_worker else ""
        return (
            f"{text}{self.public.advice(self.gossip)}.\nTo add a worker, run this on its machine:\n"
            f"  gradkv join {gpu_option}{token} -- {shlex.join(self.command)}"
        )

    def remark(self, inherited: Mapping[str, str]) -> str:
        """Return a note that the launcher has limited each worker's threads, or '' if it has not.

        It has not if there is at most one local worker, or if `inherited` or the plan sets `OMP_NUM_THREADS`.
        """
        name = THREADS[0]
        limits = thread_limits(self.local_workers)
        if name not in limits or name in {**inherited, **self.env, **self.worker_env}:
            return ""
        return f"each worker uses {counted(int(limits[name]), 'thread')}; set {name} to change this"


def plan_of(config: Config, env: Mapping[str, str] | None = None, **fields: Any) -> LaunchPlan:
    """Return a `LaunchPlan` with `fields` and `env`, plus the settings of `config` that are common to all launchers.

    Those are the settings for checkpoints, restarts, imports, the dashboard and the timeouts. Without a checkpoint
    directory, a `resume` path that is not a file serves as one.
    """
    # A value that starts with "[" is a supervisor's choice of checkpoint, not a user's path.
    resume = "" if config.resume.startswith("[") else config.resume
    env = dict(env or {})
    directory = config.checkpoint_dir or ("" if Path(resume).is_file() else resume)
    if not fields["gossip"]:
        env |= environment_of(checkpoint_dir=directory or None, checkpoint_every=config.checkpoint_every or None)

    return LaunchPlan(
        env=env,
        resume=resume,
        min_workers=config.min_workers,
        restarts=config.max_restarts or 0,
        imports=config.modules,
        dashboard=config.dashboard_port,
        grace=config.timeout if config.grace is None else config.grace,
        signal_grace=config.signal_grace,
        start_timeout=max(MIN_START_TIMEOUT, config.join_timeout or 0.0),
        notice=silence_limit(config) + 2 * config.heartbeat,
        **fields,
    )


def joined_environment(job: Mapping[str, str], inherited: Mapping[str, str]) -> dict[str, str]:
    """Return the environment of a remote worker: `inherited`, overridden by the token's variables `job`.

    The token itself, and the launcher's variables of an enclosing job, are removed.
    """
    passed_on = {name: value for name, value in inherited.items() if name not in (*SET_BY_LAUNCHER, "KVSTORE_TOKEN")}
    worker_variables = environment_of(role=Role.WORKER, gateway=True)
    return _with_sitecustomize(_with_short_spins({**MALLOC_ENVIRONMENT, **passed_on, **worker_variables, **job}))


def _with_short_spins(environment: dict[str, str]) -> dict[str, str]:
    """Return `environment` with a low `GOMP_SPINCOUNT`, unless the user has chosen how idle OpenMP threads wait.

    A `join` may bring another worker to this machine at any time, so `thread_limits` cannot divide the cores in
    advance. Each worker keeps a thread for every core instead, and the system divides the cores among the threads that
    have work. With OpenMP's default, idle threads would spin for milliseconds on cores that the other worker needs,
    which makes both several times slower. LLVM's OpenMP yields its cores without being asked.
    """
    if "OMP_WAIT_POLICY" in environment:  # GOMP_SPINCOUNT would override it.
        return environment
    return {"GOMP_SPINCOUNT": _SPIN_COUNT, **environment}


def _with_sitecustomize(environment: dict[str, str]) -> dict[str, str]:
    """Return `environment` with the `site` directory first on PYTHONPATH, if the job has `--local-steps`.

    That directory's `sitecustomize.py` attaches local steps in the worker. Each machine adds the directory of its own
    installation, so the token does not name it.
    """
    if not environment.get(ENVIRONMENT["local_steps"]):
        return environment
    paths = str(Path(__file__).resolve().with_name("site")), environment.get("PYTHONPATH")
    return environment | {"PYTHONPATH": os.pathsep.join(filter(None, paths))}


def thread_limits(workers: int) -> dict[str, str]:
    """Return the `THREADS` variables that divide this machine's cores among `workers`, or none for a single worker."""
    return dict.fromkeys(THREADS, str(max(_cores() // workers, 1))) if workers > 1 else {}


def _cores() -> int:
    """Return the number of CPU cores that this process may run on."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def variables(texts: Iterable[str], environment: Mapping[str, str]) -> dict[str, str]:
    """Parse `--env` values into a dictionary. Each is `NAME=value`, or `NAME` to take the value from `environment`.

    Raises:
        ConfigError: A text is malformed, or a `NAME` without a value is not in `environment`.
    """
    values = {}
    for text in texts:
        name, equals, value = text.partition("=")
        if not name or "\0" in text:
            raise ConfigError(f"--env {text!r} is neither NAME=VALUE nor NAME")
        if not equals and name not in environment:
            raise ConfigError(f"--env {name}: cannot forward this variable, because it is not set")
        values[name] = value if equals else environment[name]
    return values
