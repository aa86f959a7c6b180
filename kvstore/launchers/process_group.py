"""The adapter for processes of a PyTorch process group, whichever launcher started them.

They exchange small values through the store of the default group. That needs no device, unlike a collective.
"""

from __future__ import annotations

import json
import os
import socket
import sys
import time
from collections import Counter
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

from kvstore.config import Config, read_config
from kvstore.errors import JoinError
from kvstore.launchers.attempt import attempt_name
from kvstore.launchers.place import RETRY, Job, WorkerPlace, start_timeout, this_machine, wait_for_scheduler
from kvstore.launchers.secret import decode_job, encode_job, random_job
from kvstore.torch_internals import new_groups_meet_in, store_of, timeout_of

_MIN_LEADER_TIMEOUT = timedelta(hours=6)
_MEETINGS: Counter[str] = Counter()
"""The number of exchanges (`StoreExchange`) that this process has held on each topic."""
_ATTEMPT: list[str] = []  # The name of this attempt, once it is known.


def rank_and_size() -> tuple[int, int] | None:
    """Return this process's rank and the world size of the default process group, or None if there is none.

    This does not import PyTorch.
    """
    dist = sys.modules.get("torch.distributed")
    return (dist.get_rank(), dist.get_world_size()) if dist and dist.is_available() and dist.is_initialized() else None


def node_name() -> str:
    """Return a name that the processes of one machine share: `this_machine`, then GROUP_RANK, NODE_RANK or 0.

    So two torchrun agents on one host are two machines.
    """
    return f"{this_machine()} {os.environ.get('GROUP_RANK') or os.environ.get('NODE_RANK') or 0}"


class StoreExchange:
    """One exchange of a JSON value per process, through the store of the default process group.

    All processes must hold their exchanges on a topic in the same order. `store` is a part of that store which belongs
    to this exchange and this attempt alone.
    """

    def __init__(self, topic: str, value: Any, timeout: float | None = None) -> None:
        """Publish this process's `value` for the next exchange on `topic`.

        Only a process's first exchange blocks, until rank 0 has named the attempt. It raises `JoinError` after
        `timeout` seconds, by default the job's start timeout.
        """
        from torch.distributed import PrefixStore, get_rank, get_world_size, group

        _MEETINGS[topic] += 1
        self._topic = topic

        # An attempt is one start of the workers by torchrun, whose store still has the keys of earlier attempts.
        store = PrefixStore("gradkv/process_group", store_of(group.WORLD))
        if not _ATTEMPT:
            timeout = start_timeout(read_config(os.environ, ())) if timeout is None else timeout
            _ATTEMPT.append(attempt_name(store, topic, get_rank(), get_world_size(), timeout))

        self.store = PrefixStore(f"{_ATTEMPT[0]}/{topic}/{_MEETINGS[topic]}", store)
        self.store.set(str(get_rank()), json.dumps(value))

    def values(self, ranks: Sequence[int], timeout: float) -> list[Any]:
        """Wait for the values of `ranks`, and return them in order. Raises `JoinError` after `timeout` seconds."""
        if missing := self.missing([str(rank) for rank in ranks], timeout):
            raise JoinError(
                f"ranks {', '.join(missing)} of the process group did not call {self._topic} within {timeout:g} s: "
                "call it in every process. KVSTORE_JOIN_TIMEOUT allows more time"
            )
        return [json.loads(self.store.get(str(rank))) for rank in ranks]

    def missing(self, names: list[str], timeout: float) -> list[str]:
        """Wait up to `timeout` seconds until the store has the keys `names`, and return those that it lacks."""
        deadline = time.monotonic() + timeout
        while not self.store.check(names) and time.monotonic() < deadline:
            time.sleep(RETRY / 5)
        return [name for name in names if not self.store.check([name])]


def introduce(timeout: float | None = None) -> StoreExchange:
    """Publish this process's machine and host name to the process group, and return that `StoreExchange`.

    It does not wait for the other processes' values. Only a process's first exchange waits, for rank 0 to name the
    attempt.

    Every process calls this once for each job, including processes that will not be workers.
    """
    return StoreExchange("kvstore.create", [node_name(), socket.gethostname()], timeout)


def new_subgroups(ranks: Sequence[Sequence[int]], timeout: timedelta | None = None, backend: str | None = None) -> Any:
    """Create a process group for each list in `ranks`, and return this process's group.

    Every process must call this. By default the groups have the timeout of the default group, whereas PyTorch would
    give them that of their backend. Raises `JoinError` if a process does not call in time.

    PyTorch names a group's keys in the store by the group's number. After a restart by torchrun, a rank that is early
    would read the address that a peer had before. So these groups get a store that belongs to this attempt.
    """
    from torch.distributed import get_world_size, new_subgroups_by_enumeration

    config = read_config(os.environ, ())
    seconds = max(start_timeout(config), config.peer_timeout or 0.0)  # Rank 0 may be busy, as before any collective.
    rendezvous = StoreExchange("new_subgroups", None, seconds)

    # Wait for all ranks first. Creating a group blocks in the store, and without `Store.clone`, rank 0 could then not
    # answer a late rank.
    rendezvous.values(range(get_world_size()), seconds)
    with new_groups_meet_in(rendezvous.store):
        return new_subgroups_by_enumeration([*map(list, ranks)], timeout or group_timeout(), backend)[0]


def group_timeout(group: Any = None) -> timedelta:
    """Return the timeout that the user gave to a process group, by default to the default group.

    If it cannot be read from the group, the result is PyTorch's `default_pg_timeout`.
    """
    from torch import distributed

    default: timedelta = distributed.default_pg_timeout
    return timeout_of(group or distributed.group.WORLD) or default


def leader_timeout() -> timedelta:
    """Return how long a rank waits for its machine's leader, which exchanges with the servers for it.

    It is the default group's timeout, but at least six hours. That is safe because the leader has the store's own
    deadlines, which progress extends, and gloo reports its death at once.
    """
    return max(_MIN_LEADER_TIMEOUT, group_timeout())


class ProcessGroupAdapter:
    """The `LauncherAdapter` for workers that share a PyTorch process group, and agree on the job through its store.

    The job's workers are the processes with the given `ranks`, in that order.
    """

    def __init__(self, introduction: StoreExchange, ranks: Sequence[int], timeout: float) -> None:
        """Wait until the processes `ranks` have called `introduce`, and derive this worker's `place`.

        Raises `JoinError` after `timeout` seconds.
        """
        from torch.distributed import get_rank

        # Each process has published its machine and its host name. Machines are numbered in the order of their first
        # workers.
        self._meeting = introduction
        nodes, host_names = zip(*self._meeting.values(ranks, timeout), strict=True)
        rank = ranks.index(get_rank())
        hosts = list(dict.fromkeys(nodes))

        # MASTER_ADDR names the machine of the group's rank 0, so it serves only if the first worker runs there.
        beside_master = self._meeting.values([0], timeout)[0][0] == nodes[0]
        root = (beside_master and os.environ.get("MASTER_ADDR")) or host_names[0]

        local_rank = nodes[:rank].count(nodes[rank])
        self.place = WorkerPlace(
            rank=rank,
            workers=len(ranks),
            local_rank=local_rank,
            host=hosts.index(nodes[rank]),
            hosts=len(hosts),
            root=root,
        )
        self._entry = f"job of {ranks[0]}"

    def new_job(self, config: Config) -> Job:
        """Return the settings of a new job from `random_job`."""
        return random_job(config)

    def publish(self, job: Job, config: Config, timeout: float) -> None:
        """Write `job` to the group's store for the other workers, without its secret."""
        self._meeting.store.set(self._entry, encode_job(job, config))

    def find_job(self, config: Config, defaults: Job, timeout: float) -> Job:
        """Wait until the first worker has published the job and its scheduler listens, and return the job.

        Raises `JoinError` if either takes more than `timeout` seconds, and `ConfigError` if this machine cannot
        derive the job's secret.
        """
        if self._meeting.missing([self._entry], timeout):
            raise JoinError(
                f"the first worker started no scheduler within {timeout:g} s: check its output. KVSTORE_JOIN_TIMEOUT "
                "allows more time"
            )

        return wait_for_scheduler(lambda: decode_job(self._meeting.store.get(self._entry), config), timeout)

    def is_first_on_machine(self, job: Job, timeout: float) -> bool:
        """Return whether this worker has local rank 0."""
        return self.place.local_rank == 0
