"""Sets up the job when `kvstore.create` is called in a worker of torchrun or Slurm, or in a process group.

The first worker of each machine starts a supervisor for that machine's servers. Rank 0's supervisor also runs the
scheduler. These launchers kill all remaining processes on a machine when its last worker exits, so a worker waits at
exit for its supervisor. When a server is lost, all workers fail. The launcher then starts them again, and the new job
resumes from the checkpoint.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from kvstore.config import ENVIRONMENT, REQUIRED, Config, environment_of, read_config
from kvstore.launchers.adapters import LauncherAdapter, find_adapter
from kvstore.launchers.place import SHARED, Job, scheduler_address, start_timeout
from kvstore.launchers.process_group import ProcessGroupAdapter, introduce, rank_and_size
from kvstore.launchers.shared_directory import marked, read_marker
from kvstore.launchers.supervised import SupervisorHandle, SupervisorShare
from kvstore.runtime.termination import BEFORE_DEATH
from kvstore.runtime.thread import AtExit, fail_at_exit
from kvstore.terminal import inform

SAY_AFTER = 10.0
"""Seconds after which a finished worker explains that it is still waiting for its supervisor."""
_log = logging.getLogger("kvstore")
BESIDE_SEPARATE_JOBS: dict[str, Any] = {}
"""Settings that keep `launched_job` off the checkpoint directory and ports of this process's separate jobs."""
TRAINING_UNFINISHED = threading.Event()
"""Set by a framework's binding while an exit would abandon a run.

The other ranks may then be waiting for this one in a collective. `AtExit` cannot detect that, because Lightning on
SIGTERM, and Hydra after an error, end the process by `SystemExit`.
"""


@contextlib.contextmanager
def launched_job(settings: dict[str, Any], *, gossip: bool = False) -> Iterator[None]:
    """Set up the job for a worker that another launcher has started, and set the variables that `launch` would.

    This may start this machine's supervisor. Without such a launcher or a process group, it does nothing. The `with`
    block should join the job; if it fails, everything is undone to allow a retry. `settings` are those given to
    `kvstore.create`. The checkpoint paths are removed from them, and their resolved values go into the variables.

    Raises:
        ConfigError: A setting is wrong.
        AddressError: The name of rank 0's machine is unknown.
        CheckpointError: The checkpoint directory cannot be used, or the machines do not share it.
        JoinError: The scheduler did not start, or was not found in time.
    """
    adapter = find_adapter(os.environ)
    (_, group_size) = rank_and_size() or (0, 0)

    # The process group wins if it is larger than the launcher's job: Lightning and `spawn` start their own processes.
    if group_size > (0 if adapter is None else adapter.place.workers):
        timeout = start_timeout(read_config(os.environ, (), **settings))
        adapter = ProcessGroupAdapter(introduce(timeout), range(group_size), timeout)
    if adapter is None:
        yield
        return

    # `until_joined` unwinds when the caller's block ends. `on_failure` unwinds only if that block or the setup raises.
    saved_environment = {name: os.environ[name] for name in ENVIRONMENT.values() if name in os.environ}
    with contextlib.ExitStack() as on_failure, contextlib.ExitStack() as until_joined:
        on_failure.callback(_restore, saved_environment)
        job = _start(adapter, BESIDE_SEPARATE_JOBS | settings, gossip, on_failure, until_joined)
        place = adapter.place
        os.environ.update(environment_of(**job, worker_id=place.rank, local_rank=place.local_rank))

        # The variables hold the resolved paths, which the caller's own values must not override.
        for name in ("checkpoint_dir", "resume"):
            settings.pop(name, None)
        yield
        on_failure.pop_all()


@contextlib.contextmanager
def separate_job(adapter: LauncherAdapter, settings: Mapping[str, Any]) -> Iterator[Config]:
    """Set up a job through `adapter` as `launched_job` does, but yield the worker's `Config`.

    It sets no environment variables, so that a process may join several jobs. If the block fails, a supervisor that was
    started for it is stopped.
    """
    with contextlib.ExitStack() as on_failure, contextlib.ExitStack() as until_joined:
        job = _start(adapter, settings, False, on_failure, until_joined)
        place = adapter.place
        yield read_config(
            os.environ, REQUIRED, **{**settings, **job}, worker_id=place.rank, local_rank=place.local_rank
        )
        on_failure.pop_all()


def _start(
    adapter: LauncherAdapter,
    settings: Mapping[str, Any],
    gossip: bool,
    on_failure: contextlib.ExitStack,
    until_joined: contextlib.ExitStack,
) -> Job:
    """Create the job on rank 0 or find it on other ranks, and return its shared settings.

    The first worker of a machine also starts that machine's supervisor, and waits for it at exit.

    Args:
        adapter: The launcher's adapter.
        settings: The settings that were given to `kvstore.create`.
        gossip: Whether it is a gossip job, which has no servers or checkpoints.
        on_failure: Receives the callbacks that stop the supervisor if joining fails.
        until_joined: Holds rank 0's marker in the checkpoint directory until the worker has joined.
    """
    place = adapter.place
    config = read_config(os.environ, (), **settings)
    timeout = start_timeout(config)

    # Without a checkpoint directory, a `resume` that is not a file serves as one.
    directory = "" if gossip else config.checkpoint_dir or ("" if Path(config.resume).is_file() else config.resume)
    job: Job = {
        "root_uri": scheduler_address(place, config),
        "num_workers": place.workers,
        "num_servers": 0 if gossip else config.num_servers or place.hosts,
        "checkpoint_dir": directory and str(Path(directory).resolve()),
        "resume": "" if gossip else config.resume,
    }

    # Rank 0 chooses the job's id and port, and the other ranks learn them through the adapter.
    job |= adapter.find_job(config, job, timeout) if place.rank else adapter.new_job(config)
    job["secret"] = config.secret or job["secret"]

    # The servers are dealt out to the machines in turn.
    server_ranks = tuple(range(place.host, job["num_servers"], place.hosts))
    share = SupervisorShare(scheduler=place.rank == 0, servers=server_ranks)
    if adapter.is_first_on_machine(job, timeout) and (share.scheduler or share.servers):
        # A machine without the scheduler first checks that it sees rank 0's checkpoint directory.
        if job["checkpoint_dir"] and not share.scheduler:
            read_marker(job, timeout)
        supervisor = SupervisorHandle({**settings, **job}, share, timeout)
        on_failure.callback(supervisor.stop)
        BEFORE_DEATH.append(supervisor.begin_grace)  # torchrun signals only its workers.
        on_failure.callback(AtExit(partial(_finish, supervisor)).cancel)

        # The scheduler's supervisor has chosen the port and the checkpoint to resume from.
        job |= supervisor.settings if share.scheduler else {}

    # The marker must exist before the job is published, since the other ranks then look for it.
    if place.rank == 0:
        if job["checkpoint_dir"] and place.workers > 1:
            until_joined.enter_context(marked(job))
        adapter.publish(job, config, timeout)
    return job


def _finish(supervisor: SupervisorHandle, failed: bool) -> None:
    """At the worker's exit, wait for its supervisor to end, which it does when all workers have left.

    If it is still running after `SAY_AFTER` seconds, a worker that has finished says why it waits, and then waits
    without a limit.

    The supervisor is stopped instead if this worker has `failed`, or after `SAY_AFTER` seconds if it exits in the
    middle of training.

    The launcher sees only its workers, so this worker takes on the failure of a job that was refused or has fallen
    short. The supervisor has printed the reason.
    """
    if failed:
        supervisor.stop()
        return

    if not supervisor.wait(SAY_AFTER):
        if TRAINING_UNFINISHED.is_set():
            _log.warning("this worker exits in the middle of training, and stops its machine's scheduler or servers")
            supervisor.stop()
            return
        inform("this worker has finished, and keeps its machine's scheduler or servers running for the other workers")
        supervisor.wait()

    if supervisor.has_failed:
        fail_at_exit()


def _restore(before: Mapping[str, str]) -> None:
    """Remove the job's variables from `os.environ`, and restore the earlier values in `before`."""
    for name in (*SHARED, "worker_id", "local_rank"):
        os.environ.pop(ENVIRONMENT[name], None)
    os.environ.update(before)
