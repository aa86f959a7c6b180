"""Sets up the job when `kvstore.create` is called in a worker of torchrun or Slurm, or in a process group.

The first worker of each machine starts a supervisor for that machine's servers; that of rank 0 also runs the scheduler.
These launchers kill what is left on a machine when its last worker exits, so a worker waits at exit for its supervisor.
When a server is lost all workers fail. The launcher starts them again, and the new job resumes from the checkpoint.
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
from kvstore.launchers.adapters import Adapter, find_adapter
from kvstore.launchers.place import SHARED, Job, scheduler_address, start_timeout
from kvstore.launchers.process_group import ProcessGroup, introduce, rank_and_size
from kvstore.launchers.shared_directory import marked, read_marker
from kvstore.launchers.supervised import Share, Supervised
from kvstore.runtime.termination import BEFORE_DEATH
from kvstore.runtime.thread import AtExit
from kvstore.terminal import inform

SAY_AFTER = 10.0  # seconds after which a worker that is done says why it has not ended
_log = logging.getLogger("kvstore")
BESIDE_SEPARATE_JOBS: dict[str, Any] = {}
"""Settings that keep `launched_job` from the checkpoint directory and the ports of this process's separate jobs."""
TRAINING_UNFINISHED = threading.Event()
"""Set by a framework's binding while an exit would abandon a run, whose other ranks may then wait for this one in a
collective. `AtExit` cannot tell: Lightning on SIGTERM, and Hydra after an error, end the process by SystemExit."""


@contextlib.contextmanager
def launched_job(settings: dict[str, Any], *, gossip: bool = False) -> Iterator[None]:
    """Set the variables that `kvstore-server launch` sets for a worker, if another launcher started this process.

    The `with` block should join the job; if it fails, everything is undone, to allow a retry. `settings` are those
    given to `kvstore.create`; the checkpoint paths among them are moved to the variables, where they are resolved.

    Raises:
        ConfigError: a setting is wrong. AddressError: the name of rank 0's machine is unknown.
        CheckpointError: the checkpoint directory cannot be used, or the machines do not share it.
        JoinError: the scheduler did not start, or was not found in time.
    """
    adapter, (_, processes) = find_adapter(os.environ), rank_and_size() or (0, 0)
    if processes > (0 if adapter is None else adapter.place.workers):  # Lightning and `spawn` start their own
        timeout = start_timeout(read_config(os.environ, (), **settings))
        adapter = ProcessGroup(introduce(timeout), range(processes), timeout)
    if adapter is None:
        yield
        return
    before = {name: os.environ[name] for name in ENVIRONMENT.values() if name in os.environ}
    with contextlib.ExitStack() as on_failure, contextlib.ExitStack() as until_joined:
        on_failure.callback(_restore, before)
        job = _start(adapter, BESIDE_SEPARATE_JOBS | settings, gossip, on_failure, until_joined)
        place = adapter.place
        os.environ.update(environment_of(**job, worker_id=place.rank, local_rank=place.local_rank))
        for name in ("checkpoint_dir", "snapshot_dir", "resume"):
            settings.pop(name, None)
        yield
        on_failure.pop_all()


@contextlib.contextmanager
def separate_job(adapter: Adapter, settings: Mapping[str, Any]) -> Iterator[Config]:
    """Like `launched_job`, but yield the worker's settings and set no variables: a process may join several jobs."""
    with contextlib.ExitStack() as on_failure, contextlib.ExitStack() as until_joined:
        job = _start(adapter, settings, False, on_failure, until_joined)
        place = adapter.place
        yield read_config(
            os.environ, REQUIRED, **{**settings, **job}, worker_id=place.rank, local_rank=place.local_rank
        )
        on_failure.pop_all()


def _start(
    adapter: Adapter,
    settings: Mapping[str, Any],
    gossip: bool,
    on_failure: contextlib.ExitStack,
    until_joined: contextlib.ExitStack,
) -> Job:
    """Find or create the job, and start this machine's supervisor if that is up to this worker."""
    place = adapter.place
    config = read_config(os.environ, (), **settings)
    timeout = start_timeout(config)
    directory = "" if gossip else config.snapshot_dir or ("" if Path(config.resume).is_file() else config.resume)
    job: Job = {
        "root_uri": scheduler_address(place, config),
        "num_workers": place.workers,
        "num_servers": 0 if gossip else config.num_servers or place.hosts,
        "snapshot_dir": directory and str(Path(directory).resolve()),
        "resume": "" if gossip else config.resume,
    }
    job |= adapter.find_job(config, job, timeout) if place.rank else adapter.new_job(config)
    if config.secret or (config.insecure and place.rank == 0):
        job["secret"] = config.secret
    share = Share(scheduler=place.rank == 0, servers=tuple(range(place.host, job["num_servers"], place.hosts)))
    if adapter.is_first_on_machine(job, timeout) and (share.scheduler or share.servers):
        if job["snapshot_dir"] and not share.scheduler:
            read_marker(job, timeout)
        supervised = Supervised({**settings, **job, "checkpoint_dir": None}, share, timeout)
        on_failure.callback(supervised.stop)
        BEFORE_DEATH.append(supervised.begin_grace)  # torchrun signals only its workers
        on_failure.callback(AtExit(partial(_finish, supervised)).cancel)
        job |= supervised.settings if share.scheduler else {}
    if place.rank == 0:
        if job["snapshot_dir"] and place.workers > 1:
            until_joined.enter_context(marked(job))
        adapter.publish(job, config, timeout)
    return job


def _finish(supervised: Supervised, failed: bool) -> None:
    if failed:
        supervised.stop()
    elif supervised.wait(SAY_AFTER):
        return
    elif TRAINING_UNFINISHED.is_set():
        _log.warning("this worker exits in the middle of training, and stops its machine's scheduler or servers")
        supervised.stop()
    else:
        inform("this worker has finished, and keeps its machine's scheduler or servers running for the other workers")
        supervised.wait()


def _restore(before: Mapping[str, str]) -> None:
    for name in (*SHARED, "worker_id", "local_rank"):
        os.environ.pop(ENVIRONMENT[name], None)
    os.environ.update(before)
