"""The scheduler and the servers of a job that torchrun or Slurm started: they run beside its workers.

Rank 0 starts the scheduler, and the first worker of each machine its servers. Under torchrun, rank 0 tells the others
where the scheduler is by the store through which torch's own processes find each other. Under Slurm each worker derives
the port from the job's id, and the job's secret from the user's, which is kept in the shared home directory.

Launchers kill what is left on a machine when its last worker exits. So a worker waits at exit for the processes that it
started, which end when all workers have left the job. If it is killed, a watchdog process (`Guard`) ends them.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import logging
import os
import secrets
import select
import socket
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Mapping
from datetime import timedelta
from typing import Any

from kvstore.config import ENVIRONMENT, Config, environment_of, read_config
from kvstore.errors import JoinError
from kvstore.launchers.guard import Guard
from kvstore.launchers.place import Place, find_place
from kvstore.launchers.resume import find_starting_point
from kvstore.machines.thread import AtExit
from kvstore.network.addresses import is_loopback, outward_host, resolve
from kvstore.network.security import user_secret

LOOPBACK = "127.0.0.1"
FIRST_PORT, PORTS = 20_000, 10_000
"""Where the schedulers of Slurm's jobs listen: below the ports that systems give to outgoing connections."""
PATIENCE = 5.0  # seconds that scheduler and servers get to tell the others that this worker failed
SAY_AFTER = 10.0  # seconds after which a worker that is done says why it has not ended
RETRY = 0.1  # seconds between two looks for the scheduler
SHARED = ("root_uri", "root_port", "job", "secret", "num_workers", "num_servers", "snapshot_dir", "resume")
"""The settings that all processes of a job share."""
_KEY = "gradkv"
_torch_stores: list[Any] = []  # they live as long as this process
_log = logging.getLogger("kvstore")


@contextlib.contextmanager
def launched_job(settings: Mapping[str, Any], *, gossip: bool = False) -> Iterator[None]:
    """Set the variables that `kvstore-server launch` sets for a worker, if torchrun or Slurm started this process.

    Starts what has to run beside it. The `with` block should join the job; if it fails, all of this is undone, to
    allow a retry. `settings`: those given to `kvstore.create`.

    Raises ConfigError: see `find_place`; or a setting is wrong. AddressError: the name of rank 0's machine is unknown.
    JoinError: the scheduler did not start, or is not found within the time that others get to join.
    """
    place = find_place(os.environ)
    if place is None:
        yield
        return
    before = {name: os.environ[name] for name in ENVIRONMENT.values() if name in os.environ}
    beside = Beside() if place.local_rank == 0 else None
    try:
        _join(place, read_config(before, (), **settings), beside, gossip)
        yield
    except BaseException:
        if beside is not None:
            beside.end(failed=True)
        for name in (*SHARED, "worker_id", "local_rank"):
            os.environ.pop(ENVIRONMENT[name], None)
        os.environ.update(before)
        raise


def _join(place: Place, config: Config, beside: Beside | None, gossip: bool) -> None:
    servers = 0 if gossip else config.num_servers or place.hosts
    seconds = max(config.timeout, config.join_timeout or 0.0)
    store = None if place.step else open_torch_store(seconds)  # only Slurm has a `step`
    job = find_job(store, seconds) if store and place.rank else describe_job(place, config, servers)
    job["secret"] = config.secret or job["secret"]
    # Under `torchrun --virtual-local-rank` every worker has local rank 0. Rank 0 asks before the others know the job.
    first = beside is not None and (not store or store.add(f"{_KEY}/{job['job']}/{place.host}", 1) == 1)
    if place.rank == 0 and beside is not None:
        job["root_port"] = beside.start_scheduler(job, gossip, seconds)
        if store:
            store.set(_KEY, json.dumps(job | {"secret": ""} if config.secret else job))  # anyone can read it there
    os.environ.update(environment_of(**job, worker_id=place.rank, local_rank=place.local_rank))
    if first and beside is not None:
        beside.start_servers(job, range(place.host, job["num_servers"], place.hosts))


def describe_job(place: Place, config: Config, servers: int) -> dict[str, Any]:
    """Return the settings that all processes of the job share. On a Slurm cluster each worker finds the same ones."""
    root, name, port = place.root, secrets.token_hex(8), config.root_port
    if place.hosts == 1:
        root = LOOPBACK
    elif place.host == 0 and not is_loopback(root) and is_loopback(resolve(root, config.role)):
        root = outward_host(config)  # this machine resolves its own name to loopback, which others cannot reach
    if place.step:
        name = _digest(place.step)
        port = port or FIRST_PORT + int(name, 16) % PORTS
    secret = ""
    if not (config.secret or config.insecure):
        secret = _digest(f"{place.step} {user_secret()}") if place.step else secrets.token_hex(16)
    start = find_starting_point(config.snapshot_dir, config.resume)
    if start.resume and place.rank == 0:
        _log.warning("resuming from %s", start.description)
    shared = root, port, name, secret, place.workers, servers, start.directory, start.resume
    return dict(zip(SHARED, shared, strict=True))


def open_torch_store(seconds: float) -> Any:
    """Return the store by which torch's own processes find each other. Raises JoinError if it does not answer."""
    from torch.distributed import rendezvous

    try:
        store, _, _ = next(rendezvous("env://", timeout=timedelta(seconds=seconds)))
    except RuntimeError as error:
        raise JoinError(f"the store of torchrun, at MASTER_ADDR and MASTER_PORT, does not answer: {error}") from error
    _torch_stores.append(store)  # some versions of torch have it in rank 0, and the others still read it
    return store


def find_job(store: Any, seconds: float) -> dict[str, Any]:
    """Return what rank 0 left in the store, once a scheduler listens there.

    After torchrun has started the workers again, the store still tells of the former scheduler for a moment.
    """
    deadline = time.monotonic() + seconds
    while True:
        try:
            job = json.loads(store.get(_KEY))
        except RuntimeError as error:
            raise JoinError(f"rank 0 has started no scheduler within {seconds:g} s: did it call create?") from error
        address = job["root_uri"], job["root_port"]
        try:
            socket.create_connection(address, 1.0).close()
        except OSError as error:
            if time.monotonic() > deadline:
                raise JoinError(
                    f"the scheduler, which runs beside rank 0, cannot be reached at {address[0]}:{address[1]} "
                    f"({error}): a firewall? DMLC_PS_ROOT_PORT chooses its port"
                ) from error
            time.sleep(RETRY)
        else:
            return {name: job[name] for name in SHARED}


class Beside:
    """The processes that run beside this worker, and end with it."""

    def __init__(self) -> None:
        self._children: list[subprocess.Popen[bytes]] = []
        self._guard: Guard | None = None
        self._at_exit = AtExit(self.end)

    def start_servers(self, job: Mapping[str, Any], ranks: Iterable[int]) -> None:
        for rank in ranks:
            self.start("server", {**job, "server_id": rank})

    def start(self, role: str, job: Mapping[str, Any], *arguments: str, fds: tuple[int, ...] = ()) -> None:
        if self._guard is None:
            self._guard = Guard(job["job"])
        child = subprocess.Popen(
            [sys.executable, "-m", "kvstore.server", role, *arguments],
            env={**os.environ, **environment_of(**job, role=role)}, stdin=subprocess.DEVNULL, pass_fds=fds,
            start_new_session=True,  # since Ctrl-C is for workers
        )  # fmt: skip
        self._children.append(child)
        self._guard.watch(child.pid)

    def start_scheduler(self, job: Mapping[str, Any], gossip: bool, seconds: float) -> int:
        """Start the scheduler, and return its port. Raises JoinError if it does not listen within `seconds`."""
        reading, writing = os.pipe()
        with os.fdopen(reading, "rb") as pipe:
            try:
                kind = ["--gossip"] if gossip else []
                self.start("scheduler", job, "--ready-fd", str(writing), *kind, fds=(writing,))
            finally:
                os.close(writing)
            endpoint = pipe.readline().decode() if select.select([pipe], [], [], seconds)[0] else ""
        if not endpoint:
            raise JoinError("the scheduler, which runs beside rank 0, did not start; what it wrote stands above")
        return int(endpoint.rpartition(":")[2])

    @property
    def exit_codes(self) -> list[int | None]:
        """The exit codes of the processes, in the order in which they were started; None for one that still runs."""
        return [child.poll() for child in self._children]

    def end(self, failed: bool) -> None:
        """Wait until the job is over; after a failure of this worker, only until the others have been told."""
        self._at_exit.cancel()
        for child in self._children if failed else ():
            child.terminate()
        for child in self._children:
            try:
                child.wait(PATIENCE if failed else SAY_AFTER)
            except subprocess.TimeoutExpired:
                if failed:
                    return  # the guard ends the rest with this process
                _log.warning("done, but the scheduler or server beside this worker is needed until all others are done")
                child.wait()
        if self._guard is not None:
            self._guard.dismiss()


def _digest(text: str) -> str:
    return hashlib.blake2b(text.encode(), digest_size=16).hexdigest()
