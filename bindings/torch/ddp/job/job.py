"""A job of `gradkv launch` in which each worker is a whole process group, as under `launch -- torchrun --standalone`.

The first process of each group, its leader, is the worker of the job's store. The job numbers all processes, machine
after machine.
"""

from __future__ import annotations

import itertools
import logging
import os
from collections.abc import Sequence
from functools import cache
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from kvstore import joined
from kvstore.bindings.torch.communication.launched import worker_name
from kvstore.bindings.torch.communication.store import open_store
from kvstore.bindings.torch.ddp.connect import lone_channel
from kvstore.bindings.torch.ddp.job.store_channel import StoreChannel
from kvstore.bindings.torch.ddp.reduce.channel import BaseChannel, CollectiveChannel, Steps, finish
from kvstore.bindings.torch.ddp.reduce.layout import RailLayout
from kvstore.config import ENVIRONMENT, read_config
from kvstore.errors import ConfigError, NotSupportedError
from kvstore.factory import STORES
from kvstore.launchers.place import start_timeout
from kvstore.launchers.process_group import StoreExchange, leader_timeout, new_subgroups, rank_and_size
from kvstore.store import KVStore
from torch import Tensor

log = logging.getLogger("kvstore")

_JOBS: WeakKeyDictionary[Any, MachineInJob | None] = WeakKeyDictionary()
"""The result of `find_job`, by default process group."""


class RankInJob(NamedTuple):
    """A process's rank among the processes of all machines, and the number of those processes."""

    rank: int
    world_size: int


def rank_in_job() -> RankInJob:
    """Return this process's rank and the number of processes in the whole job, by which to shard the data.

    If each machine of `gradkv launch` and `join` has a process group of its own, the result counts the processes of all
    machines, and the first call waits for them. Otherwise it is that of the default process group, or (0, 1) without
    one. Call it in every process, after the process group has been created.

    Returns:
        A named tuple `(rank, world_size)`.

    Raises:
        ConfigError: torchrun has started several processes, which have no process group yet.
        NotSupportedError: Machines may join or leave the job, so its processes have no fixed numbers.

    Example:
        # gradkv launch -n 2 -- python example.py
        from torch.utils.data import DistributedSampler
        from kvstore.bindings.torch import rank_in_job

        rank, world_size = rank_in_job()
        sampler = DistributedSampler(range(10), num_replicas=world_size, rank=rank)
        print(rank, list(sampler))
    """
    if rank_and_size() is None and os.environ.get("WORLD_SIZE", "1") != "1":
        raise ConfigError(
            f"WORLD_SIZE is {os.environ['WORLD_SIZE']}, but there is no process group yet: call rank_in_job after "
            "init_process_group, or after the framework has created the group"
        )

    job = find_job()
    if job is None:
        return RankInJob(*(rank_and_size() or (0, 1)))
    job.join()
    return RankInJob(job.rank, job.layout.world_size)


def has_other_workers() -> bool:
    """Return whether `gradkv launch` or `join` has started this process, in a job with room for several workers.

    It reads only environment variables: the worker's name and the scheduler's address must be set, and the number of
    workers must be given and not be 1.
    """
    workers = os.environ.get(ENVIRONMENT["num_workers"], "").strip()
    is_launched = worker_name() is not None and bool(os.environ.get(ENVIRONMENT["root_uri"]))
    return is_launched and workers not in ("", "1")


def find_job() -> MachineInJob | None:
    """Return the `gradkv launch` job in which this process group, or this lone process, is one of several workers.

    The processes of a group first exchange their worker names. If all are equal, the group is one worker, and gets a
    new gloo channel. Otherwise, the result is None.

    Returns None if there is no such job. Every process of the group calls it, and the result is cached. It does not
    wait for other machines. Raises JoinError.
    """
    if not has_other_workers():
        return None

    _, size = rank_and_size() or (0, 1)
    if size == 1:
        return _job_of_one_process()

    # The group is one worker only if all its processes have the same worker name.
    world = dist.group.WORLD
    if world not in _JOBS:
        config = read_config(os.environ, ())

        # A rank may be busy, as before any collective.
        timeout = max(start_timeout(config), config.peer_timeout or 0.0)
        names = StoreExchange("codec_hook", worker_name(), timeout).values(range(size), timeout)
        _JOBS[world] = None
        if len(set(names)) == 1:
            _JOBS[world] = MachineInJob(CollectiveChannel(new_subgroups([range(size)], leader_timeout(), "gloo")))
    return _JOBS[world]


def job_to_average_over() -> MachineInJob | None:
    """Return the job over whose machines the hook has to average gradients, or None.

    That is the result of `find_job`, unless the script synchronizes the machines itself, by local steps or gossip.
    Every process of the group calls it.
    """
    job = find_job()
    if job is None or not any(job.local.run_on_all_ranks(_is_used_by_script)):
        return job

    if job.is_leader:
        log.info(
            "this script exchanges values with the other machines itself, by local steps or gossip, so "
            "gradient compression averages only over the %d process(es) of this machine",
            job.local.size,
        )
    return None


@cache
def _job_of_one_process() -> MachineInJob:
    """Return the one `MachineInJob` of a process that is a whole machine, without a process group."""
    return MachineInJob(lone_channel())


def refuse_sharding_under_launch() -> None:
    """Raise NotSupportedError if the process group is one worker of a job. Every process calls it."""
    if find_job() is not None:
        raise NotSupportedError(
            "under `gradkv launch` each machine has a process group of its own, and the gradients of FSDP2 are "
            "averaged only within one: use DDP or local steps, or start all machines with `torchrun --nnodes`"
        )


class MachineInJob:
    """This machine's part in a `gradkv launch` job. All of the machine's processes make the same calls.

    Attributes:
        local: The channel among this machine's processes, for the training thread.
        layout: The job-wide ranks of each machine. `join` sets it.
        rank: The job-wide rank of this process. `join` sets it.
        store: The job's store in the leader after `join`, and otherwise None.
    """

    layout: RailLayout
    rank: int

    def __init__(self, local: CollectiveChannel) -> None:
        """Keep the channel among this machine's processes. The job is not joined until `join` is called."""
        self.local = local
        self.store: KVStore | None = None
        self._has_joined = False

    @property
    def is_leader(self) -> bool:
        """Whether this is the machine's first process, which is the worker of the job's store."""
        return self.local.rank == 0

    def join(self) -> None:
        """Wait for the other machines, and set `layout` and `rank`. A second call does nothing.

        All of the machine's processes must call it. The leader opens the job's `dist_sync` store, and gathers the
        process count of each machine.

        Raises NotSupportedError if machines may join or leave the job, and the errors of `kvstore.create`.
        """
        if self._has_joined:
            return

        # Only the leader's result counts. The job numbers its processes machine after machine.
        machine_index, sizes = self.local.run_on_all_ranks(self._join_as_leader)[0]
        ends = list(itertools.accumulate(sizes))
        machines = tuple(tuple(range(end - size, end)) for end, size in zip(ends, sizes, strict=True))
        self.layout = RailLayout(machines, leaders_only=True)
        self.rank = machines[machine_index][self.local.rank]
        self._has_joined = True

    def new_leader_channel(self) -> StoreChannel | None:
        """Return a new channel among the machines' leaders, or None if this process is not a leader that has joined."""
        if self.store is None:
            return None
        return StoreChannel(self.store, [ranks[0] for ranks in self.layout.machines])

    def _join_as_leader(self) -> tuple[int, list[int]] | None:
        """Open the job's store, and return this machine's number and the process count of each machine.

        A follower does nothing, and gets None. Raises NotSupportedError if machines may join or leave the job.
        """
        if not self.is_leader:
            return None

        store = open_store("dist_sync")
        if store.checkpoints.elastic or store.checkpoints.workers_replaceable:
            option = "--max-workers" if store.checkpoints.elastic else "--min-workers or --max-restarts"
            raise NotSupportedError(
                f"with {option}, machines may leave and join this job, but compression in every step and rank_in_job "
                "need a fixed set of machines: only they hold the weights and the optimizer's state, so a new one "
                f"could not catch up. Launch without {option}, or use local steps"
            )

        self.store = store
        sizes = store.group.all_gather(self.local.size, "the processes of each machine", int)
        return store.rank, [sizes[rank] for rank in range(store.num_slots)]


def _is_used_by_script() -> bool:
    """Return whether the script itself keeps the machines' models together.

    It does in a gossip job, or if its store has an optimizer, as with local steps. Other keys may be mere metrics.
    """
    if os.environ.get(ENVIRONMENT["num_servers"], "").strip() == "0":  # A job without servers is a gossip job.
        return True
    stores = [store for name in STORES if (store := joined(name)) is not None]
    return any(store.server_optimizer() is not None for store in stores)


class JobChannel(BaseChannel):
    """The channel among all processes of a job, for small messages that have the same size on all of them."""

    ordered = True

    def __init__(self, job: MachineInJob, rail: StoreChannel | None) -> None:
        """Create the channel of a job that was joined. `rail` is the leaders' channel, and None in a follower."""
        super().__init__(job.rank, job.layout.world_size)
        self._local = job.local
        self._rail = rail

    def all_gather_tensor(self, message: Tensor) -> Steps[list[Tensor]]:
        """All-gather equally long messages, as a generator of `Steps` that returns each process's message.

        The messages are gathered within the machine, exchanged between the leaders through the store, and passed on to
        the followers. The first step sends this machine's, and waits for no other machine.
        """
        local = self._local
        length = len(message)
        nothing = message[:0]

        # Gather the messages of this machine.
        machine_messages = torch.cat(finish(local.exchange(0, [message] * local.size, [length] * local.size, length)))

        # The leaders exchange their machines' messages through the store.
        total = length * self.size
        gathered = nothing

        # A follower has nothing to send, but pauses once, as its leader does.
        if self._rail is None:
            yield None
        else:
            gathered = torch.cat((yield from self._rail.exchange(0, [machine_messages] * self._rail.size, None, total)))

        # The leader passes all messages on to its followers.
        from_leader = [total] + [0] * (local.size - 1)
        gathered = finish(local.exchange(0, [gathered] * local.size, from_leader, total))[0]
        return list(gathered.view(self.size, length).unbind())

    def exchange(
        self, tag: int, messages: Sequence[Tensor], sizes: Sequence[int] | None, most: int
    ) -> Steps[list[Tensor]]:
        """Send `messages[r]` to each rank r, and return the message that each rank has sent to this one.

        It all-gathers every message, so all must have the same size. `tag`, `sizes` and `most` are ignored.
        """
        everything = yield from self.all_gather_tensor(torch.stack(list(messages)).view(-1))
        return [sent.view(self.size, -1)[self.rank] for sent in everything]

    def _all_gather_tensor(self, message: Tensor) -> list[Tensor]:
        """Run `all_gather_tensor` to its end, blocking, and return each process's message."""
        return finish(self.all_gather_tensor(message))

    def segment_elements(self) -> float:
        """Return 0, because this channel carries only small messages and no segments of gradients."""
        return 0

    def close(self) -> None:
        """Do nothing, because the channel's connections belong to the job."""
