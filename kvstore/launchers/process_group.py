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
from kvstore.launchers.machine import this_machine
from kvstore.launchers.place import RETRY, SHARED, Job, Place, start_timeout, wait_for_scheduler
from kvstore.launchers.torchrun import random_job
from kvstore.torch_internals import new_groups_meet_in, store_of, timeout_of

_LEAST_LEADER_TIMEOUT = timedelta(hours=6)
_MEETINGS: Counter[str] = Counter()
_ATTEMPT: list[str] = []  # the name of this attempt, once it is known


def rank_and_size() -> tuple[int, int] | None:
    """Return this process's place in the default process group, or None if there is none."""
    dist = sys.modules.get("torch.distributed")
    return (dist.get_rank(), dist.get_world_size()) if dist and dist.is_available() and dist.is_initialized() else None


def node_name() -> str:
    """Return a name that the processes of one machine share. Two agents of torchrun on one host are two machines."""
    return f"{this_machine()} {os.environ.get('GROUP_RANK') or os.environ.get('NODE_RANK') or 0}"


class Rendezvous:
    """Processes send each other one JSON value. All of them hold their meetings on a topic in the same order."""

    def __init__(self, topic: str, value: Any, timeout: float | None = None) -> None:
        """Publish this process's value. Only a process's first meeting waits, and only for rank 0. Raises JoinError."""
        from torch.distributed import PrefixStore, get_rank, get_world_size, group

        _MEETINGS[topic] += 1
        self._topic = topic
        store = PrefixStore("gradkv/process_group", store_of(group.WORLD))
        if not _ATTEMPT:
            timeout = start_timeout(read_config(os.environ, ())) if timeout is None else timeout
            _ATTEMPT.append(attempt_name(store, topic, get_rank(), get_world_size(), timeout))
        self.store = PrefixStore(f"{_ATTEMPT[0]}/{topic}/{_MEETINGS[topic]}", store)
        self.store.set(str(get_rank()), json.dumps(value))

    def values(self, ranks: Sequence[int], timeout: float) -> list[Any]:
        """Return the values of these ranks. Raises JoinError if some have not come within `timeout` seconds."""
        if missing := self.missing([str(rank) for rank in ranks], timeout):
            raise JoinError(
                f"ranks {', '.join(missing)} of the process group did not call {self._topic} within {timeout:g} s: "
                "call it in every process. KVSTORE_JOIN_TIMEOUT allows more time"
            )
        return [json.loads(self.store.get(str(rank))) for rank in ranks]

    def missing(self, names: list[str], timeout: float) -> list[str]:
        """Wait until these entries are set. Return those that are not after `timeout` seconds."""
        deadline = time.monotonic() + timeout
        while not self.store.check(names) and time.monotonic() < deadline:
            time.sleep(RETRY / 5)
        return [name for name in names if not self.store.check([name])]


def introduce(timeout: float | None = None) -> Rendezvous:
    """Say where this process runs. Every process calls it once for each job, also those that will not be workers."""
    return Rendezvous("kvstore.create", [node_name(), socket.gethostname()], timeout)


def new_subgroups(ranks: Sequence[Sequence[int]], timeout: timedelta | None = None, backend: str | None = None) -> Any:
    """Create a process group for each list of ranks, and return that of this process. Every process calls it.

    By default the groups have the timeout of the default group, where PyTorch would give them that of their backend.

    PyTorch names a group's keys in the store by the group's number. After a restart by torchrun, a rank that is early
    would read the address that a peer had before. So these groups get a store of this attempt. Raises JoinError.
    """
    from torch.distributed import get_world_size, new_subgroups_by_enumeration

    config = read_config(os.environ, ())
    seconds = max(start_timeout(config), config.peer_timeout or 0.0)  # rank 0 may be busy, as before any collective
    rendezvous = Rendezvous("new_subgroups", None, seconds)
    # Creating a group blocks in the store. Without `Store.clone`, rank 0 could then not answer a late rank.
    rendezvous.values(range(get_world_size()), seconds)
    with new_groups_meet_in(rendezvous.store):
        return new_subgroups_by_enumeration([*map(list, ranks)], timeout or group_timeout(), backend)[0]


def group_timeout(group: Any = None) -> timedelta:
    """Return the timeout that the user gave to a process group, by default to the default group."""
    from torch import distributed

    default: timedelta = distributed.default_pg_timeout
    return timeout_of(group or distributed.group.WORLD) or default


def leader_timeout() -> timedelta:
    """Return how long a rank waits for the one of its machine that exchanges through a store.

    That one has the store's deadlines, which progress extends, and gloo reports its death at once.
    """
    return max(_LEAST_LEADER_TIMEOUT, group_timeout())


class ProcessGroup:
    """See `Adapter`. The job's workers are the processes with the given ranks, in that order."""

    def __init__(self, introduction: Rendezvous, ranks: Sequence[int], timeout: float) -> None:
        """Wait until these processes have called `introduce`. Raises JoinError."""
        from torch.distributed import get_rank

        self._meeting = introduction
        nodes, names = zip(*self._meeting.values(ranks, timeout), strict=True)
        rank = ranks.index(get_rank())
        hosts = list(dict.fromkeys(nodes))
        # MASTER_ADDR names the machine of rank 0.
        beside_master = self._meeting.values([0], timeout)[0][0] == nodes[0]
        root = (beside_master and os.environ.get("MASTER_ADDR")) or names[0]
        local_rank = nodes[:rank].count(nodes[rank])
        self.place = Place(rank, len(ranks), local_rank, hosts.index(nodes[rank]), len(hosts), root)
        self._entry = f"job of {ranks[0]}"

    def new_job(self, config: Config) -> Job:
        return random_job(config)

    def publish(self, job: Job, config: Config, timeout: float) -> None:
        public = job | {"secret": ""} if config.secret else job  # anyone who reaches the store can read it
        self._meeting.store.set(self._entry, json.dumps(public))

    def find_job(self, config: Config, defaults: Job, timeout: float) -> Job:
        if self._meeting.missing([self._entry], timeout):
            raise JoinError(
                f"the first worker started no scheduler within {timeout:g} s: check its output. KVSTORE_JOIN_TIMEOUT "
                "allows more time"
            )

        def read_job() -> Job:
            job = json.loads(self._meeting.store.get(self._entry))
            return {name: job[name] for name in SHARED}

        return wait_for_scheduler(read_job, timeout)

    def is_first_on_machine(self, job: Job, timeout: float) -> bool:
        return self.place.local_rank == 0
