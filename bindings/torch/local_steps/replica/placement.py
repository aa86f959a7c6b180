"""`Placement`: which processes form replicas, which of them are workers of a store, and where this process is.

| the model | replicas | workers |
|---|---|---|
| is not wrapped | each process | all processes |
| DDP on subgroups | the subgroups | the first process of each |
| DDP on all processes | machines, or `replica_size` processes; DDP is narrowed | the first process of each |
| FSDP2 | the meshes | all processes, in one job for each position in the mesh |

To *narrow* a DDP wrapper is to restrict its all-reduce to one replica.

A job that exists already dictates its workers. Either each is a whole process group, as under `gradkv launch --
torchrun`, or each process is one. A whole process group is one replica under DDP and FSDP2 alike, and its first process
is the worker. If each process is a worker, those that share a DDP send the same pseudo-gradient.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto

from kvstore.bindings.torch.model.parameters import refused
from kvstore.errors import ConfigError
from kvstore.group.group import ranks_by_host
from kvstore.local_steps.settings import Settings
from kvstore.local_steps.timing.auto_length_rule import longest_delay

type RankGroups = Sequence[Sequence[int]]
"""A division of the ranks of the default process group."""

USE_LAUNCH = "start each machine's `torchrun --standalone` with `gradkv launch` or `gradkv join`"
"""The advice in errors about features that a job per shard does not support."""
SHARDS_REASON = f"for a sharded model under torchrun alone, whose shards must take the same steps; or {USE_LAUNCH}"


class Workers(Enum):
    """The processes that are workers of a store."""

    EVERY_PROCESS = auto()
    """Each process is a worker, and counts as a replica."""
    GROUP_LEADER = auto()
    """The whole process group is one replica of a larger job, and its first process is the worker."""
    REPLICA_LEADERS = auto()
    """The process group holds all replicas, whose first processes form a job."""
    EVERY_SHARD = auto()
    """The process group holds all replicas, and the processes at each position in them form a job for their shard."""


@dataclass(frozen=True, kw_only=True)
class Placement:
    """One process's place in the job.

    Attributes:
        workers: The processes that are workers.
        index, count: The number of this process's replica, and the number of replicas.
        position, size: Its index in the replica, where the leader has 0, and the number of processes there.
        rank, processes: Its number among the processes of all replicas, and the number of those processes.
        group_size: The size of the default process group, or 1 without one.
        gathers_shards: Whether the model is sharded over the replica, and the leader exchanges all of it.
    """

    workers: Workers
    index: int
    count: int
    position: int = 0
    size: int = 1
    rank: int
    processes: int
    group_size: int
    gathers_shards: bool = False

    @classmethod
    def of_worker(cls, rank: int, slots: int, group_size: int) -> Placement:
        """Return the place of a process that is worker `rank` of `slots`, and a replica of its own."""
        return cls(
            workers=Workers.EVERY_PROCESS, index=rank, count=slots, rank=rank, processes=slots, group_size=group_size
        )

    @classmethod
    def in_one_worker(cls, index: int, count: int, position: int, size: int, is_sharded: bool) -> Placement:
        """Return the place at `position` in a process group of `size`, which is worker `index` of `count`."""
        return cls(
            workers=Workers.GROUP_LEADER,
            index=index,
            count=count,
            position=position,
            size=size,
            rank=index * size + position,
            processes=count * size,
            group_size=size,
            gathers_shards=is_sharded,
        )

    @classmethod
    def among(cls, replicas: RankGroups, rank: int, workers: Workers) -> Placement:
        """Return the place of `rank` in a process group that consists of these `replicas`."""
        index = next(index for index, ranks in enumerate(replicas) if rank in ranks)
        processes = sum(map(len, replicas))
        return cls(
            workers=workers,
            index=index,
            count=len(replicas),
            position=sorted(replicas[index]).index(rank),
            size=len(replicas[index]),
            rank=rank,
            processes=processes,
            group_size=processes,
        )

    @property
    def job_per_shard(self) -> bool:
        """Whether the model is sharded over the replica, and each process exchanges its own shard."""
        return self.workers is Workers.EVERY_SHARD

    @property
    def is_nested(self) -> bool:
        """Whether the whole process group is one worker of the job."""
        return self.workers is Workers.GROUP_LEADER

    @property
    def group_spans_replicas(self) -> bool:
        """Whether the default process group reaches other replicas."""
        return self.group_size > self.size

    @property
    def has_followers(self) -> bool:
        """Whether the replica has several processes, of which only the leader is a worker."""
        return self.size > 1 and not self.job_per_shard

    @property
    def is_follower(self) -> bool:
        """Whether this process has no store, and so gets its weights from the leader of its replica."""
        return self.has_followers and self.position > 0

    @property
    def shards(self) -> int:
        """The number of parts in which workers hold the model: the replica's size with a job per shard, or else 1."""
        return self.size if self.job_per_shard else 1

    @property
    def worker_position(self) -> int:
        """The position in the replica of the worker that acts for this process: itself, or the leader."""
        return 0 if self.is_follower else self.position

    def fit(self, settings: Settings) -> Settings:
        """Return `settings` with the defaults that depend on this placement.

        In a job per shard, all shards must take the same steps. So `delay="auto"` becomes the longest fixed delay, and
        `balance`, `round_deadline`, `sync_every="auto"` and `divide_accumulation` raise `ParameterError`.
        """
        if settings.sync_frozen is None:
            settings = replace(settings, sync_frozen=self.group_spans_replicas)
        if not self.job_per_shard:
            return settings

        if settings.balance:
            raise refused("balance", settings.balance, f"False {SHARDS_REASON}")
        if settings.round_deadline is not None:
            raise refused("round_deadline", settings.round_deadline, f"None {SHARDS_REASON}")
        if settings.sync_every == "auto":
            raise refused("sync_every", settings.sync_every, f"a number of steps {SHARDS_REASON}")
        if settings.divide_accumulation:
            raise refused("divide_accumulation", True, f"False {SHARDS_REASON}")
        return replace(settings, delay=longest_delay(settings.sync_every)) if settings.delay == "auto" else settings


def divide_group(
    nodes: Sequence[str],
    model_groups: RankGroups,
    rank: int,
    replica_size: int | None,
    is_sharded: bool,
    needs_every_process: bool,
) -> tuple[RankGroups, Workers]:
    """Return the replicas of a process group that starts a job of its own, and which of its processes are workers.

    Args:
        nodes: The machine of each rank.
        model_groups: For each rank, the ranks with which it shares the model under DDP or FSDP2.
        rank: This process's rank.
        replica_size: The setting of that name.
        is_sharded: Whether the model is sharded over several processes.
        needs_every_process: Whether the job resumes from a checkpoint in which every process is a worker.

    Raises:
        ParameterError: `replica_size` does not fit.
        ConfigError: The replicas have different numbers of shards.
    """
    size = len(nodes)
    own_group = model_groups[rank]

    # A model that spans all processes is split into replicas. Otherwise the model's own groups are the replicas.
    if len(own_group) == size:
        replicas = split_into_replicas(nodes, replica_size)
    elif replica_size in (None, len(own_group)):
        replicas = [list(ranks) for ranks in sorted(set(map(tuple, model_groups)))]
    else:
        raise refused("replica_size", replica_size, f"None: the model's group has {len(own_group)} processes")

    sizes = [len(ranks) for ranks in replicas]
    if is_sharded:
        if len(set(sizes)) > 1:
            raise ConfigError(
                f"the model is sharded over {sizes} processes: shard it the same way on every machine, or {USE_LAUNCH}"
            )
        return replicas, Workers.EVERY_SHARD

    # There are no leaders if replicas are single processes, or if the model's groups do not partition the ranks.
    if len(replicas) == size or needs_every_process or sum(sizes) != size:
        return split_into_replicas(nodes, replica_size), Workers.EVERY_PROCESS
    return replicas, Workers.REPLICA_LEADERS


def split_into_replicas(nodes: Sequence[str], replica_size: int | None) -> list[list[int]]:
    """Divide the ranks into replicas, given the machine name of each rank, and return their lists of ranks.

    By default, each machine is a replica, or each process if there is only one machine. Otherwise replicas have
    `replica_size` consecutive ranks. Raises `ParameterError` if that size does not divide the ranks, or puts several
    processes into a single replica.
    """
    ranks = list(range(len(nodes)))
    if replica_size is None and len(set(nodes)) > 1:
        return ranks_by_host(dict(enumerate(nodes)))

    size = replica_size or 1
    if len(nodes) % size or (size == len(nodes) > 1):
        raise refused("replica_size", size, f"a divisor of the {len(nodes)} processes that leaves two replicas or more")
    return [ranks[first : first + size] for first in ranks[::size]]
